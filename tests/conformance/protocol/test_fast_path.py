"""The library's fast path, and the driver that continues after it, in lockstep with the model."""

from functools import cache
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from coxless.errors import CoxlessError
from coxless_model import CounterexampleError
from coxless_model.spec.environment import Hardened, hardened
from coxless_traces import Library
from coxless_traces.cli.cover_command import cover as command
from coxless_traces.conformance.protocol.edge_cover import Run, greedy_cover, sample, state_graph
from coxless_traces.conformance.protocol.fast_path_cover import FastPathRuns, fast_path_runs, replay_fast_path
from coxless_traces.conformance.protocol.lockstep import Mismatch
from coxless_traces.conformance.targets import Memory, target
from tests.conformance.protocol.fast_path_mutants import MUTANTS, PLACE
from tests.conformance.protocol.library_mutants import Edit, Mutant, apply
from tests.conformance.protocol.printed import assert_replays
from tests.conftest import needs_etcd

pytestmark = pytest.mark.slow


class Cover(NamedTuple):
    system: Hardened
    fast: FastPathRuns


@cache
def cover_with(fault: str = "") -> Cover:
    """All transitions that the fast path can take if this fault may happen once; without faults, three iterations."""
    if fault == "spared_wakes":  # the first wake that it can leave out is that of the third iteration
        system = hardened(2, 3, spared_wakes=1)
        return Cover(system, fast_path_runs(state_graph(system), lambda edge: "spared" in edge.action.note))
    system = hardened(2, 2, missing=(), **{fault: 1}) if fault else hardened(2, 3)
    return Cover(system, fast_path_runs(state_graph(system)))


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "interrupting"),
    [
        ("crashes", False),
        ("failed_votes", False),
        ("lost_replies", False),
        ("lost_replies", True),
        ("spared_wakes", False),
    ],
)
def test_it_takes_every_transition_that_it_can_take(fault: str, interrupting: bool) -> None:
    system, fast = cover_with(fault)
    covered = replay_fast_path(system, Memory(), fast, fast.runs, interrupting=interrupting)
    assert covered.taken == covered.there
    assert covered.taken.total() > 400


@pytest.mark.long
@pytest.mark.parametrize("name", ["hash", "tcp", pytest.param("etcd", marks=[needs_etcd(), pytest.mark.long])])
def test_it_does_so_on_torch_stores(name: str) -> None:
    system, fast = cover_with("lost_replies")
    with target(name) as store:
        covered = replay_fast_path(system, store, fast, sample(fast.runs, 0.05))
    assert covered.taken.keys() == covered.there.keys()


class Sample(NamedTuple):
    cover: Cover
    runs: list[Run]
    interrupting: bool


@cache
def samples() -> tuple[Sample, ...]:
    """Runs in which the fast path is taken, and runs in which it must not be taken."""
    found = []
    for fault in ("lost_replies", "", "failed_votes", "spared_wakes"):
        cover = cover_with(fault)
        everything = fault in ("", "failed_votes")
        runs = sample(list(greedy_cover(cover.fast.graph)) if everything else cover.fast.runs, 0.1)
        found += [Sample(cover, runs, interrupting) for interrupting in (False, True) if fault != "spared_wakes"]
        found += [Sample(cover, runs, interrupting=False)] if fault == "spared_wakes" else []
    return tuple(found)


def replay_samples() -> None:
    """Replay the samples. Raises an exception if model and implementation differ."""
    for (system, fast), runs, interrupting in samples():
        replay_fast_path(system, Memory(), fast, runs, interrupting=interrupting)


@pytest.mark.long
def test_the_driver_goes_on_where_it_does_not_apply() -> None:
    replay_samples()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.guard)
def test_a_guard_that_is_taken_away_is_found_out(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    apply(mutant, monkeypatch)
    with pytest.raises((Mismatch, AssertionError, CoxlessError)):
        replay_samples()


@pytest.mark.long
def test_the_command_says_how_much_of_it_was_taken() -> None:
    done = CliRunner().invoke(command, ["--ranks", "2", "--iterations", "2", "--target", "memory"])
    assert done.exit_code == 0, done.output
    assert "fast path: 284 of 284 transitions that it can take" in done.output


IN_A_COVER = {
    "the fast path keeps no vote": Edit(PLACE, 'state.flag = "o"', "pass"),
    "the fast path raises": Edit(PLACE, 'state.flag = "o"', "1 / 0"),
    "only the generators differ": Edit("protocol.barrier:propose_same_epoch", "keys.REGISTER", "'elsewhere'"),
    "the first call raises": Edit("protocol.joining:take_incarnation", "keys.incarnation(state.rank)", "1 / 0"),
}


@pytest.mark.parametrize("bug", IN_A_COVER)
def test_a_mismatch_in_a_cover_is_saved_with_the_command_that_replays_it(bug, monkeypatch, tmp_path) -> None:
    apply(Mutant(bug, (IN_A_COVER[bug],)), monkeypatch)
    words = ["--ranks", "1", "--iterations", "3", "--target", "memory", "-o", str(path := tmp_path / "trace.json")]
    done = CliRunner().invoke(command, words, catch_exceptions=False)
    assert done.exit_code == 1
    with Library("memory") as library, pytest.raises(CounterexampleError):
        library.replay(path, output=tmp_path)
    assert_replays(done.output, monkeypatch)
