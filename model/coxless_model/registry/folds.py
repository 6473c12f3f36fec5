"""Finds the uneventful ranges of steps in a run (folds), which a picture or a listing collapses to one line."""

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import System
from coxless_model.registry.lookup import entry_of

LEAST = 6
"""The minimum number of steps in a fold."""


class Fold(NamedTuple):
    """A range of steps, `first` to `last` inclusive, that is shown as the one line `words`."""

    first: int
    last: int
    words: str


def fold_of(number: int, among: Iterable[Fold]) -> Fold | None:
    """The fold that hides this step."""
    return next((each for each in among if each.first <= number <= each.last), None)


def faults(run: Trace) -> Iterator[tuple[int, str]]:
    """Yield the step number (from 1) and the kind of each fault in the run.

    The kind is the name of the fault budget that the step uses, such as "crashes".
    """
    for number, (before, _, after) in enumerate(run.steps, start=1):
        then, now = (getattr(each.shared, "budgets", ()) for each in (before, after))
        if then != now:
            yield number, next(name for name, left in then._asdict().items() if left != getattr(now, name))  # type: ignore[union-attr]


def folds(system: System, run: Trace, marked: Iterable[int] = ()) -> tuple[Fold, ...]:
    """Return the ranges of steps to collapse: those that decide an iteration without a fault, recovery or mark.

    Args:
        system: The model that produced the run.
        run: Its states and actions.
        marked: The steps that explain a failure. With any of them, the whole iteration before each fault and mark is
            shown too, since the cause of a race may lie there.
    """
    model, marked = entry_of(system), [each for each in marked if each]
    reached = [model.progress(each) for each in run.states]
    recoveries = (number for number, step in enumerate(run.steps, start=1) if model.is_recovery(*step))
    events = {*marked, *(number for number, _ in faults(run)), *recoveries} or {1}
    at = {reached[each - 1] for each in events if each <= len(reached)}
    whole = {k + offset for k in at for offset in ((-1, 0, 1) if marked else (1,))}
    shown, since = [], None
    for number in range(1, len(run.actions) + 1):
        k = reached[number - 1]
        since = k if number in events else since
        shown.append(k in whole or k == since or number + 1 in events)
    found = []
    for is_shown, stretch in groupby(range(1, len(shown) + 1), lambda number: shown[number - 1]):
        first, *_, last = [*stretch] * 2
        if not is_shown and last - first + 1 >= LEAST and reached[last] > reached[first - 1]:
            words = f"Steps {first} to {last}: without a fault, the job gets to {model.stage} {reached[last]}."
            found.append(Fold(first, last, words))
    return tuple(found)
