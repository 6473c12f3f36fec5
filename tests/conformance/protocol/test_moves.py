"""The library follows a move of its store on real TCPStores, with its own gate and fence."""

from contextlib import closing

import pytest

from coxless.launcher.failover.fence_rules import granted
from coxless.runtime import permit_gate
from coxless_model import CounterexampleError, Model, Scenario
from coxless_model.testing.run import option
from coxless_traces import Library
from coxless_traces.conformance.protocol import host, moves
from coxless_traces.conformance.targets import target
from tests.project.faults.catalogue.in_failover import FAULTS
from tests.traces.simulation.mutants import Mutant

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def library():
    with Library("tcp") as opened:
        yield opened


def training(ranks=2):
    return Scenario(ranks, protocol="moving").advance(to=2)


def split():
    return training().move_store().follow(1, voted=True).advance(2).follow(0).advance()


def test_the_library_follows_a_move_that_leaves_a_rank_behind(library):
    assert library.replay(split()) == len(split().states) - 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "name", "wrong", "difference"),
    [
        (permit_gate, "allows", lambda *_: True, "the gate|the fence"),
        (permit_gate.Gate, "is_open", lambda _: False, "fast path"),
        (host, "settled", lambda old, *_: old, "the fence"),
        (host, "granted", lambda *given: granted(*given[:3], (), *given[4:]), "the fence"),
    ],
    ids=["an open gate", "a closed fast path", "no settling", "no unchanged list"],
)
def test_the_replay_notices_a_wrong_gate_or_fence(library, monkeypatch, tmp_path, module, name, wrong, difference):
    monkeypatch.setattr(module, name, wrong)
    with pytest.raises(CounterexampleError, match=difference):
        library.replay(split(), output=tmp_path)


def failure_of_a_move_between_two_lists():
    """Rank 0 has a permit to go on without rank 1, and rank 1 alone asks the new store for one."""
    system, trace = training().suspect(1).advance().move_store()._finished()
    permitted = max(at for at, action in enumerate(trace.actions) if action.name == "permit")
    with target("tcp") as store, moves.runs(system, store) as new_run, closing(new_run()) as run:
        for step in trace.steps[: permitted + 1]:
            run.take(option(system, *step))
        assert len(run.state.shared.fence.lists) == 2
        run.take(next(each for each in run.options() if each.action.name == "move_store"))
        run.take(next(each for each in run.options() if (each.action.rank, each.action.name) == (1, "follow")))
        while run.actions[-1].name != "await_permit":
            own = [each for each in run.options(()) if each.action.rank == 1 and each.after not in run.states]
            run.take(own[0])
        return run.failure


@pytest.mark.long
def test_the_replay_notices_a_new_store_that_opens_for_a_member_of_only_one_list():
    assert failure_of_a_move_between_two_lists() is None
    (fault,) = (each for each in FAULTS if each.place == "launcher.failover.fence_rules:granted")
    with Mutant(granted, fault.old, fault.new, None).applied():
        assert "whether the host could give the permit" in failure_of_a_move_between_two_lists().why


@pytest.mark.long
def test_the_library_follows_random_runs_with_two_moves(library, tmp_path):
    model = Model(3, 4, protocol="moving", moves=2, crashes=2, restarts=2, suspicions=2, failed_votes=1, lost_replies=2)
    reach = library.run_hypothesis(model, max_examples=15, seed=1, output=tmp_path)
    assert all(reach.taken[each] for each in ("follow", "permit", "await_permit", "settle", "restore_register"))
