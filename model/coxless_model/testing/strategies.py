"""A Hypothesis strategy that generates random `Scenario`s."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import copy
from typing import NamedTuple

from hypothesis import strategies as st

from coxless_model.runs import names
from coxless_model.testing.counterexamples import Folder, folder_named
from coxless_model.testing.scenario import Scenario

FAULTS = ("crash", "restart", "suspect", "fail_step", "lose_reply", "lose_store")
_STEPS = (None, "arrive", "propose_same_epoch", "wake", "sign", "read_arrived", "write_members", "propose_new_epoch")
"""The protocol steps at which a drawn crash or lost reply may happen; None means at once."""


class _Fault(NamedTuple):
    kind: str
    rank: int
    step: str | None


def scenarios(
    ranks: int | st.SearchStrategy[int] = 3,
    *,
    min_ranks: int = 1,
    max_iterations: int = 6,
    faults: Iterable[str] = FAULTS,
    output: Folder = ".",
) -> st.SearchStrategy[Scenario]:
    """Return a Hypothesis strategy of random scenarios of the protocol, with up to three faults before each iteration.

    A failing scenario shrinks to fewer iterations and faults, and prints as the code that builds it. Only faults that
    the job can survive are drawn: enough ranks stay for another iteration, and a lost store can be restored.

    Args:
        ranks: The size of the job, or a strategy of sizes.
        min_ranks: No iteration is decided with fewer participants.
        max_iterations: The most iterations of a scenario. The least is 1.
        faults: The faults to draw from, as names of `Scenario` methods. If no rank is down, "restart" crashes one.
        output: The folder for the trace of a counterexample.

    Raises:
        ValueError: A number is out of range, or a fault is unknown.
    """
    if type(max_iterations) is not int or max_iterations < 1:
        raise ValueError(f"max_iterations is {max_iterations!r:.60}: give an integer of at least 1")
    kinds = [names.named(str(each), FAULTS, "fault") for each in ([faults] if isinstance(faults, str) else faults)]
    folder_named(output)
    if not isinstance(ranks, st.SearchStrategy):
        Scenario(ranks, min_ranks=min_ranks)  # refuse wrong bounds here, and not in the first example

    @st.composite
    def scenario(draw: st.DrawFn) -> Scenario:
        size = draw(ranks) if isinstance(ranks, st.SearchStrategy) else ranks
        built = Scenario(size, min_ranks=min_ranks, output=output)
        rank = st.integers(0, size - 1)
        fault = st.builds(_Fault, st.sampled_from(kinds), rank, st.sampled_from(_STEPS)) if kinds else st.nothing()
        before_advance = st.lists(fault, max_size=3 if kinds else 0)
        for drawn, first in draw(st.lists(st.tuples(before_advance, rank), min_size=1, max_size=max_iterations)):
            built = _advanced(built, drawn, first, min_ranks)
        return built

    return scenario()


def _advanced(scenario: Scenario, faults: Sequence[_Fault], first: int, min_ranks: int) -> Scenario:
    """Return a copy of the scenario that has suffered `faults` and then run one more iteration.

    A fault is skipped if the job could not go on after it, or if fewer than `min_ranks` ranks would stay alive. Rank
    `first`, if it is alive and not 0, is scheduled before the others.
    """

    def advanced(before: Scenario) -> Scenario:
        after = copy(before).advance(first=first if first and before._is_running(first) else None)
        # A rank that has signed and then crashed counts for this decision, but not for the next.
        if len(after.state.alive) < min_ranks:
            raise ValueError("too few ranks are left for another advance")
        return after

    result = None
    for fault in faults:
        with suppress(ValueError):
            struck = _with_fault(copy(scenario), fault)
            scenario, result = struck, advanced(struck)
    return result or advanced(scenario)


def _with_fault(scenario: Scenario, fault: _Fault) -> Scenario:
    match fault.kind:
        case "crash":
            return scenario.crash(fault.rank, before=fault.step)
        case "restart":
            # Few drawn ranks are down, so prefer one that is, and otherwise let the drawn one crash first.
            down = [rank for rank in range(len(scenario._run.state.ranks)) if not scenario._is_running(rank)]
            if down:
                return scenario.restart(down[fault.rank % len(down)])
            return scenario.crash(fault.rank).restart(fault.rank)
        case "suspect":
            return scenario.suspect(fault.rank)
        case "fail_step":
            return scenario.fail_step(fault.rank)
        case "lose_reply":
            return scenario.lose_reply(fault.rank, of=fault.step)
        case _:
            return scenario.lose_store()
