"""Who is blamed for a fault, what restarts, and that each wait for a process ends."""

import signal

import pytest

from coxless.savepoints.faults import of_the_watchdog
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.records import Outcome
from tests.impl.savepoints.launcher.lifecycle.world import BUG, CLOSED, STALLS, TIMED_OUT, Job

WATCHDOG = of_the_watchdog("[Rank 0] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7)")


def restarted(job, within=1000):
    count = len(job[0].effects(do.StartRanks))
    return job.until(lambda: job[0].effects(do.StartRanks)[count:] or job[0].result, within)


def raise_at(job, step, where):
    """In each start. where: takes a host and the number of a rank in the job."""

    def strike():
        for host in job.members:
            for number, rank in enumerate(host.ranks, host.state.ring.part.first):
                rank.raised = BUG if rank.status.tick == step and where(host, number) else rank.raised

    job.strike = strike
    return job


@pytest.mark.parametrize("machines", [1, 2])
def test_all_ranks_restart_from_the_last_commit_after_the_backoff_and_only_the_culprit_pays(machines):
    job = Job(machines, ranks=2, every=3, backoff=4.0).to_step(5)
    job[0].ranks[0].raised, killed = CLOSED, job.now
    job[-1].ranks[1].kill()
    assert restarted(job)[0].starts[1] == (3, 2 * machines) and job.now - killed == pytest.approx(4.25, abs=0.3)
    assert [count for each in job for count in each.restarts] == [0] * (2 * machines - 1) + [1]


def test_a_rank_without_restarts_ends_the_job_with_its_state_rescued():
    job = Job(ranks=2, every=3, restarts=1).to_step(4)
    for rank in (0, 1, 0):
        job.run(2)[0].ranks[rank].kill()
        restarted(job)
    assert [each.rank for each in job[0].causes] == [0, 1, 0] and job.rescued == job[0].commits[-1:]
    assert "rank 0 was ended by SIGKILL, and has no restart left" in job[0].result.reason


def test_a_drill_uses_up_no_restart():
    job = Job(restarts=0).to_step(2)
    job[0].polled = {"drilled": True}
    job[0].ranks[0].kill()
    assert (restarted(job)[0].result, job[0].restarts, job[0].causes[0].reason) == (None, [0], "was killed by --drill")


@pytest.mark.parametrize(("machines", "ranks", "starts"), [(1, {0}, 2), (3, {0, 1, 2}, 2), (3, {1}, 3)])
def test_a_bug_ends_the_job_with_one_traceback_and_the_step_before_it_and_blames_no_machine(machines, ranks, starts):
    job = raise_at(Job(machines, every=3, least=1), 5, lambda _, rank: rank in ranks).to_the_end()
    assert (len(job[0].starts), job.rescued) == (starts, [5])
    assert all("bad batch" in each.result.reason and not each.state.end.vacates for each in job)
    assert [shown for each in job if (shown := each.effects(do.EndRanks)[0].traceback)] == [(min(ranks), BUG.traceback)]


def test_a_machine_on_which_any_rank_fails_is_left_out():
    job = raise_at(Job(2, every=3, least=1, steps=8), 5, lambda host, _: host.me.host == "h1")
    job[1].copy_failure = "no savepoint passes the error"
    assert job.to_the_end()[0].result.outcome is Outcome.FINISHED and "is left out" in job[1].result.reason


def test_the_others_get_time_to_come_to_an_error_that_is_repeated():
    job = raise_at(Job(2, every=100), 2, lambda _, rank: rank == 0)
    restarted(job.to_step(2)).until(lambda: job[0].ranks[0].raised).run(5)[1].ranks[0].raised = BUG
    assert len(job.to_the_end()[0].starts) == 2


def test_the_traceback_of_a_rank_that_has_told_nothing_is_awaited():
    job = Job(every=100, tick=0.125).to_step(1)
    job[0].ranks[0].process = on.Process(1)
    job.run(0.125)[0].ranks[0].become(printed=BUG)
    assert "bad batch" in restarted(job)[0].causes[0].reason


@pytest.mark.parametrize(("finished", "starts"), [(True, 1), (False, 2)])
def test_an_abort_after_the_scripts_last_line_is_no_reason_to_train_again(finished, starts):
    job = Job().to_step(2)
    job[0].ranks[0].process = on.Process(-signal.SIGABRT, finished=finished)
    assert len(restarted(job)[0].starts) == starts


def test_a_script_that_ends_in_the_set_up_of_a_restart_has_failed_and_gets_the_remedy():
    job = Job().to_step(2)
    job[0].ranks[0].kill()
    restarted(job)[0].ranks[0].process = on.Process(0)
    assert "without going on with the training. That is in the set-up" in restarted(job)[0].causes[1].reason


def test_a_lost_connection_in_the_set_up_of_a_restart_gets_no_remedy_for_the_script():
    job = Job().to_step(2)
    job[0].ranks[0].kill()
    restarted(job)[0].ranks[0].raised = CLOSED
    assert restarted(job)[0].causes[1].reason.endswith(CLOSED.message)


def test_sigterm_to_a_rank_takes_a_savepoint_and_restarts_all():
    job = Job(2, every=100).to_step(3)
    job[1].ranks[0].show(signalled=1)
    assert restarted(job, within=3)[0].starts[1] == (4, 2) and job[0].causes[0].reason == "got SIGTERM"


def test_a_savepoint_that_all_have_written_survives_a_crash_during_its_mirror():
    job = Job(2, every=3, mirror=30.0).to_step(5)
    job[1].ranks[0].kill()
    assert restarted(job)[0].starts[1] == (3, 2) and [each.rank for each in job[0].causes] == [1]


def test_a_mirror_that_is_about_to_end_is_not_begun_again():
    job = Job(2, every=20, mirror=10.0, tick=1.0).to_step(45)
    job[1].ranks[0].kill()
    assert restarted(job, within=7)[0].starts[1] == (40, 2)


def test_a_savepoint_whose_mirror_keeps_failing_after_the_crash_is_dropped():
    job = Job(2, every=3).to_step(4)
    job.mirror = 30.0
    job.to_step(7)[1].ranks[0].kill()
    job.run(5).pulls_fail = True
    assert restarted(job)[0].starts[1] == (3, 2)


def test_a_fatal_error_and_a_refusal_end_the_job():
    first, second = Job().to_step(2), Job().to_step(2)
    first[0].dispatch(on.Fatal("not exact"))
    second[0].polled = {"refusal": "another size"}
    assert [each.to_the_end(5)[0].result.reason for each in (first, second)] == ["not exact", "another size"]


# --- Hangs


@pytest.mark.parametrize(
    ("given", "polled", "stopped", "reason"),
    [
        ({"stall_timeout": 4.0}, {}, False, "has made no step for 4 s"),
        ({}, {"timeout": 4.0}, True, "has been stopped for 4 s"),
    ],
)
def test_a_rank_that_stands_still_shows_its_stacks_and_is_restarted(given, polled, stopped, reason):
    job = Job(**given).to_step(6)
    job[0].polled, job[0].ranks[0].hangs = polled, True
    job[0].ranks[0].become(stopped=stopped)
    assert restarted(job, within=6)[0].effects(do.DumpStacks) == [do.DumpStacks(0, f"it {reason}")]
    assert job[0].times(do.DumpStacks) < job[0].times(do.Kill)


def stalled(job, waiting, within):
    """Stall all ranks, of which these are in a collective. Returns the ranks that each machine takes for hung."""

    def is_restarted():
        for rank in waiting:
            rank.become(waited=rank.process.waited + 1)
        return job[0].effects(do.StartRanks)[1:]

    job[0].ranks[0].hangs = True
    return [[each.rank for each in host.effects(do.DumpStacks)] for host in job.until(is_restarted, within).members]


def test_the_stall_timeout_blames_the_rank_that_the_others_wait_for():
    job = Job(2, ranks=2, stall_timeout=4.0).to_step(6)
    assert stalled(job, [*job[0].ranks, job[1].ranks[0]], within=8) == [[], [1]]


def test_the_stall_timeout_blames_a_named_rank_that_hangs_within_backward():
    job = Job(2, ranks=2, stall_timeout=4.0).to_step(6)
    for host in job:
        host.polled["stalled"] = (3,)
    assert stalled(job, [*job[0].ranks, *job[1].ranks], within=8) == [[], [1]]


def test_the_stall_timeout_ends_the_wait_for_a_named_rank_that_never_times_out():
    job = Job(ranks=2, stall_timeout=4.0).to_step(6)
    job[0].polled["stalled"] = (2,)
    assert 0 in stalled(job, job[0].ranks, within=10)[0]


def test_the_stall_timeout_also_ends_a_deadlock():
    job = Job(ranks=2, stall_timeout=4.0).to_step(6)
    assert 0 in stalled(job, job[0].ranks, within=11)[0]


def test_a_rank_that_waits_for_its_launcher_does_not_hang():
    assert Job(2, steps=4, mirror=20.0, stall_timeout=4.0).to_the_end()[0].causes == []


@pytest.mark.parametrize(("error", "spread"), [(TIMED_OUT, 3.0), (WATCHDOG, 1.0), (WATCHDOG, 45.0)])
@pytest.mark.parametrize(("machines", "ranks"), [(1, 4), (2, 2)])
def test_the_rank_that_hangs_is_blamed_however_the_timeouts_of_the_others_spread(machines, ranks, error, spread):
    job = Job(machines, ranks=ranks, every=100, tick=0.5).to_step(2)
    late, early, other, hung = (rank for host in job for rank in host.ranks)
    hung.hangs = True
    for rank in (early, other):
        rank.become(printed=error)
    job.run(spread)
    late.become(printed=error)
    assert [each.rank for each in restarted(job, within=11)[0].causes] == [3]


@pytest.mark.parametrize(("named", "blamed"), [((3,), 3), ((0,), 0), ((), 0)])
@pytest.mark.parametrize(("machines", "ranks"), [(1, 4), (2, 2)])
def test_an_abort_without_words_is_charged_to_the_rank_that_the_samplers_have_named(machines, ranks, named, blamed):
    job = Job(machines, ranks=ranks, every=100, tick=0.5).to_step(2)
    job[-1].ranks[-1].hangs = True
    for host in job:
        host.polled["stalled"] = named
    for rank in job[0].ranks[:2]:
        rank.become(code=-signal.SIGABRT, pids=())
    assert [each.rank for each in restarted(job, within=70)[0].causes] == [blamed]


def test_no_machine_is_suspected_if_all_ranks_have_only_waited():
    job = Job(2, every=100, least=1)
    for _ in range(2):
        job.until(lambda: job[0].ranks[0].status.tick == 2)[0].ranks[0].become(printed=WATCHDOG)
        job.run(3)[1].ranks[0].become(printed=WATCHDOG._replace(kind="another"))
        restarted(job)
    assert "for the second time" in job.to_the_end()[0].result.reason and not job[1].effects(do.DumpStacks)


def test_a_closed_connection_waits_for_the_cause_on_another_machine():
    job = Job(2, every=100).to_step(2)
    job[0].ranks[0].raised = CLOSED
    job.run(2)[1].ranks[0].raised = BUG
    assert [each.rank for each in restarted(job)[0].causes] == [1]


@pytest.mark.parametrize(("first", "limit"), [(2.0, 60), (30.0, 150)])
def test_a_restart_whose_set_up_hangs_fails_after_five_times_the_first_and_then_after_ten(first, limit):
    job = Job(set_up=first, tick=2.0).to_step(2)
    job[0].set_up = STALLS
    job[0].ranks[0].kill()
    reasons = [each.reason for each in job.to_the_end()[0].causes[1:]]
    assert reasons == [f"has not ended its set-up within {each} s" for each in (limit, 2 * limit)]
    assert job[0].result.reason.endswith("raise --setup-timeout") and job.rescued


@pytest.mark.parametrize(("given", "faults"), [({}, 0), ({"setup_timeout": 150.0}, 1)])
def test_the_first_set_up_has_no_limit_but_that_of_the_flag(given, faults):
    assert len(Job(set_up=200.0, tick=5.0, **given).run(220)[0].causes) == faults


def test_each_rank_that_is_still_in_its_set_up_shows_its_stacks():
    job = Job(2, ranks=2, set_up=STALLS, setup_timeout=5.0).run(8)
    assert [[dump.rank for dump in each.effects(do.DumpStacks)] for each in job] == [[0, 1], [0, 1]]


def test_a_set_up_that_hangs_on_all_machines_blames_none():
    job = Job(2, least=1, tick=2.0).to_step(2)
    job[0].set_up = job[1].set_up = STALLS
    job[0].ranks[0].kill()
    for _ in range(2):  # so the deadline of machine 1 comes later
        job[1].polled = {"standby_pending": True}
        restarted(job).run(10)[1].polled = {}
        job.run(4)
    assert [len(each.starts) for each in job.to_the_end()] == [3, 3] and job[1].times(do.StartRanks) > job[0].times(
        do.StartRanks
    )


def test_a_new_machine_has_more_time_for_its_first_set_up():
    job = Job(2, tick=5.0).to_step(3)
    job[1].alive, job.add(1).set_up = False, 300.0
    assert job.to_step(4)[0].causes == [] and len(job[0].starts) == 2


@pytest.mark.parametrize(("resume", "faults"), [(200.0, []), (STALLS, ["resume"])])
def test_a_resume_may_take_as_long_as_the_training_before_it(resume, faults):
    job = Job(tick=5.0).run(200)
    job[0].resume = resume
    job[0].ranks[0].kill()
    assert [each.reason.split()[4] for each in job.run(300)[0].causes[1:]] == faults
    assert job[0].warnings.count("has not resumed after 60 s") == 1


# --- Processes that do not end


@pytest.mark.parametrize(
    "process", [on.Process(pids=(77,), exiting=True), on.Process(-9, pids=(77,))], ids=["rank", "worker"]
)
def test_a_process_that_survives_sigkill_is_named_and_its_machine_hands_over(process):
    job = Job(2, every=3, least=1, tick=1.0).to_step(4)
    job[1].ranks[0].process, job[1].ranks[0].unkillable, job[0].ranks[0].raised = process, True, CLOSED
    assert "rank 1 (pid 77) has not ended after SIGKILL" in job.run(20)[1].warnings
    assert restarted(job, within=50)[0].starts[1] == (3, 1) and job[0].restarts == [0]
    assert "is left out: rank 1 (pid 77) has survived SIGKILL for 60 s" in job[1].result.reason
    assert job[1].effects(do.EndRanks)


def test_on_the_only_machine_it_ends_the_job_with_the_state_saved_although_nobody_waits_for_it():
    job = Job(every=3, tick=1.0).to_step(4)
    job[0].ranks[0].hangs = job[0].ranks[0].unkillable = True
    job[0].ranks[0].become(exiting=True)
    assert job.to_the_end(within=65).rescued == [3] and job[0].result.reason.startswith("rank 0 (pid 100) has survived")


def test_a_restart_waits_until_the_workers_have_freed_the_device():
    job = Job().to_step(2)
    job[0].ranks[0].process = on.Process(-9, pids=(77,))
    assert len(job.run(5)[0].starts) == 1
    job[0].ranks[0].become(pids=())
    assert restarted(job, within=1)[0].result is None


# --- Machines that come and go


def test_a_spare_gets_the_lost_part_and_a_mirror_while_the_waiting_job_writes_a_checkpoint():
    job = Job(3, every=2, upload=1.0).to_step(5)
    job[1].alive = False
    spare = job.run(3).add(1)
    assert job.checkpoints == [2, 4] and restarted(job, within=1)[0].starts[1] == (4, 3)
    assert sorted(part.first for part in spare.state.parts_of(spare.state.latest)) == [0, 1]
    assert [len(each.parts) for each in job[0].state.copies] == [2]


def test_a_joiner_costs_no_step_and_the_others_wait_while_it_reads_its_shard():
    job = Job(3, every=5, least=2, tick=2.0).to_step(6)
    job[2].alive = False
    job.to_step(11).add(2).reading = 400.0
    job[0].reading = job[1].reading = 0.0
    assert (
        restarted(job)[0].starts[1:] == [(5, 2), (job.furthest, 3)]
        and job.furthest < 15
        and "has joined" in job[0].warnings
    )
    assert not job.run(390)[0].ranks[0].status.running
    assert job.run(20)[0].ranks[0].status.running and job[0].causes == []


def test_the_ranks_do_not_wait_for_one_that_reads_nothing():
    job = Job(2, tick=1.0)
    job[0].reading, job[1].set_up = 0.0, STALLS
    assert [job.run(seconds)[0].ranks[0].status.running for seconds in (25, 10)] == [False, True]


def test_a_checkpoint_that_cannot_be_read_in_time_is_an_error_that_names_it():
    job = Job(every=1, upload=0.0, load=STALLS, tick=2.0).to_step(2)
    job[0].alive, again = False, job.add(0)
    assert "the checkpoint of step 2 has seen no progress in 120 s" in job.to_the_end(130)[1].result.reason
    assert not again.starts


def test_a_machine_that_cannot_fetch_ends_the_job_at_the_tenth_attempt():
    job = Job(2, every=1, tick=1.0).to_step(2)
    job[1].alive, job.pulls_fail, spare = False, True, job.add(1)
    assert "has failed 10 times to get ready" in job.to_the_end()[0].result.reason and job.rescued == [2]
    assert spare.times(do.Warn)[-1] - spare.times(do.Warn)[0] > 30


def test_a_start_ends_if_a_link_stays_cut_or_a_machine_answers_no_notice():
    cut, deaf = Job(2).to_step(2), Job(2).to_step(2)
    for failed_after in (*[1.0] * 4, None, *[1.0] * 5):
        cut[0].dispatch(on.LinkProbed(cut[0].state.ring.name, failed_after))
    assert len(cut.run(1)[0].starts) == 1
    cut[0].dispatch(on.LinkProbed(cut[0].state.ring.name, 1.0))
    deaf[1].deaf = True
    assert [len(each[0].starts) for each in (cut.run(1), deaf.run(15))] == [2, 1] and len(deaf.run(10)[0].starts) == 2
