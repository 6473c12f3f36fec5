"""Checks the model's properties on the iterations that the user's code yields."""

import operator
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

AGREEMENT, NO_SKIP, FORWARD = "agreement", "no iteration is skipped", "no rank repeats or goes back"
PROGRESS, NO_ERROR = "progress", "no exception"


class Entry(NamedTuple):
    """One yield: a rank enters an iteration."""

    rank: int
    restarts: int
    """How often this rank had restarted by then."""
    number: int
    participants: tuple[int, ...] | None
    """The sorted ranks, if the code has yielded them."""


class History(NamedTuple):
    """The run so far, which `check_code` passes to each custom property after each yield and change of the store."""

    entries: Sequence[Entry]
    """All yields so far, in order. Each has `rank`, its `restarts` until then, `number` and `participants` or None."""
    store: Mapping[str, bytes]
    """What the store holds now."""


Property = Callable[[History], object]


class Violation(NamedTuple):
    broken: str
    wrong: str


def entry_of(rank: int, restarts: int, value: Any) -> Entry:
    """Parse a value that the user's code has yielded. Raises TypeError or ValueError if it is malformed."""
    if hasattr(value, "participants"):  # a coxless.Iteration
        value = value.number, value.participants
    number, members = value if isinstance(value, tuple | list) else (value, None)
    ranks = None if members is None else tuple(sorted(int(getattr(each, "rank", each)) for each in members))
    return Entry(rank, restarts, operator.index(number), ranks)


def violation(earlier: Sequence[Entry], new: Entry, expected: Collection[int], witnessed: bool) -> Violation | None:
    """Return the built-in property that the yield `new` violates, or None.

    Args:
        earlier: The yields before it.
        new: The yield.
        expected: The ranks that the others must wait for: alive, and not delayed enough to be suspected.
        witnessed: Whether some rank has had no fault. Only then does a gap in the numbers prove a skipped iteration.
    """
    rank, restarts, number, participants = new
    enters, last = f"rank {rank} enters iteration {number}", {each.rank: each for each in earlier}
    if (own := last.get(rank)) and number < own.number:
        return Violation(FORWARD, f"{enters} after iteration {own.number}")
    if own and (number, restarts) == (own.number, own.restarts):
        return Violation(FORWARD, f"{enters} a second time")
    if participants is not None and rank not in participants:
        return Violation(AGREEMENT, f"{enters}, and is not among its participants {list(participants)}")
    if participants and len(set(participants)) < len(participants):
        return Violation(AGREEMENT, f"{enters} with the ranks {list(participants)}, of which one counts twice")
    for other in earlier:
        if participants and other.number == number and other.participants and other.participants != participants:
            theirs = f"rank {other.rank} has entered it with {list(other.participants)}"
            return Violation(AGREEMENT, f"{enters} with the ranks {list(participants)}, but {theirs}")
    if witnessed and number > (highest := max(each.number for each in last.values())) + 1:
        return Violation(NO_SKIP, f"{enters}, and nobody has entered iteration {highest + 1}")
    if before := [each for each in earlier if each.number == number - 1]:
        for absent in sorted(set(before[0].participants or expected) & set(expected)):
            if absent != rank and (absent not in last or last[absent].number < number - 1):
                return Violation(AGREEMENT, f"{enters} before rank {absent}, which is alive, has entered {number - 1}")
    return None


def own_violation(properties: Sequence[Property], history: History) -> Violation | None:
    """The first of the user's properties that fails an assertion, or returns something false other than None."""
    for each in properties:
        name = getattr(each, "__name__", repr(each))
        try:
            if (result := each(history)) is not None and not result:
                return Violation(name, f"it returns {result!r}")
        except AssertionError as error:
            return Violation(name, str(error) or "its assertion fails")
    return None
