"""The naive protocol does not keep its promises, each in its own way."""

import pytest

from coxless_model.checker.search import explore
from coxless_model.checker.system import describe
from coxless_model.runs.corpus import shortest
from coxless_model.runs.opening import open_trace
from coxless_model.spec.naive import FLAWS, naive
from coxless_model.spec.store import PROBE


def test_the_first_rank_to_start_trains_alone() -> None:
    result = explore(naive(2, 1)._replace(cold_start=True))
    found = next(each for each in result.counterexamples if each.property == "S3")
    assert found.wrong == "iteration 1 is decided before a rank that was never seen has arrived"
    assert [describe(action) for action in found.trace.actions] == [
        "rank 0: send_heartbeat set(('drawn_heartbeat', 0), 'beat')",
        "rank 0: signal_arrival append(('drawn_arrived',), 0)",
        "rank 0: read_arrived read(('drawn_arrived',)) -> (0,)",
        "rank 0: read_heartbeat read(('drawn_heartbeat', 1)) -> 'PROBE'",
        "rank 0: set_consensus set(('consensus',), 0)",
        "rank 0: read_consensus read(('consensus',)) -> 0",
    ]


def test_only_the_flaw_of_the_start_reads_a_heartbeat_that_is_missing() -> None:
    runs = {flaw.name: open_trace(flaw.name).run.actions for flaw in FLAWS}
    missing = [name for name, run in runs.items() if ("read_heartbeat", PROBE) in [(a.name, a.result) for a in run]]
    assert missing == ["founder_advances_alone"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["S1", "S2", "S3", "S4", "S5", "L1"])
def test_it_breaks_every_promise(name: str) -> None:
    assert explore(naive(2, 2, skews=int(name == "S4")), properties=[name]).counterexamples


def test_the_arrival_that_counts_is_of_an_incarnation_that_has_died() -> None:
    trace = shortest(next(flaw for flaw in FLAWS if flaw.name == "arrival_of_a_dead_incarnation"))
    taken = [(action["rank"], action["name"]) for action in trace.actions]
    assert taken.index((0, "signal_arrival")) < taken.index((0, "crash")) < taken.index((0, "restart"))
    assert (0, "signal_arrival") not in taken[taken.index((0, "restart")) :]
    looked = next(action for action in trace.actions if action["name"] == "read_arrived")
    assert looked["rank"] == 1 and looked["result"] == {"#tup": [0, 1]}
