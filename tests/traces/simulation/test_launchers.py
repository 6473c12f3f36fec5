"""Whole launchers in the simulation: a job keeps to itself, never forks, and trains again after its faults."""

import re
import subprocess
import sys
from datetime import timedelta
from unittest.mock import patch

import pytest

from coxless.launcher import node as launcher_node
from coxless.launcher.failover import election, terms
from coxless.launcher.failover.slowness import Slowness
from coxless.launcher.node import Node
from coxless.savepoints.launcher.drivers import job
from coxless.savepoints.launcher.drivers.cluster.mandate import Mandate
from coxless.savepoints.launcher.lifecycle import evidence
from coxless_traces.savepoints.simulation import site
from coxless_traces.simulation.faults import Fault
from coxless_traces.simulation.sweep import Task
from coxless_traces.simulation.world import Setup
from tests.traces.simulation import scenarios
from tests.traces.simulation.apart import apart
from tests.traces.simulation.mutants import Mutant

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="savepoints need Linux")]
long = pytest.mark.long


def log_of(task, run=Task.run):
    outcome = apart(run, task)
    assert (outcome.wrong, sum(outcome.faults.values())) == ([], len(task.faults))
    assert "training after the faults" in outcome.reached and "replacement clause" not in outcome.reached
    return "\n".join(outcome.log)


def test_a_launcher_that_finds_another_job_at_its_endpoint_stays_out_and_keeps_its_state():
    log = log_of(scenarios.NEXT_JOB)
    assert "job0 on h1.1: another job has its store at h0:29400" in log
    assert not re.search("job1 .* restarted", log)


@pytest.mark.long_after_first
@pytest.mark.parametrize("name", ["SICK_HOST", "TRAINED_ALONE", "STAYS_SICK"])
def test_a_machine_that_a_sick_host_has_left_out_goes_on_with_its_replacement(name):
    assert "h1.1: the job goes on without a quorum" in log_of(getattr(scenarios, name))


@pytest.mark.long_after_first
@pytest.mark.parametrize("seed", [293, 9])
def test_a_host_that_is_stopped_before_it_knows_of_its_replacement_does_not_end_their_folder(seed):
    assert "has ended without it" not in log_of(
        Task(seed, Setup(2, loop="launchers"), 15.0, scenarios.STAYS_SICK.faults)
    )


def test_it_does_not_while_the_lease_shows_that_the_host_trains():
    log = log_of(scenarios.TRAINS_BEHIND_A_CUT)
    assert "gone on without this machine" in log and "without a quorum" not in log


def test_the_limits_back_off_for_a_store_that_is_slow():
    log = log_of(scenarios.SLOW_DNS)
    assert log.count("h1.1: the job's store has moved") <= 4 and "2 times before a crew formed" in log


def without_backoff(task):
    with (
        patch.multiple(Slowness, for_host=0.0, for_calls=0.0),
        patch.dict(job._TIMING, timeout=timedelta(seconds=35)),
        patch.object(site, "BOUND", 50.0),
    ):
        return task.run()


def test_a_store_that_keeps_moving_does_not_put_the_advance_timeout_off():
    log = apart(without_backoff, scenarios.SLOW_DNS).log
    ended = next(line for line in log if "the job ends" in line)
    assert sum("h1.1: the job's store has moved" in line for line in log) > 1
    assert 12 + 35 <= float(ended.split()[0]) < 12 + 35 + 15 and "times before a crew formed" in ended


def test_the_first_host_returns_as_the_spare():
    assert "h0.4: this launcher is a spare" in log_of(scenarios.HOST_RETURNS)


def test_a_new_node_0_waits_for_its_name():
    assert "h0.2: node 0 runs the store, but h0 is not an address" in log_of(scenarios.STALE_NAME)


@pytest.mark.long
def test_a_second_job_on_the_folder_is_refused_before_its_first_step():
    log = log_of(scenarios.SECOND_JOB)
    assert re.search("job1 .* is using", log) and not re.search("job1 .*: rank . started", log)


def test_a_drained_host_of_two_hands_the_store_over():
    log = log_of(scenarios.DRAINED_HOST)
    assert "store has moved" in log and "quorum" not in log


def test_of_two_halves_without_a_folder_one_goes_on_and_the_other_votes_again_when_it_returns():
    log = log_of(scenarios.HALVES)
    assert "h1.1: the job has no quorum" in log and re.search("h0.0: 1 machines? starts? 1 of 2", log)


@long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", ["NAME_GIVEN_AWAY", "FROZEN_HOST", "LARGE"])
def test_the_store_moves_away_from_a_host_that_the_others_cannot_reach(name):
    assert "store has moved" in log_of(getattr(scenarios, name))


@long
def test_without_a_machine_and_its_mirror_the_checkpoint_is_resumed():
    assert "resuming the checkpoint" in log_of(scenarios.LOST_MIRROR)


@long
def test_a_part_with_stale_listings_waits_and_names_the_folder():
    assert re.search("h1.1: the job has no quorum.*The checkpoint folder would decide", log_of(scenarios.STALE_FOLDER))


@long
def test_a_store_that_dies_before_its_launcher_has_a_node_rank_is_restarted():
    log = log_of(scenarios.EARLY_STORE_LOSS)
    assert log.index("the store restarted") < log.index("this is node 0")


@long
def test_a_requeued_job_finds_its_left_out_founder_through_the_folder():
    assert "h0.0: the job goes on without a quorum" in log_of(scenarios.LEFT_OUT_FOUNDER)


@long
def test_a_replacement_that_is_claiming_its_ranks_waits_for_the_restart_of_the_store():
    assert "exit code 2" not in log_of(scenarios.STORE_LOSS_AT_A_CLAIM)


def with_a_slow_end_of_the_host(task):
    wait = Node.wait_for_the_others

    def after_a_long_write(node, code):
        launcher_node.time.sleep(12 if node._is_host and code == 1 else 0)
        wait(node, code)

    with patch.object(Node, "wait_for_the_others", after_a_long_write):
        return task.run()


@long
def test_launchers_that_restart_into_the_store_of_a_failed_job_do_not_hold_its_host_and_found_the_next():
    log = log_of(scenarios.FAILING_JOB, with_a_slow_end_of_the_host)
    assert re.search("h0.0: the job ends.*this is node 1.*h0.0: exit code 1.*4 machines start", log, re.DOTALL)
    assert "the store stays" not in log


@long
def test_a_seed_gives_the_same_run_twice():
    task = Task(7, Setup(3, loop="launchers"), 30.0)
    one, other = apart(task.run), apart(task.run)
    assert (one.turns, one.hours, one.faults) == (other.turns, other.hours, other.faults)


BUGS = {
    "two parts commit": (terms.is_majority, "(term.tiebreaker in side)", "1", scenarios.HALVES),
    "does not train again": (election._take_over, "not may_force(survey)", "True", scenarios.SICK_HOST),
    "last copy is deleted": (evidence.needs_state, "ending = state.end.ending", "return False", scenarios.NEXT_JOB),
    "the term has not admitted": (
        Mandate.is_granted,
        "self._is_admitted(voter.term)",
        "True",
        scenarios.DRAINED_HOST,
    ),
}


def with_bug(name):
    *change, task = BUGS[name]
    with Mutant(*change, lambda _: task).applied():
        return task.run().wrong


@long
@pytest.mark.parametrize("name", BUGS)
def test_the_observer_notices_a_broken_promise(name):
    assert name in " ".join(apart(with_bug, name))


@long
def test_the_command_runs_until_the_last_fault_and_lets_too_few_machines_wait(tmp_path):
    (tmp_path / "faults.json").write_text('[{"at": 50, "kind": "lose host", "rank": 0, "lasts": 100000}]')
    words = f"-m coxless simulate --loop launchers --seeds 1 --ranks 2 --faults {tmp_path}/faults.json"
    output = subprocess.check_output([sys.executable, *words.split()], text=True, cwd=tmp_path)
    assert "seed 1: checkpoints\n" in output and "1 faults" in output and "too few machines 1" in output


@long
@pytest.mark.parametrize(
    ("seed", "faults"),
    [
        (86123, [Fault(15.366, "lose store", 0, 18.672), Fault(22.508, "requeue", 1, 2.289)]),
        (
            86446,
            [
                Fault(15.126, "requeue", 0, 12.207, 2),
                Fault(28.719, "notice", 0, 14.503),
                Fault(32.394, "next job", 1, 16),
            ],
        ),
    ],
    ids=["as its ranks start", "while an older machine has the endpoint's name"],
)
def test_the_next_job_at_an_endpoint_is_left_alone_and_trains(seed, faults):
    outcome = apart(Task(seed, Setup(2, loop="launchers"), 45.0, tuple(faults)).run)
    assert (outcome.wrong, sum(outcome.faults.values())) == ([], len(faults))
    assert "training after the faults" in outcome.reached


def turns_around_a_run_of_launchers(task):
    before = task.run().turns
    Task(1, Setup(2, loop="launchers"), 5.0).run()
    return before, task.run().turns


@long
def test_a_run_of_launchers_does_not_change_a_later_run_in_the_same_process():
    before, after = apart(turns_around_a_run_of_launchers, Task(374739, Setup(3, loop="job"), 120.0))
    assert before == after


def test_a_checkpoint_that_a_drained_machine_has_begun_is_completed_by_the_survivor():
    log = log_of(scenarios.DRAIN_DURING_A_LOSS)
    last = re.findall(r"savepoint at step (\d+)", log[: log.index("kill supervisor")])[-1]
    assert re.search(f"checkpoint of step {last} has the lost parts.*3 of 3 ranks from step {last}\n", log, re.DOTALL)


def test_a_requeued_job_joins_a_survivor_although_calls_to_the_dead_machines_delay_its_search():
    log = log_of(scenarios.SLOW_SEARCH)
    assert "h0.0: the job goes on without a quorum" in log and "is using" not in log


@long
def test_a_new_launcher_waits_for_a_name_server_that_fails_after_it_has_got_its_node_rank():
    log = log_of(scenarios.NAME_LOST_AT_A_START)
    assert "has lost the store before its ranks started" in log and "exit code 2" not in log
