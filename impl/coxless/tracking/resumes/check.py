"""Records the first step after each savepoint, and compares it when a resume runs that step again.

Each entry goes to the launcher at once, since the fault may strike in that very step.
"""

import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import torch
from torch.optim import Optimizer

from coxless.savepoints.client import Client
from coxless.savepoints.messages import Result
from coxless.tracking.resumes import fingerprint
from coxless.tracking.resumes.fingerprint import Entry, Finding

_BATCHES = 8
"""Of each loader in one step. Later ones show in the gradients."""
_UPDATE = "update of "
_OF_DRAWS = (
    "Likely cause: the step draws other random numbers, since code that does not run again has changed what it does."
)
_OF_GRADIENTS = (
    "Likely cause: the step depends on something that no savepoint holds, such as an untracked module, a file, the "
    "clock, or a function or a hook that an earlier iteration has put in place."
)


@dataclass
class _Step:
    """The step after one savepoint, while it runs."""

    savepoint: int
    """Its number."""
    batches: Counter[str] = field(default_factory=Counter)
    numbers: dict[str, int] = field(default_factory=dict)
    updates: set[str] = field(default_factory=set)


@dataclass
class _Comparison:
    """A resume that has no verdict yet."""

    step: _Step
    expected: dict[str, Entry]
    """The entries of the first run that have not come again yet."""
    resized: bool
    suspicion: str
    """What is known not to be restored."""
    hint: str
    """What else has changed. It may be harmless."""
    results: dict[str, Result] = field(default_factory=dict)


class Check:
    """The training thread calls its methods. Outside of such a step they return at once."""

    def __init__(
        self, client: Client, optimizers: Mapping[str, Optimizer], names: Callable[[], dict[int, str]]
    ) -> None:
        """names: returns those of the parameters, by id."""
        self._client, self._names = client, names
        self._optimizers = {id(each): name for name, each in optimizers.items()}
        self._steps: list[_Step] = []
        """There are several if no step lies between two savepoints."""
        self._comparison: _Comparison | None = None
        self._thread = os.getpid(), threading.get_ident()

    def close(self) -> None:
        """The training is over. The script may keep an iterator."""
        self._steps, self._comparison = [], None

    def saved(self, savepoint: int) -> None:
        """This rank has written a savepoint."""
        self._steps = [*self._steps[-2:], _Step(savepoint)]

    def resumed(self, savepoint: int, rank: int, *, resized: bool, suspicion: str, hint: str) -> None:
        """All is restored. rank: the one whose state this is. The others: see `_Comparison`."""
        expected = self._client.call("expected", savepoint=savepoint, rank=rank)[0]["entries"]
        self._steps = [step := _Step(savepoint)]
        self._comparison = _Comparison(step, expected, resized, suspicion, hint)
        self._conclude()

    def batch(self, loader: str, number: int, batch: object) -> None:
        """The training has got a batch."""
        entry = None
        for step in self._steps if self._steps and self._thread == (os.getpid(), threading.get_ident()) else ():
            step.numbers[loader] = number
            step.batches[loader] += 1
            if step.batches[loader] <= _BATCHES:
                entry = entry or fingerprint.of_batch(loader, number, batch)
                self._note(step, f"batch {step.batches[loader]} of {loader}", entry)

    def update(self, optimizer: Optimizer) -> None:
        """A tracked optimizer has made a step."""
        for step in self._steps:
            if (name := self._optimizers[id(optimizer)]) not in step.updates:
                step.updates.add(name)
                with torch.no_grad():
                    self._note(
                        step, _UPDATE + name, fingerprint.of_update(name, optimizer, self._names(), step.numbers)
                    )

    def step_ended(self) -> None:
        """The script is at a boundary, and has made a step since the last one."""
        if not self._steps:
            return
        steps, self._steps = self._steps, []
        if (comparison := self._comparison) is not None:
            if missing := [key.removeprefix(_UPDATE) for key in comparison.expected if key.startswith(_UPDATE)]:
                self._tell(Finding(Result.DIFFERS, f"{missing[0]!r} has made no update, and did before."))
            comparison.expected.clear()
            self._conclude()
        for step in steps:
            if self._client.call("fingerprint", savepoint=step.savepoint, entries={}, complete=True)[0].get("drill"):
                os.kill(os.getpid(), signal.SIGKILL)

    def _note(self, step: _Step, key: str, entry: Entry) -> None:
        comparison = self._comparison
        if not (comparison and comparison.step is step and comparison.resized):  # else it is another rank's record
            self._client.call("fingerprint", savepoint=step.savepoint, entries={key: entry}, complete=False)
        if comparison is None or comparison.step is not step or (then := comparison.expected.pop(key, None)) is None:
            return
        result, reason = fingerprint.compared(then, entry, resized=comparison.resized)
        if result is not Result.DIFFERS:
            comparison.results[key] = result
            self._conclude()
            return
        if "Likely cause" not in reason:
            other = _OF_DRAWS if then["draws"] != entry["draws"] else _OF_GRADIENTS
            reason += f" Likely cause: {comparison.suspicion}" if comparison.suspicion else f" {other}"
        self._tell(Finding(result, reason))

    def _conclude(self) -> None:
        if (comparison := self._comparison) is None or comparison.expected:
            return
        results = comparison.results
        updates = {result for key, result in results.items() if key.startswith(_UPDATE)}
        same = "the same batches, " * any(
            results[key] is Result.EXACT for key in results if not key.startswith(_UPDATE)
        )
        if updates & {Result.EXACT, Result.CLOSE}:
            result = Result.CLOSE if Result.CLOSE in updates else Result.EXACT
            self._tell(
                Finding(result, f"its first step has {same or 'the same '}learning rates and gradients as before")
            )
        elif comparison.suspicion and not comparison.resized:
            self._tell(Finding(Result.DIFFERS, comparison.suspicion))
        else:
            self._tell(Finding(Result.UNCHECKED, _why_unchecked(bool(results), bool(updates), comparison.resized)))

    def _tell(self, finding: Finding) -> None:
        comparison, self._comparison = self._comparison, None
        if comparison is not None:
            result, reason = finding
            if comparison.hint and result in (Result.DIFFERS, Result.UNCHECKED) and not comparison.resized:
                reason = f"{reason.rstrip('.')}. {comparison.hint}"
            self._client.call("checked", result=result, reason=reason[:1500])


def _why_unchecked(has_begun: bool, has_updated: bool, resized: bool) -> str:
    if not has_begun:
        return "there is no record of the step after the savepoint"
    if resized:
        return "the ranks divide the batches anew" + ", and the learning rates are as before" * has_updated
    return "its first step begins as before, and there are no gradients of the first run to compare"
