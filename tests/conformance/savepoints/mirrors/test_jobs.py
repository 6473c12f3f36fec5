"""Real launchers follow the model of jobs. Replay and validation each notice a library that does not."""

import copy
import random
import re
from functools import partial

import pytest
from hypothesis import settings

from coxless.savepoints import machine
from coxless.savepoints.launcher.lifecycle import commits, ending
from coxless_model import CounterexampleError, JobScenario, hypothesis_machine
from coxless_model.savepoints.mirrors import rescue
from coxless_model.savepoints.mirrors.planning import COMPLETING
from coxless_model.savepoints.mirrors.state import FINISH, SET_UP, START, Budgets
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.testing.run import Run
from coxless_traces import Library
from coxless_traces.conformance.job_runs import LockstepRun, covering_runs, replayed
from coxless_traces.recordings.files import RecordedLines
from coxless_traces.savepoints.conformance.mirrors.lockstep import JobLockstep
from coxless_traces.savepoints.validate.lines import record_to
from coxless_traces.savepoints.validate.together import check_journals
from tests.model.test_job_scenario import STORIES, story
from tests.traces.simulation.mutants import Mutant

pytestmark = pytest.mark.slow
MANY_FAULTS = Mirrors(3, 4, Budgets(2, 3, suspicions=1, hangs=1, failed_votes=2, lost_replies=1, leaves=3, stalls=2))


@pytest.fixture(scope="module")
def library():
    with Library("tcp") as opened:
        yield opened


def journals_of(library, machines, steps):
    files = []

    def recorder():
        files.append(RecordedLines(f"launcher{len(files)}", "supervisor", -1, 0, []))
        return partial(record_to, files[-1])

    assert replayed(JobLockstep(machines, library._opened(), recorder), steps) == ""
    return files


def test_the_launchers_follow_each_story_and_their_journals_are_admitted(library):
    for name in STORIES:
        assert check_journals(journals_of(library, 3, story(name)._run.trace.steps)).flaws == [], name


def test_one_machine_is_a_ring_of_one_and_a_saved_trace_replays_too(library, tmp_path):
    job = JobScenario(1).savepoint().checkpoint().savepoint().lose(0).replace(0).recover().finish()
    assert library.replay(job.save(tmp_path / "job.itf.json")) == len(job.states) - 1
    with Library("memory") as other, pytest.raises(ValueError, match="take 'tcp'"):
        other.replay(job)


def test_they_follow_the_runs_of_hypothesis_which_reach_each_kind_of_fault(library, tmp_path):
    profile, new_run = (
        settings(hypothesis_machine.CI, max_examples=2),
        partial(LockstepRun, MANY_FAULTS, library._opened()),
    )
    reach = hypothesis_machine.check(MANY_FAULTS, profile, tmp_path, seed=1, new_run=new_run)
    assert all(reach.taken[each] for each in ("crash", "leave", "fail_rank", "deadline", "upload", "fetch"))
    assert reach.situations["a hand-over during a mirror"] and reach.situations["an end during a mirror"]


@pytest.mark.long
def test_hypothesis_reaches_each_situation_but_two_that_need_the_search(tmp_path):
    reach = hypothesis_machine.check(MANY_FAULTS, hypothesis_machine.own_profile(60), tmp_path, seed=1)
    missed = {each.name for each in MANY_FAULTS.situations if not reach.situations[each.name]}
    assert missed <= {"a yes for a torn mirror", "lost parts are in the folder"}


@pytest.mark.long
def test_they_keep_or_delete_the_copy_of_a_dismissed_machine_as_the_model_does(library):
    fates = set()
    for chance in map(random.Random, range(150)):
        run = Run(Mirrors(chance.randint(2, 3), 3, Budgets(crashes=1, suspicions=1)))
        while not run.state.shared.ended and run.state.shared.budgets.crashes:
            weights = {"crash": 0, "suspect": 0.1 * bool(run.state.shared.ghost.commits), "dismiss": 0.2}
            options = run.options()
            run.take(*chance.choices(options, [weights.get(each.action.name, 1) for each in options]))
        fates |= {each.result for each in run.trace.actions if each.name == "dismiss"}
        assert replayed(JobLockstep(run.system.ranks, library._opened()), run.trace.steps) == ""
    assert fates == {"keeps", "deletes"}


@pytest.mark.long
@pytest.mark.parametrize("faults", [Budgets(crashes=1), Budgets(hangs=1), Budgets(leaves=1), Budgets(stalls=1)])
def test_they_take_every_transition_of_two_machines(library, faults):
    for run in covering_runs(Mirrors(2, 1, faults)):
        assert check_journals(journals_of(library, 2, run)).flaws == []


@pytest.mark.parametrize(
    ("function", "old", "new"),
    [
        (machine.free_slot, "each != ledger.committed.slot", "True"),
        (commits.mirror_of, "current is None", "True"),
        (ending._write, "state.config.checkpoints", "False"),
    ],
)
def test_the_replay_catches_a_planted_bug(library, tmp_path, function, old, new):
    with Mutant(function, old, new, None).applied(), pytest.raises(CounterexampleError, match="the library differs"):
        library.replay(story("a stop in a mirror"), output=tmp_path)


def loss_after_a_failed_last_write(victim):
    """Three machines finish before savepoint 2 is mirrored. One fails to write its part, votes, and is lost."""
    run = Run(Mirrors(3, 2, Budgets(crashes=1, stalls=1)))

    def priority(option):
        job, action = run.state.shared, option.action
        fault = "crash" if all(job.votes) else "stall"
        if job.plan and job.plan.action == FINISH and (action.rank, action.name) == (victim, fault):
            return 3
        is_unnoticed = action.name == "decide" and action.result[0] == job.members
        return (not option.fault) + (is_unnoticed or action.name in ("learn", "write", "finish", "vote_no"))

    while not run.state.shared.ended:
        run.take(max(run.options(), key=priority))
        assert run.failure is None
    return list(run.trace.steps)


@pytest.mark.parametrize(("victim", "checkpoint", "rescued"), [(2, None, 1), (1, None, 1), (0, 1, None)])
def test_a_loss_after_a_failed_last_write_leaves_the_last_commit_in_a_folder(library, victim, checkpoint, rescued):
    steps = loss_after_a_failed_last_write(victim)
    job = steps[-1][-1].shared
    assert (job.checkpoint and job.checkpoint.saved.tick, job.rescued and job.rescued.tick) == (checkpoint, rescued)
    assert replayed(JobLockstep(3, library._opened()), steps) == ""


def test_a_last_write_that_fails_is_rescued_and_then_taken_by_the_folder(library):
    run = Run(Mirrors(2, 1, Budgets(stalls=1)))

    def priority(option):
        plan, name = run.state.shared.plan, option.action.name
        if plan and plan.action == FINISH and name == "drop_upload":
            return 3
        return (not option.fault) + (name in ("learn", "write", "finish", "vote_no"))

    while not run.state.shared.ended:
        run.take(max(run.options(), key=priority))
    before, job = (each.shared for each in run.states[-2:])
    assert (job.checkpoint, job.success) == (None, None)
    assert job.rescued == rescue.with_retries(job, before.plan).checkpoint.saved
    assert check_journals(journals_of(library, 2, run.trace.steps)).flaws == []


def test_the_replay_catches_survivors_that_do_not_write_their_last_commit(library):
    with Mutant(ending.held, "committed[-1:]", "()", None).applied():
        difference = replayed(JobLockstep(3, library._opened()), loss_after_a_failed_last_write(2))
    assert "the newest state in a folder" in difference


def test_a_commit_that_is_lost_with_all_machines_is_not_archived_by_their_replacement():
    run = Run(Mirrors(1, 1, Budgets(crashes=2, restarts=1)))
    start = "plan read_plan vote_ready decide learn write"
    for name in f"{start} vote_yes decide crash decide {start}".split():
        run.take(next(each for each in run.options() if each.action.name == name))
    assert "archive" not in {each.action.name for each in run.options()}


def test_a_start_from_the_last_boundary_can_hang_in_its_set_up_only_until_its_ranks_have_exited():
    run = Run(Mirrors(2, 1, Budgets(hangs=1, stalls=1)))

    def can_hang_after(names):
        for name in names.split():
            run.take(next(each for each in run.options() if each.action.name == name))
        return any(each.action.result == SET_UP for each in run.options())

    start, decision = "plan " + "read_plan vote_ready " * 2, "decide learn learn"
    savepoint = "write write " + "begin_pull end_pull vote_yes " * 2
    assert can_hang_after(f"{start} {decision} {savepoint} {decision} fail_rank vote_no {decision} {start} {decision}")
    assert not can_hang_after("finish")


@pytest.fixture(scope="module")
def recorded(library):
    job = JobScenario(3).savepoint().savepoint().lose(1).replace(1).recover().savepoint().finish()
    return journals_of(library, 3, job._run.trace.steps)


@pytest.mark.parametrize(
    ("what", "change", "complaint"),
    [
        ("grant", {"slot": 0}, "P3"),
        ("pull", {"slot": 0}, "M6"),
        ("copied", {"whole": False}, "P1"),
        ("pulled", None, "M[24]"),
        ("decision", {"committed": False}, "M1"),
        ("resume", {"saved": None}, "P1"),
        ("resume", {"rank": 5}, "P1"),
        ("wrote", {"complete": False}, "M9"),
        ("holds", {"copies": []}, "M[45]"),
        ("grant", {"slot": "0"}, "not understood"),
        ("launcher", {"format": 2}, "upgrade it"),
    ],
)
def test_a_journal_with_a_wrong_step_is_rejected(recorded, what, change, complaint):
    files = copy.deepcopy(recorded)
    for file in files:
        kept = [(number, line) for number, line in file.lines if change or line["what"] != what]
        file.lines[:] = [(number, line | change if line["what"] == what else line) for number, line in kept]
    assert re.search(complaint, check_journals(files).flaws[0].what)


@pytest.mark.parametrize("what", ["whole", "commit", "resume"])
def test_so_is_one_that_gives_a_savepoint_another_step(recorded, what):
    files = copy.deepcopy(recorded)
    next(line for _, line in files[0].lines if line["what"] == what and line["saved"])["saved"][2] = 7
    assert "step 7 " in check_journals(files).flaws[0].what


def test_without_the_journal_of_one_machine_nothing_is_claimed(recorded):
    assert check_journals(recorded).flaws == []
    assert {each.open_end for each in check_journals(recorded[1:]).flaws} == {True}


@pytest.mark.long
def test_a_second_try_of_the_last_write_completes_a_checkpoint_whose_other_part_only_the_folder_has(library):
    # Each step is action:machine/variant.
    steps = """
        plan:0 read_plan:0 vote_ready:0 read_plan:1 read_plan:2 vote_ready:2 vote_ready:1 decide learn:2 write:2
        learn:0 write:0 begin_pull:0 end_pull:0 vote_yes:0 learn:1 write:1 begin_pull:1 end_pull:1 vote_yes:1
        begin_pull:2 end_pull:2 vote_yes:2 decide leave:0 crash:1 suspect:0 learn:2 vote_no:2 decide/1 learn:2
        plan:0/1 read_plan:0 read_plan:2 upload:2 crash:2 vote_ready:0 decide/3 learn:0 plan:0 read_plan:0
        vote_ready:0 read_plan:1 fetch:1 fetch:1 vote_ready:1 read_plan:2 fetch:2 fetch:2 vote_ready:2 decide learn:1
        learn:2 learn:0 vote_no:2 vote_no:1 decide learn:2 learn:1 plan:1 read_plan:1 read_plan:2 stall:1 deadline:1
        vote_ready:1 upload:2 vote_ready:2 decide
    """
    run = Run(Mirrors(3, 1, Budgets(crashes=2, restarts=2, suspicions=1, leaves=1, stalls=1)))
    for name, who, variant in re.findall(r"(\w+):?(\d?)/?(\d?)", steps):
        run.take([each for each in run.options() if each.action[:2] == (int(who or -1), name)][int(variant or 0)])
    before, job = (each.shared for each in run.states[-2:])
    assert job.checkpoint is None and rescue.with_retries(job, before.plan).checkpoint.saved.tick == 1
    assert replayed(JobLockstep(3, library._opened()), run.trace.steps) == ""


def up_to_a_completing_plan(budgets):
    """Machines 0 and 1 have uploaded their parts and are lost. Machine 2 still uploads, and a new machine 0 plans."""
    run = Run(Mirrors(3, 1, budgets))

    def priority(option):
        job, action = run.state.shared, option.action
        if action.name == "finish" or (action.name, action.rank) == ("upload", 2):
            return 0.5
        is_victim = action.name == "crash" and action.rank != 2 and job.machines[action.rank].copies != ()
        is_due = is_victim and any(len(each.parts) == 2 for each in job.stored)
        is_due |= action.name == "decide" and job.present == (2,) and action.result[1] == (0,)
        return (not option.fault) + 2 * (is_due or action.name == "archive" or action.result == COMPLETING)

    while not (run.state.shared.plan and run.state.shared.plan.completes):
        run.take(max(run.options(), key=priority))
    return run


def test_the_survivor_completes_a_checkpoint_that_has_the_lost_parts(library):
    run = up_to_a_completing_plan(Budgets(crashes=2, restarts=1))
    while run.state.shared.plan is None or run.state.shared.plan.action != START:
        run.take(next(each for each in run.options() if not each.fault))
    assert run.state.shared.plan.saved.tick == 1
    assert check_journals(journals_of(library, 3, run.trace.steps)).flaws == []


@pytest.mark.long
def test_they_follow_the_model_through_any_fault_while_a_checkpoint_is_completed(library):
    faults = set()
    for chance in map(random.Random, range(60)):
        run = up_to_a_completing_plan(Budgets(3, 2, suspicions=1, failed_votes=1, leaves=1, stalls=1))
        while not run.state.shared.ended and (options := run.options()):
            (option,) = chance.choices(options, [0.1 if each.fault else 1 for each in options])
            if option.fault and (plan := run.state.shared.plan) and plan.completes:
                faults.add(option.action.name)
            run.take(option)
        assert run.failure is None and check_journals(journals_of(library, 3, run.trace.steps)).flaws == []
    assert faults >= {"crash", "suspect", "leave", "stall", "drop_upload", "fail_fetch"}
