"""Formats the steps of a failing run as numbered lines, for the terminal and for pytest."""

from collections.abc import Iterator

from coxless_model.checker.results import Trace
from coxless_model.checker.system import System
from coxless_model.narration.words import explained
from coxless_model.registry.causes import cause, changes
from coxless_model.registry.folds import Fold, folds
from coxless_model.registry.lookup import entry_of


def folds_of_failure(system: System, run: Trace, loop: int | None = None) -> tuple[Fold, ...]:
    """The folds of a run whose last step goes wrong, or whose steps after `loop` repeat."""
    found = cause(system, run)
    return folds(system, run, (len(run.actions), 0 if loop is None else loop + 1, found.step if found else 0))


def listing(system: System, run: Trace, *, loop: int | None = None, most: int = 0) -> Iterator[str]:
    """Yield a line for each step or fold of the run, and then notes that explain the calls in those lines.

    Args:
        system: The model that produced the run.
        run: Its states and actions.
        loop: The steps after this one repeat for ever.
        most: Show only the last `most` lines of steps. 0 shows all.
    """
    narration, changed = entry_of(system).narrate(run), changes(system, run)
    lines = {
        number: f"{number:4}  {narration.line(number - 1)}" + "  ← changed by the variant" * (number in changed)
        for number in range(1, len(run.actions) + 1)
    }
    for first, last, words in folds_of_failure(system, run, loop):
        for number in range(first + 1, last + 1):
            del lines[number]
        lines[first] = f"      {words}"
    shown = list(lines)[-most:]
    if len(shown) < len(lines):
        yield f"      ({shown[0] - 1} earlier steps)"
    for number in shown:
        if number - 1 == loop:
            yield "      From here on, the steps repeat for ever:"
        yield lines[number]
    yield from (f"      {each}" for each in explained(lines[number] for number in shown))
