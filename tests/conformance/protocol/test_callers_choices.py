"""`coxless hypothesis` with a store draws what a caller chooses: sizes, `min_ranks`, votes, and faults that overlap."""

from collections import Counter
from functools import partial

import pytest
from click.testing import CliRunner
from hypothesis import settings

from coxless_model import CounterexampleError
from coxless_model.hypothesis_machine import CI, Watch, check
from coxless_model.registry.protocols import EVERY_FAULT
from coxless_model.spec.environment import hardened
from coxless_model.testing.drawn_jobs import jobs
from coxless_model.testing.run import Run, option
from coxless_traces.cli.hypothesis_command import hypothesis
from coxless_traces.conformance.protocol import single_rank
from coxless_traces.conformance.targets import Memory
from tests.conformance.protocol.library_mutants import Edit, Mutant, apply, mutant

pytestmark = pytest.mark.slow

FOUNDERS, CREW = ".closing:_founders", "runtime.crew.crew:Crew"
HOLDS = "previous.holds if holds is None else holds"
OF_REPLIES = {
    "signatures count towards min_ranks": (
        FOUNDERS,
        "len(candidates) >= state.min_ranks",
        "len(signatures) >= state.min_ranks",
    ),
    "signatures count towards the world": (FOUNDERS, "len(candidates) >= state.world_size", "bool(candidates)"),
    "at most two ranks are needed": (".closing:_enough", "state.min_ranks", "min(state.min_ranks, 2)"),
    "an older record is news": (".joining:parse_register", "record.iteration <= state.record.iteration", "False"),
}
OF_CALLS = {
    "holds is ignored": (f"{CREW}._decide", HOLDS, "previous.holds"),
    "a lost state is kept": (f"{CREW}._decide", HOLDS, "previous.holds or holds"),
    "a loop drops holds": (f"{CREW}.iterations", "self.advance(ok, holds=holds)", "self.advance(ok)"),
    "a failed vote stays": (f"{CREW}.vote", "checked_vote(ok, holds)", "checked_vote(ok and self._vote[0], holds)"),
}


def test_the_library_agrees_with_the_references_and_leaves_the_store_empty():
    single_rank.compare_replies_and_calls(store := Memory(), 0, Watch())
    assert store.contents() == {}


@pytest.mark.parametrize("bug", OF_REPLIES)
def test_a_bug_in_a_step_is_reported_with_the_job_and_the_replies_that_show_it(bug, monkeypatch):
    apply(mutant(bug, OF_REPLIES[bug]), monkeypatch)
    with pytest.raises(CounterexampleError, match=r"(?s)world_size=\d+, min_ranks=\d.*- expected .*\+ found "):
        single_rank.compare_replies_and_calls(Memory(), 0, Watch())


@pytest.mark.parametrize("bug", OF_CALLS)
def test_a_bug_in_a_vote_is_reported_with_a_few_calls(bug, monkeypatch):
    monkeypatch.setattr(single_rank, "WALKS", 1)
    apply(Mutant(bug, (Edit(*OF_CALLS[bug]),)), monkeypatch)
    with pytest.raises(CounterexampleError, match=r"(?s)crew\.(vote|advance)\(.*- expected ") as caught:
        single_rank.compare_replies_and_calls(Memory(), 0, Watch())
    assert len(str(caught.value).splitlines()) <= 10


def test_the_drawn_jobs_have_each_size_and_faults_that_strike_in_one_iteration(tmp_path):
    runs = []

    def begin(system):
        runs.append(Run(system))
        return runs[-1]

    drawn = jobs().map(lambda system: partial(begin, system))
    check(hardened(3, 5, **EVERY_FAULT), settings(CI, max_examples=25), tmp_path, seed=0, new_run=drawn)
    sizes = {(run.system.setting.ranks, run.system.setting.min_ranks) for run in runs}
    assert sizes >= {(1, 1), (2, 1), (2, 2), (3, 1), (3, 2), (3, 3)} and max(sizes)[0] == 5
    repeated = set()
    for run in runs:
        faults = Counter((option(run.system, *step).budget, step[0].shared.ghost.decided) for step in run.trace.steps)
        repeated |= {kind for (kind, _), times in faults.items() if times > 1}
    assert repeated >= {"crashes", "lost_replies", "store_losses"}


def test_the_command_finds_a_bug_that_only_a_higher_min_ranks_shows(monkeypatch, tmp_path):
    apply(mutant("", (".closing:_enough", "state.min_ranks", "1")), monkeypatch)
    monkeypatch.setattr(Watch, "is_over", lambda _, shrinking=None: shrinking is not None)
    words = ["--target", "memory", "--max-examples", "25", "--seed", "0", "-o", str(tmp_path)]
    result = CliRunner().invoke(hypothesis, words, catch_exceptions=False)
    assert result.exit_code == 1 and "the library differs from the model" in result.output
    (saved,) = tmp_path.iterdir()
    assert '"min_ranks": 1' not in saved.read_text()
