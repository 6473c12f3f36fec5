"""`coxless hypothesis` with a store draws what a caller chooses: sizes, `min_ranks`, votes, and faults that overlap."""

import json
from collections import Counter
from functools import partial

import pytest
from click.testing import CliRunner
from hypothesis import settings

from coxless_model import CounterexampleError
from coxless_model.cli.picture import picture
from coxless_model.hypothesis_machine import CI, Watch, check
from coxless_model.registry.protocols import EVERY_FAULT
from coxless_model.runs.itf import OF_ONE_RANK
from coxless_model.spec.environment import hardened
from coxless_model.testing.drawn_jobs import jobs
from coxless_model.testing.run import Run, option
from coxless_traces.cli.hypothesis_command import hypothesis
from coxless_traces.cli.replay_command import replay
from coxless_traces.conformance.protocol import single_rank
from coxless_traces.conformance.targets import Memory
from tests.conformance.protocol.library_mutants import Edit, Mutant, apply, mutant
from tests.conformance.protocol.printed import assert_replays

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


def test_the_library_agrees_with_the_references_and_leaves_the_store_empty(tmp_path):
    single_rank.compare_replies_and_calls(store := Memory(), 0, Watch(), tmp_path)
    assert store.contents() == {}


@pytest.mark.parametrize("bug", OF_REPLIES)
def test_a_bug_in_a_step_is_reported_with_the_job_and_the_replies_that_show_it(bug, monkeypatch, tmp_path):
    apply(mutant(bug, OF_REPLIES[bug]), monkeypatch)
    with pytest.raises(CounterexampleError, match=r"(?s)in step \d+, \w+: .*- model .*world_size=\d+, min") as caught:
        single_rank.compare_replies_and_calls(Memory(), 0, Watch(), tmp_path)
    assert_replays(str(caught.value), monkeypatch)


@pytest.mark.parametrize("bug", OF_CALLS)
def test_a_bug_in_a_vote_is_reported_with_a_few_calls(bug, monkeypatch, tmp_path):
    monkeypatch.setattr(single_rank, "WALKS", 1)
    apply(Mutant(bug, (Edit(*OF_CALLS[bug]),)), monkeypatch)
    with pytest.raises(CounterexampleError, match=r"(?s)- documentation .*crew\.(vote|advance)\(") as caught:
        single_rank.compare_replies_and_calls(Memory(), 0, Watch(), tmp_path)
    assert caught.value.steps <= 7
    assert_replays(str(caught.value), monkeypatch)


@pytest.mark.parametrize(
    ("command", "stored", "message"),
    [
        (replay, {}, "is a damaged trace"),
        (replay, {"calls": [["close", {}]]}, "'close' cannot be call 1"),
        (replay, {"calls": [["advance", {"speed": 1}]]}, "speed"),
        (replay, {"rank": 2, "world_size": 2, "min_ranks": 1, "replies": []}, "no job has rank 2"),
        (replay, {"rank": 0, "world_size": 2, "min_ranks": 1, "replies": [{"step": "wake", "move": 0}]}, "not 'wake'"),
        (picture, {"calls": []}, "only `coxless replay FILE` opens it"),
    ],
    ids=["empty", "call", "argument", "rank", "step", "picture"],
)
def test_a_trace_of_one_rank_that_cannot_be_used_gets_one_error(command, stored, message, tmp_path):
    (path := tmp_path / "trace.json").write_text(json.dumps({"format": OF_ONE_RANK, **stored}))
    options = ["-o", str(tmp_path / "trace.svg")] * (command is picture)
    result = CliRunner().invoke(command, [str(path), *options], catch_exceptions=False)
    assert result.exit_code == 2 and message in result.output


@pytest.mark.long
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
