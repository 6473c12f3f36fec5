"""Reports the saved state for which a new launch has no place, as after a renaming."""

import shlex
from collections.abc import Callable, Mapping

from coxless._internal.pytorch.private import buffers_of
from coxless._internal.state.changes import UNKNOWN
from coxless.protocol.text import printable
from coxless.runtime.config import Settings
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.loops.engine import Moment, Tree
from coxless.savepoints.rank.parts.part import Draft, Part, Resume
from coxless.savepoints.rank.state.things import Things

_NAMED = 8
_ENTRIES = 64
"""A larger `state_dict` is a table, whose keys are data."""


class Unplaced(Part):
    """Finds what `track` is no longer given, and judges that together with the findings of the other parts."""

    def __init__(self, client: Client, things: Things, built: Moment, warn: Callable[..., None]) -> None:
        """built: the small state before anything is restored."""
        self._client, self._things, self._warn = client, things, warn
        self._names = {kind: list(each) for kind, each in built.objects["own"].items()}
        # The keys of torch's schedulers differ between its versions.
        own = [name for name, each in things.schedulers.items() if not type(each).__module__.startswith("torch.")]
        states = (
            built.objects["own"]["others"] | built.large | {name: built.settings["schedulers"][name] for name in own}
        )
        self._entries = {
            name: [key for key in state if type(key) is str]
            for name, state in states.items()
            if type(state) is dict and len(state) <= _ENTRIES
        }
        self._buffers: list[str] = []

    def save(self, draft: Draft) -> None:
        """Add the names that the set-up has declared. What the script adds later needs no place."""
        draft.own["declared"] = {"values": self._names["values"], "entries": self._entries, "buffers": self._buffers}

    def load(self, resume: Resume) -> None:
        """Compare the names."""
        own, objects, unplaced = resume.own, resume.own["objects"]["own"], resume.context.unplaced
        declared = _declared(resume)
        for name, keys in declared.get("entries", {}).items() if self._client.is_new_launch else ():
            unplaced.update({f"{name}.{key}": UNKNOWN for key in keys if key not in self._entries.get(name, keys)})
        for name in declared.get("values", ()):
            if name in objects["values"] and name not in self._names["values"]:
                unplaced[f"state.{name}"] = objects["values"][name]
        # A Trainer makes loaders as it needs them, such as one for the rest of an epoch, and checks its data itself.
        loaders = own["loaders"] if own.get("marked") is None else ()
        for saved, tracked in (
            (objects["others"], self._names["others"]),
            (objects["metrics"], self._names["metrics"]),
            (own["generators"]["generators"], self._things.generators),
            (loaders, self._things.loaders),
        ):
            unplaced.update({name: UNKNOWN for name in saved if name not in tracked})

    def end_set_up(self, resume: Resume | None) -> None:
        """Compare the buffers. A restore would register a missing one, as if a forward pass had made it."""
        modules = self._things.named_modules()
        self._buffers = [f"{name}.{key}".lstrip(".") for name, each in modules for key in buffers_of(each)]
        if resume is not None and self._client.is_new_launch:
            gone = set(_declared(resume).get("buffers", ())).difference(self._buffers)
            resume.context.unplaced.update({name: UNKNOWN for name in resume.shared["buffers"] if name in gone})

    def amend(self, resume: Resume) -> None:
        """Make it a difference, unless `--reset` gives it up."""
        client, context, wanted = self._client, resume.context, Settings().reset()
        if resume.resized and client.rank:  # it may have the state of a rank with other duties
            return
        context.amended += [f"`{name}`" for name in context.unplaced]
        if lost := {name: each for name, each in context.unplaced.items() if name not in wanted}:
            if not client.replays:
                context.lost = f"{context.lost} {_described(lost, is_new_launch=client.is_new_launch)}".lstrip()
            elif client.is_new_launch and not client.rank:  # no verdict follows
                self._warn("In a finished training, %s", printable(_described(lost, is_new_launch=True)))


def _declared(resume: Resume) -> Tree:
    """Return the names that the set-up had declared. Older releases have some in their record of the set-up."""
    return dict(resume.own.get("declared") or resume.own.get("set-up", {}).get("built", {}))


def _described(lost: Mapping[str, object], *, is_new_launch: bool) -> str:
    """Name the values and the ways out. A string may be a secret, so only numbers are shown."""
    names = list(lost)[:_NAMED]
    shown = [f"`{name} = {lost[name]}`" if _is_number(lost[name]) else f"`{name}`" for name in names]
    more = f" and {len(lost) - _NAMED} more" if len(lost) > _NAMED else ""
    fact = f"the savepoint has {', '.join(shown)}{more}, for which the script has no place now."
    if not is_new_launch:
        return f"{fact} Let each start build the same objects."
    flags = " ".join(f"--reset {shlex.quote(name)}" for name in names)
    return (
        f"{fact} To keep such state, give it its old name and place again, or make the saved value the initial one of "
        f"its successor. To go on without the old name, launch once with {flags}"
    )


def _is_number(value: object) -> bool:
    return isinstance(value, float) or (isinstance(value, int) and value.bit_length() < 128)
