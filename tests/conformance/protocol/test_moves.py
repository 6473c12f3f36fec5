"""The library follows a move of its store on real TCPStores, with its own gate and fence."""

import pytest
from click.testing import CliRunner

from coxless_model import CounterexampleError, Model, Scenario
from coxless_model.hypothesis_machine import Watch
from coxless_traces import Library
from coxless_traces.cli.hypothesis_command import hypothesis
from tests.conformance.protocol.library_mutants import Edit, Mutant, apply
from tests.conformance.protocol.printed import assert_replays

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


GRANTED, SETTLED = "launcher.failover.fence_rules:granted", "launcher.failover.fence_rules:settled"
ISSUER, GATE = "launcher.failover.permit_issuer:PermitIssuer", "runtime.permit_gate:"
UNANCHORED = "any((arrived.isdisjoint(each) for each in fence.lists))"
OF_THE_FENCE = {
    "one anchored list is enough": (GRANTED, UNANCHORED, "fence.lists and arrived.isdisjoint(sum(fence.lists, ()))"),
    "only the first list needs an anchor": (GRANTED, UNANCHORED, UNANCHORED.replace("lists", "lists[:1]")),
    "the last two lists need an anchor": (GRANTED, UNANCHORED, UNANCHORED.replace("lists", "lists[-2:]")),
    "each member has to come": (GRANTED, "arrived.isdisjoint(each)", "not arrived.issuperset(each)"),
    "the dead anchor nothing": (GRANTED, "{*proposed, *dead}", "{*proposed}"),
    "a restored list is an anchor": (GRANTED, "{*proposed, *dead}", "{*proposed, *dead, *listed}"),
    "the unchanged list is forgotten": (GRANTED, "(listed,) if listed else ()", "()"),
    "an earlier permit is forgotten": (GRANTED, "(fence.server, fence.at) == (server, at)", "False"),
    "a new store keeps the old lists": (GRANTED, "(fence.server, fence.at) == (server, at)", "fence.at == at"),
    "it never settles": (SETTLED, "fence.at != at", "False"),
    "it settles before the decision": (SETTLED, "fence.at != at", "True"),
    "a silent member is dead": (f"{ISSUER}._next_fence", "(DEAD, LEFT)", "(DEAD, LEFT, None)"),
    "a member that has left is alive": (f"{ISSUER}._next_fence", "(DEAD, LEFT)", "(DEAD,)"),
    "only the first list has dead members": (f"{ISSUER}._next_fence", "fence.lists", "fence.lists[:1]"),
    "a new store gets the old permit": (f"{ISSUER}.due", "fence.server == term.server", "True"),
    "a permit is for any list": (f"{GATE}allows", "digest_of(proposed) in permit.digests", "bool(permit.digests)"),
    "a permit is for any barrier": (f"{GATE}allows", "permit.at == at", "True"),
}
OF_THE_GATE = {
    "it never waits": (f"{GATE}Gate.hold_back", "self._needs_no_permit()", "True"),
    "it closes the fast path": (f"{GATE}Gate.is_open", "digest in self._permit().digests", "False"),
    "it trusts an old store's permit": (f"{GATE}Gate.is_open", "client() is self._connection.store", "True"),
}


@pytest.mark.long_after_first
@pytest.mark.parametrize("bug", OF_THE_FENCE)
def test_a_wrong_permit_is_found_in_a_run_in_which_the_store_never_moves(library, bug, monkeypatch, tmp_path):
    apply(Mutant(bug, (Edit(*OF_THE_FENCE[bug]),)), monkeypatch)
    with pytest.raises(CounterexampleError, match=r"  (the fence|the next fence|whether the gate)"):
        library.replay(training().suspect(1).advance(), output=tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("bug", ["one anchored list is enough", "only the first list has dead members", *OF_THE_GATE])
def test_the_command_of_the_manual_finds_a_wrong_fence_or_gate(bug, monkeypatch, tmp_path):
    apply(Mutant(bug, (Edit(*(OF_THE_FENCE | OF_THE_GATE)[bug]),)), monkeypatch)
    monkeypatch.setattr(Watch, "is_over", lambda _, shrinking=None: shrinking is not None)
    words = ["moving", "--target", "tcp", "--seed", "0", "-o", str(tmp_path)]
    result = CliRunner().invoke(hypothesis, words, catch_exceptions=False)
    assert result.exit_code == 1
    assert_replays(result.output, monkeypatch)


@pytest.mark.long
def test_the_library_follows_random_runs_with_two_moves(library, tmp_path):
    model = Model(3, 4, protocol="moving", moves=2, crashes=2, restarts=2, suspicions=2, failed_votes=1, lost_replies=2)
    reach = library.run_hypothesis(model, max_examples=15, seed=1, output=tmp_path)
    assert all(reach.taken[each] for each in ("follow", "permit", "await_permit", "settle", "restore_register"))
