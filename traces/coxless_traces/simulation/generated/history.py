"""What the ranks of a simulated run have seen, and its comparison with the reference."""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any, NamedTuple

import torch

TOLERANCE = 1e-6
"""The order of a sum differs from the reference's. A script in float64 may send float32."""
OUTSIDE = -1
"""The position of a `Place` that is in no loop."""
STATE = "the state"
ONCE = "the state in once()"
SAVABLE = "a state that may be saved"

Roster = tuple[int, ...]
"""The ranks among which a step's batch is divided."""
Mean = tuple[tuple[float, ...], ...]
"""For each optimized parameter, the elements of its mean gradient."""
Flat = dict[str, Any]
"""The numbers of a nested value, by their paths."""


class Place(NamedTuple):
    """A step of a script, or the code before one of its calls."""

    call: int
    """How many loops, and calls of the trainer outside of loops, came before."""
    position: int
    loop: int = 0
    """How many loops came before."""
    is_mean: bool = False
    """It is the step's average of the gradients."""

    def __str__(self) -> str:
        if self.position != OUTSIDE:
            return f"at position {self.position} in loop {self.loop + 1} of the script"
        return f"after loop {self.loop} of the script" if self.loop else "before the first loop"


class Site(NamedTuple):
    """Where a script gets a value."""

    place: Place
    ordinal: int
    """Counts the collectives of a loop body."""
    what: str

    def __str__(self) -> str:
        return f"{self.what} {self.place}"


Rosters = Mapping[Place, Any]
"""All that a run was free to choose: the `Roster` of each step, and below float64 the rounding of its `Mean`."""
Results = dict[Site, Flat]


@dataclass
class Attempt:
    """One run of the loop body on one rank."""

    place: Place
    roster: Roster
    mean: Mean | None = None
    is_committed: bool = False

    @property
    def choices(self) -> Rosters:
        """Its entries of the `Rosters`, as far as it has come."""
        return {self.place: self.roster} | ({self.place._replace(is_mean=True): self.mean} if self.mean else {})


class Observation(NamedTuple):
    """A value that a rank has seen."""

    who: str
    site: Site
    value: Flat
    rosters: Rosters
    """Those of the updates before it, and of its own attempt if it depends on that."""
    unless_failed: Attempt | None
    """The value is promised only if this attempt is committed."""


class Saved(NamedTuple):
    """A checkpoint, as read back from its file."""

    position: int
    parts: dict[str, Flat]

    @classmethod
    def of(cls, state: Mapping[str, Any]) -> Saved:
        """Copy the parts of a checkpoint that are compared."""
        names = ("model", "buffers", "modes", "optimizer", "scheduler", "registered", "values")
        parts = {name: flat(state.get(name) or {}, name) for name in names}
        if shard := state.get("shard"):
            del parts["optimizer"], parts["registered"]  # their shards are compared when a job resumes from them
            for name, (shape, *_) in shard["cuts"].items():
                parts["model"][f"model.{name}"] = _placed(state["model"][name], shape, shard["index"], shard["size"])
        return cls(state["position"], parts)


def flat(value: Any, path: str = "") -> Flat:
    """Return a copy of the numbers in nested containers and tensors.

    A tensor becomes a list. That of a DTensor has None for the elements of other ranks.
    """
    if (mesh := getattr(value, "device_mesh", None)) is not None:
        return {path: _placed(value.to_local(), value.shape, mesh.get_local_rank(), mesh.size())}
    if hasattr(value, "__tensor_flatten__"):
        value = {"tensors": {name: getattr(value, name) for name in value.__tensor_flatten__()[0]}}
    elif isinstance(value, Mapping) and "(subclass)" in value:  # such a tensor in a checkpoint
        value = {"tensors": value["tensors"]}
    if isinstance(value, torch.Tensor):
        return {path: value.flatten().tolist()}
    if isinstance(value, list | tuple):
        value = dict(enumerate(value))
    if not isinstance(value, Mapping):
        return {path: value}
    result: Flat = {}
    for key, each in value.items():
        result |= flat(each, f"{path}.{key}" if path else str(key))
    return result


def _placed(shard: torch.Tensor, shape: Sequence[int], index: int, size: int) -> list[float | None]:
    """Return the elements of a tensor whose rows FSDP has cut into `size` shards, with None outside of this one."""
    before = min(index * math.ceil(shape[0] / size), shape[0]) * math.prod(shape[1:])
    return [*[None] * before, *shard.flatten().tolist(), *[None] * (math.prod(shape) - before - shard.numel())]


def difference(seen: Flat, wanted: Flat) -> str:
    """Return the first entry that differs by more than rounding, in words, or ""."""
    for path in () if seen == wanted else {**wanted, **seen}:
        own, other = seen.get(path, "missing"), wanted.get(path, "missing")
        if not _is_close(own, other):
            return f"{path or 'it'} is {_shown(own)}, and in plain torch {_shown(other)}"
    return ""


def _is_close(own: Any, other: Any) -> bool:
    if isinstance(own, list) and isinstance(other, list):
        return len(own) == len(other) and all(a is None or _is_close(a, b) for a, b in zip(own, other, strict=True))
    if isinstance(own, float) and isinstance(other, float):
        return math.isclose(own, other, rel_tol=TOLERANCE, abs_tol=TOLERANCE) or (math.isnan(own) and math.isnan(other))
    return bool(own == other)


def _shown(value: Any) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_shown, value[:6]))}{', ...' * (len(value) > 6)}]"
    return f"{value:.7g}" if isinstance(value, float) else str(value)


class History:
    """Collects the observations of one simulated run."""

    def __init__(self) -> None:
        self.wrong: list[str] = []
        """What was found without the reference."""
        self.observations: list[Observation] = []
        self.saved: list[Saved] = []
        self.updates: Rosters = {}
        """The updates that are in the model. Those after a checkpoint are replaced when a job resumes from it."""
        self.generators: dict[tuple[Site, int | None], tuple[Any, ...]] = {}
        """The states of the global generators, by site and by the script's own seed."""
        self.samples: dict[int, int] = {}
        """The stream of samples that the global batches are cut from, as far as any rank has loaded it."""
        self._attempted: dict[Place, dict[Roster, None]] = {}
        self._first_use: dict[Any, tuple[int, int | None]] = {}

    def began(self, attempt: Attempt) -> None:
        """Note that a loop body begins."""
        self._attempted.setdefault(attempt.place, {})[attempt.roster] = None

    def committed(self, attempt: Attempt) -> None:
        """Note that a rank has applied the update of its attempt."""
        attempt.is_committed = True
        if not attempt.choices.items() <= self.updates.items():
            self.updates = {**self._before(attempt.place), **attempt.choices}

    def saw_saved(self, saved: Saved) -> None:
        """Record a checkpoint, or a state that the script could save as one."""
        self.saved.append(saved)

    def saw(self, who: str, site: Site, value: Flat, attempt: Attempt | None, *, if_committed: bool) -> None:
        """Record a value that a rank has seen, with the rosters that the reference needs to compute it.

        Args:
            who: The rank, as a message names it.
            site: Where the script got the value. The value depends on all updates before that.
            value: Its numbers.
            attempt: The running attempt, if the value depends on its roster too.
            if_committed: Compare the value only if `attempt` is committed in the end.
        """
        rosters = {**self._before(site.place), **(attempt.choices if attempt else {})}
        self.observations.append(Observation(who, site, value, rosters, attempt if if_committed else None))

    def _before(self, place: Place) -> Rosters:
        return {each: roster for each, roster in self.updates.items() if each < place}

    def drew(self, who: str, site: Site, seed: int | None, states: tuple[Any, ...]) -> None:
        """Check that the generators are a function of the site and the script's `seed`, and repeat at no other step."""
        if self.generators.setdefault((site, seed), states) != states:
            self.wrong.append(f"{who} draws other random numbers than an earlier attempt or another rank, for {site}")
        use = site.place.position, seed
        for number, state in enumerate(states):
            position, other = self._first_use.setdefault((number, state), use)
            if position != use[0] or (other != seed and None not in (other, seed)):
                self.wrong.append(f"{who} draws the numbers of position {position} or of another seed, for {site}")

    def loaded(self, who: str, places: list[int], rows: list[int], *, samples: int, is_shuffled: bool) -> None:
        """Check the `rows` that a rank got for these `places` of the stream: each epoch has each sample once."""
        if len(rows) != len(places):
            self.wrong.append(f"{who} gets {len(rows)} samples in place of {len(places)}")
        for place, row in zip(places, rows, strict=False):
            first = place - place % samples
            twice = any(self.samples.get(each) == row for each in range(first, first + samples) if each != place)
            if self.samples.setdefault(place, row) != row or twice or not (is_shuffled or row == place - first):
                self.wrong.append(f"{who} gets sample {row} as number {place} of the stream: one is lost or repeated")

    def differences(self, reference: Callable[[Rosters], Results], *, is_complete: bool) -> Iterator[str]:
        """Yield each observation and checkpoint that differs from the reference, the earliest first.

        Args:
            reference: Runs the script as far as these rosters go.
            is_complete: The job has come to its end, so each `once` has to have run.
        """
        runs: list[tuple[Rosters, Results]] = []

        def results(known: Rosters, before: Place) -> Iterator[Results]:
            # A step with a `break` leaves its changes, and no update says which of its attempts that was.
            breaks = [each for each in self._attempted if each < before and each not in known]
            for chosen in product(*(reversed(self._attempted[each]) for each in breaks)):
                rosters = {**known, **dict(zip(breaks, chosen, strict=True))}
                run = next((run for run in runs if rosters.items() <= run[0].items()), None)
                if run is None:
                    runs.append(run := (rosters, reference(rosters)))
                yield run[1]

        whole = next(results(self.updates, Place(1 << 30, 0)))  # most observations are on this run
        for who, site, value, rosters, attempt in self.observations:
            if attempt is None or attempt.is_committed:
                found = (
                    difference(value, run[site]) if site in run else "plain torch does not come there"
                    for run in results(rosters, site.place)
                )
                if (told := next(found)) and all(found):
                    yield f"{who} sees {site}: {told}"
        seen = Counter(each.site for each in self.observations)
        yield from (
            f"no rank has seen {site}" for site in whole if is_complete and site.what == ONCE and not seen[site]
        )
        for saved in self.saved:
            yield from _unlike_any(saved, [run for _, run in runs])


def _unlike_any(saved: Saved, runs: list[Results]) -> Iterator[str]:
    """Yield the parts of a checkpoint that are not those of any committed state at its position."""
    states = [
        (site, state)
        for run in runs
        for site, state in run.items()
        if site.what in (STATE, SAVABLE) and state["position"] == saved.position
    ]
    for name, part in saved.parts.items():
        allowed = [state for site, state in states if name != "model" or site.place.position != OUTSIDE]
        # Between two loops the script may have swapped other weights in, and those are not the checkpoint's "model".
        # Only the tensors that it has added there, as by pruning, are.
        later = (state for site, state in states if name == "model" and site.place.position == OUTSIDE)
        allowed += [{k: end.get(k, v) for k, v in state.items()} for state in later for end in allowed]
        found = [difference(part, {k: v for k, v in each.items() if k.startswith(f"{name}.")}) for each in allowed]
        if all(found):
            yield f"the checkpoint of position {saved.position}: {found[0] if found else 'no update led there'}"
