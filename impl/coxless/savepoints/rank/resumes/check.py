"""Gives each resume its verdict, from what the parts have verified and from the first step, if that has run before.

The first step after each savepoint is recorded for that. Each entry goes to the launcher at once, since the fault may
strike in that very step.

A resume is compared with the first run in:

- the data: each loader's dataset fingerprint, and the batches by which it comes to its position;
- the set-up: samples of the tensors, arrays, long lists and label maps that the loop can reach;
- the numbers that the script has computed between a completed loop and an active one;
- the restored state: the attributes of tracked objects and, unless a whole step is repeated, each bit of the weights
  and the optimizers' state;
- the first step: the first batches of each loader, the loop counters, the learning rates, and the norms of the
  optimizers' state and of the gradients. If the gradients are equal, so must be the new weights.

`fingerprint.py` has the tolerances. A failure of the check itself is logged, and never ends a job.
"""

import math
import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from coxless._internal.pytorch.compiled import uncompiled_hook
from coxless._internal.state.changes import UNKNOWN, Change, same
from coxless.savepoints._internal.observers import observing
from coxless.savepoints._internal.pytorch.state_dicts import is_reading_state
from coxless.savepoints.calls import Checked, Fingerprint
from coxless.savepoints.messages import NO_UPDATE, STEP, Result
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.loading.cursor import Cursor
from coxless.savepoints.rank.loading.kept_iterators import NOT_RESUMED
from coxless.savepoints.rank.resumes import fingerprint
from coxless.savepoints.rank.resumes.fingerprint import Entry, Finding
from coxless.savepoints.rank.state.parameters import Parameters

_NAMED = 6
_BATCHES = 8
"""Of each loader in one step. Later ones show in the gradients."""
_BATCH, _STATE, _UPDATE, _WEIGHTS = "batch ", "state of ", "update of ", "weights"
_WORDS = (
    (_BATCH, "batches"),
    (_STATE, "optimizer state"),
    (_UPDATE, "learning rates"),
    (_UPDATE, "gradients"),
    (_WEIGHTS, "weights"),
)
_FAILED: Entry = {"failed": True}
_LOADERS = "the loaders' positions"
_OF_DRAWS = "the step draws other random numbers, since code that does not run again has changed what it does."
_OF_GRADIENTS = (
    "the step depends on something that no savepoint holds, such as an untracked module, a file, the "
    "clock, or a function or a hook that an earlier iteration has put in place."
)


@dataclass
class _Step:
    """The step after one savepoint, while it runs."""

    savepoint: int
    """Its number."""
    is_own: bool = True
    """False with another number of ranks: the record under this rank's number is that of other samples."""
    batches: Counter[str] = field(default_factory=Counter)
    numbers: dict[str, int] = field(default_factory=dict)
    updates: set[str] = field(default_factory=set)


@dataclass
class Context:
    """What is known of a resume before its first step. Each text is empty if there is nothing to say."""

    resized: bool = False
    unapplied: str = ""
    """The hyperparameters for which the script has other values than the training. That is a difference."""
    changes: list[Change] = field(default_factory=list)
    """The edits of the user, for the table."""
    amended: list[str] = field(default_factory=list)
    """What else the resume has changed on purpose, such as a time limit. With any of it, the resume is not exact."""
    unplaced: dict[str, object] = field(default_factory=dict)
    """The saved values for which the script has no place, by name."""
    is_script_edited: bool = False
    """Whether the source or any setting differs from the last launch's."""
    is_fresh: bool = False
    """Whether the set-up loads no optimizer state of its own."""
    has_other_batches: bool = False
    """Whether an edit changes the batches."""
    allows_other_data: bool = False
    """Whether the user has switched off the check of a dataset."""
    changed: str = ""
    """The other numbers that the set-up has computed differently. They may be harmless."""
    lost: str = ""
    """State that is not as it was. That is a difference."""
    other_inputs: str = ""
    """The data that the set-up has computed differently. That is one too: a single step reads only a part of it."""
    repeats_last_steps: bool = False
    """Whether the checkpoint has later weights, which the repeated steps are going to replace."""
    skips_data: bool = False
    """Whether a stream goes on near its place, as the user has allowed."""
    is_rounded: bool = False
    """Whether the set-up's data is equal only within rounding."""
    is_incomplete: bool = False
    """Whether a part of the check has failed with an error."""
    verified: list[str] = field(default_factory=list)
    """What the parts have compared, for the verdict."""
    recorded: dict[str, Entry] = field(default_factory=dict)
    """The first run's step after the savepoint, as far as it has come."""

    @property
    def repeats_a_step(self) -> bool:
        """Whether a whole step of the first run is going to be compared."""
        return _WEIGHTS in self.recorded and not (self.resized or self.is_edited)

    @property
    def is_edited(self) -> bool:
        """Whether an edit applies, so that the update has to differ."""
        return any(each.applies for each in self.changes)

    @property
    def amendments(self) -> list[str]:
        """The names of all that the resume has changed or dropped on purpose."""
        return list(dict.fromkeys([*(each.name for each in self.changes if each.applies), *self.amended]))

    def note(self, change: Change) -> None:
        """Add a row to the table in place of those of its name and items, unless the restored value is the new one."""
        saved, now = change.saved, change.now
        if not (math.isclose(saved, now) if isinstance(saved, float) and isinstance(now, float) else same(saved, now)):
            if change.was is UNKNOWN:
                was = next((each.was for each in self.changes if each.name == change.name), UNKNOWN)
                change = change._replace(was=was)
            own = change.name, f"{change.name.removesuffix('`')}["
            self.changes = [*(each for each in self.changes if not each.name.startswith(own)), change]

    def add_loader(self, name: str, cursor: Cursor) -> None:
        """Take the findings of a loader that is at its position."""
        self.changes += [each._replace(name=f"`{name}.{each.name}`") for each in cursor.changes]
        self.has_other_batches |= bool(cursor.changes)
        self.allows_other_data |= cursor.may_change
        if path := cursor.kept_iterators.lasting:
            self.lost = f"{name!r} {NOT_RESUMED % path}"
        elif cursor.has_other_batches and not cursor.replays:
            self.skips_data = True
            self.amended.append(f"the place of {name!r} (coxless_replay = False)")
        elif cursor.has_other_batches:
            self.lose(f"{name!r} has given other batches on the way to its position. Seed its sampler and dataset.")
        elif not (self.resized or cursor.changes) and _LOADERS not in self.verified:
            self.verified.append(_LOADERS)

    def lose(self, sentence: str) -> None:
        """Note something that is not restored, which may matter in any later step. The first finding is told."""
        self.lost = self.lost or sentence


@dataclass
class _Comparison:
    """A resume that has no verdict yet."""

    step: _Step
    expected: dict[str, Entry]
    """The entries of the first run that have not come again yet."""
    context: Context
    results: dict[str, Result] = field(default_factory=dict)

    @property
    def updates(self) -> set[Result]:
        return {result for key, result in self.results.items() if key.startswith(_UPDATE)}


class Check:
    """Compares the first step after a resume with the same step before the fault. In other steps it does nothing."""

    def __init__(self, client: Client, optimizers: Mapping[str, Optimizer], parameters: Parameters) -> None:
        self._client, self._parameters = client, parameters
        self._optimizers = {id(each): name for name, each in optimizers.items()}
        self._steps: list[_Step] = []
        """There are several if no step lies between two savepoints."""
        self._comparison: _Comparison | None = None
        self._thread = os.getpid(), threading.get_ident()
        self._hook = register_optimizer_step_pre_hook(uncompiled_hook(self._before_update))

    def close(self) -> None:
        """Stop recording, since the training is over. The script may keep an iterator."""
        self._steps, self._comparison = [], None
        self._hook.remove()

    def saved(self, savepoint: int) -> None:
        """Begin to record the step after a savepoint that this rank has written."""
        self._steps = [*self._steps[-2:], _Step(savepoint)]

    def resumed(self, savepoint: int, context: Context) -> None:
        """Begin to compare the first step, once all is restored and verified."""
        expected, context.repeats_last_steps = dict(context.recorded), self._client.repeats_steps
        if context.skips_data:
            expected = {}
        elif context.is_edited:
            expected = {
                key: each for key, each in expected.items() if key.startswith(_BATCH) and not context.has_other_batches
            }
        self._steps = [step := _Step(savepoint, is_own=not context.resized)]
        self._comparison = _Comparison(step, expected, context)
        if context.unapplied:
            self._tell(Finding(Result.DIFFERS, f"the training goes on with the old values of {context.unapplied}."))
        if difference := context.lost or context.other_inputs:
            self._tell(Finding(Result.DIFFERS, difference))
        self._conclude()

    def training_ended(self) -> None:
        """Give the verdict of a resume that has made no whole step."""
        if self._comparison is not None:
            self._comparison.expected = {}
            self._conclude()

    def batch(self, loader: str, number: int, batch: object) -> None:
        """Record a batch that the training has got."""
        entry = None
        for step in self._steps if self._steps and self._thread == (os.getpid(), threading.get_ident()) else ():
            step.numbers[loader] = number
            step.batches[loader] += 1
            if step.batches[loader] <= _BATCHES:
                entry = entry or _taken(fingerprint.of_batch, loader, number, batch)
                self._note(step, f"{_BATCH}{step.batches[loader]} of {loader}", entry)

    def _before_update(self, optimizer: Optimizer, *_: object) -> None:
        if not self._steps or is_reading_state() or (name := self._optimizers.get(id(optimizer))) is None:
            return
        if steps := [each for each in self._steps if name not in each.updates]:
            entry = _taken(fingerprint.of_state, name, optimizer)
            for step in steps:
                self._note(step, _STATE + name, entry)

    def update(self, optimizer: Optimizer) -> None:
        """Record the step that a tracked optimizer has made."""
        for step in self._steps:
            if (name := self._optimizers[id(optimizer)]) not in step.updates:
                step.updates.add(name)
                self._note(
                    step,
                    _UPDATE + name,
                    _taken(fingerprint.of_update, name, optimizer, self._parameters.names, step.numbers),
                )

    def step_ended(self) -> None:
        """Record the weights at the boundary after a step, and give the verdict that is due."""
        if not self._steps:
            return
        steps, self._steps, weights = self._steps, [], _taken(fingerprint.of_weights, self._parameters.contents())
        if (comparison := self._comparison) is not None:
            if missing := [key.removeprefix(_UPDATE) for key in comparison.expected if key.startswith(_UPDATE)]:
                self._tell(Finding(Result.DIFFERS, f"{missing[0]!r} has made no update, and did before."))
            # Adam turns a rounding error in a gradient near 0 into a whole step.
            is_due = _WEIGHTS in comparison.expected and (comparison.updates == {Result.EXACT} or not self._optimizers)
            comparison.expected = {_WEIGHTS: comparison.expected[_WEIGHTS]} if is_due else {}
            self._conclude()
        for step in steps:
            self._note(step, _WEIGHTS, weights)

    def _note(self, step: _Step, key: str, entry: Entry) -> None:
        comparison = self._comparison
        if comparison and comparison.step is step and (then := comparison.expected.pop(key, None)) is not None:
            self._compare(comparison, key, then, entry)
        if self._client.call(Fingerprint(step.savepoint, {key: entry} if step.is_own else {}, key == _WEIGHTS)).drill:
            self._client.row[STEP] = self._client.step + 1  # the boundary is not counted yet
            os.kill(os.getpid(), signal.SIGKILL)

    def _compare(self, comparison: _Comparison, key: str, then: Entry, now: Entry) -> None:
        finding = None
        if _FAILED not in (then, now):
            with observing("compare the fingerprints of a step"):
                finding = fingerprint.compared(then, now, resized=comparison.context.resized)
        comparison.context.is_incomplete |= finding is None
        result, reason, cause = finding or Finding(Result.UNCHECKED)
        if result is not Result.DIFFERS:
            comparison.results[key] = result
            self._conclude()
            return
        other = (
            _OF_DRAWS
            if any(then[key] != now[key] for key in then.keys() & {"draws", "draws on devices"})
            else _OF_GRADIENTS
        )
        self._tell(Finding(result, f"{reason} Likely cause: {cause or other}"))

    def _conclude(self) -> None:
        if (comparison := self._comparison) is not None and not comparison.expected:
            self._tell(verdict(comparison.results, comparison.context, is_new_launch=self._client.is_new_launch))

    def _tell(self, finding: Finding) -> None:
        comparison, self._comparison = self._comparison, None
        if comparison is not None:
            result, reason, _ = finding
            self._client.call(Checked(result, reason[:1000], comparison.context.changed[:500]))


def _taken(take: Callable[..., Entry], *arguments: Any) -> Entry:
    with observing("take the fingerprint of a step"):
        return take(*arguments)
    return _FAILED


def verdict(results: Mapping[str, Result], context: Context, *, is_new_launch: bool) -> Finding:
    """Judge a resume in which no entry has differed, and say what the verdict covers. results: by entry."""
    if context.resized:
        rates = ["the learning rates"] * any(key.startswith(_UPDATE) for key in results)
        return Finding(
            Result.UNCHECKED, f"the ranks divide the batches anew; {_listed(context.verified + rates)} are as before"
        )
    agreeing = [key for key, each in results.items() if each is not Result.UNCHECKED]
    equal = [word for kind, word in _WORDS if any(key.startswith(kind) for key in agreeing)]
    clauses = [f"its first step has the same {_listed(equal)} as before"] if equal else []
    clauses += [f"{_listed(context.verified)} agree with the savepoint"] if context.verified else []
    if names := context.amendments:
        shown = [*names[:_NAMED], f"{len(names) - _NAMED} more"] if names[_NAMED:] else names
        return Finding(Result.AMENDED, "; ".join([f"it departs from the savepoint in {_listed(shown)}", *clauses]))
    if context.is_incomplete:
        return Finding(
            Result.UNCHECKED, "; ".join(["a part of the check has failed, as a warning above says", *clauses])
        )
    if any(key.startswith((_UPDATE, _WEIGHTS)) for key in agreeing):
        is_close = context.is_rounded or Result.CLOSE in results.values()
        return Finding(Result.CLOSE if is_close else Result.EXACT, ", and ".join(clauses))
    # Only an update could tell whether the other numbers of a restart matter. Those of a new launch are edits.
    is_open = not clauses or context.repeats_last_steps or (context.changed and not is_new_launch)
    reason = "; ".join(filter(None, (", and ".join(clauses), NO_UPDATE)))
    return Finding(Result.UNCHECKED if is_open else Result.EXACT, reason)


def _listed(words: list[str]) -> str:
    return " and ".join(filter(None, (", ".join(words[:-1]), *words[-1:])))
