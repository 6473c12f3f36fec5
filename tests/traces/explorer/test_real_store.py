"""The explorer takes the steps of the model on a real TCPStore as well, and says where the two differ."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from coxless.errors import StoreUnreachableError
from coxless_model.checker.results import Trace
from coxless_model.checker.system import System, successors
from coxless_model.explorer.other_side import Comparison, NotThere
from coxless_model.explorer.tours import entries, tour
from coxless_model.spec.environment import hardened
from coxless_model.spec.naive import naive
from coxless_traces.explorer import real_store
from coxless_traces.explorer.real_store import RealStore
from tests.conformance.protocol.library_mutants import MUTANTS, apply


@pytest.fixture(scope="module")
def store() -> Iterator[RealStore]:
    running = RealStore()
    yield running
    running.close()


def run_of(system: System, *steps: str) -> Trace:
    """A run by the ranks and names of its steps, such as `0 arrive`. An operation can follow: `1 read key`."""
    states, actions = [system.initial()], []
    for step in steps:
        rank, name, *key = step.split()
        action, after = next(
            (action, after)
            for action, after in successors(system, states[-1])
            if (str(action.rank), action.name) == (rank, name) and (not key or str(action.op).count(key[0]))
        )
        states.append(after)
        actions.append(action)
    return Trace(tuple(states), tuple(actions))


def different(found: Comparison) -> list[str]:
    return [row.what for row in (*found.step, *found.store, *found.differences) if row.differs]


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("name", [each.name for each in entries()])
def test_both_sides_agree_at_every_step_of_every_tour(store: RealStore, name: str) -> None:
    taken = tour(name)
    for length in range(len(taken.run.actions) + 1):
        run = Trace(taken.run.states[: length + 1], taken.run.actions[:length])
        found = store.follow(taken.system, run)
        assert (found.diverged, different(found)) == (None, []), taken.run.actions[length - 1]
    assert found.store, "there is something to compare"


def test_another_branch_begins_with_an_empty_store(store: RealStore) -> None:
    system = naive(2, 1)
    one = store.follow(system, run_of(system, "0 send_heartbeat", "0 signal_arrival"))
    assert [(row.what, row.real) for row in one.store] == [
        ("global_iteration_barrier:arrived", "0,"),
        ("heartbeat_0", "beat"),
        ("heartbeat_1", "beat"),
    ]
    other = store.follow(system, run_of(system, "1 send_heartbeat"))
    assert [(row.what, row.real) for row in other.store] == [("heartbeat_0", "beat"), ("heartbeat_1", "beat")]
    assert [(row.what, row.real) for row in other.step] == [("operation", "set(heartbeat_1, beat)")]


def test_a_step_in_an_order_that_only_the_model_has_is_no_fault(store: RealStore) -> None:
    system = naive(3, 1)
    steps = ("0 send_heartbeat", "0 signal_arrival", "0 read_arrived", "0 read_heartbeat 2", "0 read_heartbeat 1")
    found = store.follow(system, run_of(system, *steps))
    assert found.diverged == 4
    assert "That is no fault" in found.why
    assert found.store == (), "what the store held earlier is not compared with what the model holds now"
    assert store.follow(system, run_of(system, *steps[:3])).diverged is None, "one can go back"


def test_a_model_without_a_guard_has_to_differ_from_the_library(store: RealStore) -> None:
    system = hardened(1, 1, missing=("compare_set",))
    founding = ("take_incarnation", "create_register", "sign", "read_arrived", "write_members", "propose_new_epoch")
    found = store.follow(system, run_of(system, *(f"0 {name}" for name in founding)))
    assert found.diverged == 6
    assert "lacks a guard that the library has" in found.why
    assert "the operation" in different(found)


def test_a_fault_of_the_library_is_seen(store: RealStore, monkeypatch: pytest.MonkeyPatch) -> None:
    taken = tour("restart")
    apply(next(mutant for mutant in MUTANTS if mutant.guard == "joiner_attention"), monkeypatch)
    found = store.follow(taken.system, taken.run)
    assert found.diverged is not None
    assert different(found)


@pytest.mark.slow
def test_a_store_that_has_died_is_replaced_by_another_one() -> None:
    system = naive(2, 1)
    run = run_of(system, "0 send_heartbeat", "0 signal_arrival")
    with closing(RealStore()) as store:
        before = store.follow(system, run)
        assert store.server is not None
        store.server.kill()
        after = store.follow(system, run)
    assert (before.store, before.diverged) == (after.store, after.diverged)


def test_a_store_that_does_not_start_is_said(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails() -> None:
        raise StoreUnreachableError("the store server was not ready within 90 s")

    monkeypatch.setattr(real_store, "start_server", fails)
    system = naive(2, 1)
    with closing(RealStore()) as store, pytest.raises(NotThere, match="was not ready within 90 s"):
        store.follow(system, run_of(system))
