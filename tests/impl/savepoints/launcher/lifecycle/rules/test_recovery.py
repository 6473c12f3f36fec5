"""Reports, plans, and their preparation."""

import itertools
from functools import partial

from coxless.savepoints.launcher.lifecycle import blame, planning, recovery
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Order, Target
from coxless.savepoints.launcher.lifecycle.planning import Fallback
from coxless.savepoints.launcher.lifecycle.state import GroupPhase, Phase
from coxless.savepoints.machine import NEVER
from coxless.savepoints.records import Absence, Action, Copy, Ending, Failure, Outcome, Past, Placed, Report
from tests.impl.savepoints.launcher.states import (
    LIMITS,
    MACHINES,
    NEXT,
    OLD,
    PARTS,
    SAVED,
    after,
    begins_after,
    effects,
    plan_of,
    training,
    with_round,
)


def down(place=3, **config):
    return training(place, **config).with_ring(phase=Phase.REPORTING, since=400.0).with_group(phase=GroupPhase.DOWN)


def reports(*places, **fields):
    copies = {n: (Copy(SAVED, (PARTS[n], PARTS[n - 1])),) for n in places}
    return [Report(MACHINES[n], plan_of().past, copies[n], ran=True)._replace(**fields) for n in places]


def prepared(state, plan):
    return after(recovery.task_ended, after(recovery.next_task, state), None, on.Planned(plan))


def accepted(state, plan):
    return after(recovery.task_ended, prepared(state, plan), do.Vote(ok=True), on.Decided(on.Decision(True), None))


def test_a_report_has_the_times_and_the_flags_that_all_machines_must_share():
    (task,) = effects(recovery.next_task, down(every=5, resume_from="7", keep=2, checkpoints=True))
    assert (task.report.waited, task.report.uptime, task.peers) == (600, 800, MACHINES)
    assert task.report.settings.endswith("--savepoint-every 5, --resume-from 7, --checkpoint-keep 2 and a --checkpoint")


def test_a_machine_that_cannot_get_ready_backs_off_drops_its_round_and_at_last_ends_the_job():
    states = [with_round(down())]
    for _ in range(10):
        states.append(after(recovery.task_ended, states[-1], do.Listen(), on.TaskFailed("cut")))
    assert [each.ring.not_before - 1000 for each in states[1:7]] == [0, 0.5, 2, 4.5, 8, 8]
    assert [each.rounds.facts.reason for each in states[2:4]] == ["", "cut"]
    assert not states[9].fatal and "10 times" in states[10].fatal
    assert begins_after(2, states[3], lambda it: effects(recovery.next_task, it) == [do.Vote(ok=False)])


def test_a_joiner_gives_the_folder_up_at_the_third_error_or_after_a_hang():
    def gives_up(state):
        task = do.CheckFolder("job", joins=True)
        return after(recovery.task_ended, state, task, on.TaskFailed("why")).recovery.folder_trouble

    state = down().with_ring(moved_at=1000.0)
    assert [gives_up(state.with_recovery(failures=n)) for n in range(4)] == ["", "", "why", "why"]
    assert begins_after(30, state, gives_up)


def test_a_missing_part_is_fetched_from_another_source_after_each_failure():
    plan = plan_of(parts=(Placed(PARTS[0], (0, 1, 2), (3,)),), rendezvous_port=9)
    agendas = [prepared(down().with_recovery(failures=n), plan).recovery.agenda for n in range(5)]
    assert agendas == [(do.Probe(MACHINES), do.Pull(SAVED, PARTS[0], MACHINES[n])) for n in (0, 1, 2, 0, 1)]
    assert prepared(down(0), plan).recovery.agenda == (do.Probe(MACHINES), do.Listen())


def test_several_machines_check_the_folder_before_their_first_step():
    def checks(**plan):
        return do.CheckFolder("job") in prepared(down(0, checkpoints=True), plan_of(**plan)).recovery.agenda

    assert checks(saved=None, machines=2) and checks(action=Action.LOAD, checkpoint="name")
    assert not (checks() or checks(saved=None, machines=1) or checks(saved=None, action=Action.WAIT))


def test_faults_and_lost_machines_count_as_failures_and_only_the_culprit_is_blamed():
    state = down(1).with_costs(failures=3).with_recovery(failures=2)
    plans = [plan_of(), plan_of(machines=3), *(plan_of(cause=Failure(f"m{n}", 0, "")) for n in range(3))]
    states = [accepted(state, plan) for plan in plans]
    assert [each.costs.failures for each in states] == [3, 4, 4, 4, 4]
    assert [each.starts.blamed for each in states] == [False, False, False, True, False]
    assert {(each.recovery.failures, each.training.cut_for) for each in states} == {(0, 0)}
    assert accepted(down(1, machines=3), plan_of()).costs.failures == 0


def test_a_savepoint_is_due_at_once_only_in_a_new_layout():
    state = down(1, machines=3).with_costs(pauses=(1.0,))
    assert [accepted(state, plan_of(machines=n)).rounds.next_at > 1000 for n in (2, 3, 4)] == [False, True, False]
    assert accepted(state, plan_of()).rounds.before_error == NEVER


def test_a_job_that_waits_writes_a_checkpoint_and_plans_again_after_the_delay():
    state = accepted(down(checkpoints=True), plan_of(Action.WAIT, delay=7.0))
    assert state.checkpoints.order == Order(Target.CHECKPOINT, SAVED, (PARTS[3],)) and not state.recovery.ran
    assert begins_after(7, state, partial(effects, recovery.next_task))


def test_a_job_waits_for_lost_machines_and_longer_if_it_cannot_do_without_them():
    plan = planning.plan(reports(0, 2, waited=30.0), LIMITS)
    assert plan.delay == 40 and "4 of 8 ranks have a machine: unless more come within 40 s" in plan.note
    assert planning.plan(reports(0, 2, waited=70.0), LIMITS).action is Action.START
    plans = [planning.plan(reports(0, waited=each), LIMITS) for each in (30.0, 669.5, 670.0, 671.0)]
    assert [each.delay for each in plans[:2]] == [60, 0.5] and plans[2].action is plans[3].action is Action.END
    assert "up to 640 s: the job needs at least 4" in plans[0].note
    assert "needs all" in planning.plan(reports(0), LIMITS._replace(least=8)).note


def test_after_a_loss_of_the_store_only_a_majority_or_a_folder_lets_the_job_go_on():
    def action(*places, machines=4, **fields):
        past = Past("job", 5, machines, 8)
        return planning.plan(
            reports(*places, past=past, waited=99.0, absence=Absence.STORE_LOST, **fields), LIMITS, Fallback()
        ).action

    assert action(0, 2) is action(0, 1, 2, machines=6) is action(0, 2, machines=5) is Action.WAIT
    assert action(0, 1, 2, machines=5) is action(0, 2, checkpoints=True) is Action.START


def test_cut_off_machines_are_left_out_only_while_half_of_the_job_remains():
    def plan(*cuts, waited=0.0):
        whole = reports(0, 1, 2, 3, copies=(Copy(SAVED, tuple(PARTS)),), waited=waited)
        return planning.plan(
            [
                each._replace(unreachable=tuple((f"m{b}", "") for a, b in cuts if a == n))
                for n, each in enumerate(whole)
            ],
            LIMITS,
        )

    assert set(dict(plan((0, 1), (2, 3)).departures)) == {"m1", "m3"}
    everywhere = list(itertools.combinations(range(4), 2))
    assert (plan(*everywhere, waited=669.5).delay, plan(*everywhere).departures) == (1, ())
    assert plan(*everywhere, waited=670.0).action is plan(*everywhere, waited=671.0).action is Action.END


def test_the_deadline_of_a_set_up_follows_from_the_earlier_ones():
    def limit(set_up, last, **fields):
        return planning.plan(reports(0, 1, 2, set_up=set_up) + reports(3, set_up=last, **fields), LIMITS).set_up

    assert [limit(0, 0), limit(1, 2), limit(30, 2), limit(30, 0), limit(30, 2, overrun=150)] == [0, 60, 150, 450, 300]


def test_a_start_keeps_each_part_on_its_machine_and_the_next_or_spreads_them_evenly():
    plan = planning.plan(reports(0, 1, 2, 3), LIMITS)
    assert [each.keepers for each in plan.parts] == [(0, 1), (1, 2), (2, 3), (3, 0)]
    assert (plan.past.plans, plan.delay, planning.reads_remotely(plan)) == (6, 0, False)
    three, two = (planning.plan(reports(*places, waited=99.0), LIMITS) for places in ((0, 1, 2), (0, 2)))
    assert sorted(len(three.kept_by(each)) for each in three.machines) == [2, 3, 3]
    assert planning.reads_remotely(three) and not planning.reads_remotely(two)


def test_a_checkpoint_replaces_lost_memory_and_the_note_says_whether_steps_are_lost():
    plans = [
        planning.plan(reports(0, 1, waited=99.0), LIMITS, Fallback(each, "name", tuple(PARTS)))
        for each in (OLD, SAVED, NEXT)
    ]
    assert [each.note for each in plans] == ["the savepoint of step 400 was lost with a machine and its mirror", "", ""]
    assert [each.keepers for each in plans[0].parts] == [(0,), (1,), (0,), (1,)]


def test_a_repeated_error_gets_a_trial_if_at_most_half_of_the_machines_have_it():
    failures = [Failure(f"m{n}", n, "raises", "bug") for n in range(3)]
    verdicts = [blame.judge(Past("job", machines=n, errors=("bug",)), failures, 9) for n in (5, 6, 7)]
    assert [bool(each.past.trial) for each in verdicts] == [False, True, True] and verdicts[0].hopeless
    assert blame.judge(verdicts[1].past, failures[:1], 9).broken == tuple(failures[:1])
    many = Past("job", errors=tuple(f"{letter}{n}" for letter in "az" for n in range(20)))
    assert blame.judge(many, failures, 9).past.errors == (*many.errors[8:], "bug")


def test_a_launcher_remembers_an_absence_unless_only_the_store_has_moved():
    for fields, absence in (
        ({}, Absence.NONE),
        ({"missed": True}, Absence.LEFT_BEHIND),
        ({"missed": True, "moved": True}, Absence.NONE),
        ({"store_lost": True}, Absence.STORE_LOST),
    ):
        state = recovery.note_absence(down(), on.Decision(False, **fields))
        assert effects(recovery.next_task, state)[0].report.absence is absence
        assert bool(accepted(state, plan_of(Action.WAIT)).checkpoints.order) == (absence is Absence.STORE_LOST)


def test_machines_that_were_left_behind_do_not_start_without_reading_the_folder():
    state = down(0).with_recovery(reports=reports(0, 1, 2, 3, absence=Absence.LEFT_BEHIND))
    (task,) = after(recovery.task_ended, state, do.OpenFolder(state.ring.past), on.TaskFailed("why")).recovery.agenda
    assert task.plan.ending.reason.endswith("only its checkpoints can tell: why")


def test_a_plan_counts_only_with_the_yes_of_the_same_members():
    for ok, committed, same in itertools.product((False, True), repeat=3):
        state = after(
            recovery.task_ended,
            prepared(down(), plan_of()),
            do.Vote(ok),
            on.Decided(on.Decision(committed, same), None),
        )
        assert (state.ring.phase is Phase.TRAINING) == (ok and committed and same)


def test_running_ranks_are_adopted_with_their_seeds_unless_the_job_has_another():
    def plan(unplanned, seed=()):
        made = planning.plan(
            [
                Report(
                    each,
                    Past("job", entropy=seed),
                    unplanned=unplanned,
                    rendezvous_port=9 + each.first_rank,
                    entropy=((0, each.host),),
                )
                for each in MACHINES[:2]
            ],
            LIMITS._replace(full=4),
            Fallback(),
        )
        return made.rendezvous_port, made.past.entropy

    assert plan(True) == (0, ((0, "h0"), (2, "h1"))) and plan(False) == (9, ((0, "h0"),))
    assert plan(True, ((0, "old"),)) == (9, ((0, "old"),))


def test_a_start_that_adopts_other_parts_or_another_savepoint_gets_new_slots():
    state = down().holding(SAVED, PARTS[2], committed=True)
    for plan, detaches in (
        (plan_of(saved=SAVED._replace()), False),
        (plan_of(saved=OLD), True),
        (plan_of(saved=NEXT), True),
        (plan_of(parts=()), True),
    ):
        assert accepted(state, plan).rounds.ledger.committed.number == (plan.saved.number if detaches else 1)


def test_ranks_that_were_started_for_the_full_job_are_not_adopted_by_a_smaller_one():
    assert planning.plan(reports(0, 2, unplanned=True, waited=99.0, rendezvous_port=9), LIMITS).rendezvous_port == 9


def test_the_past_of_a_machine_that_has_trained_wins_over_more_plans_of_a_new_one():
    assert planning.past_of(reports(0, past=Past("new", plans=9)) + reports(1)).job == "job"


def test_only_a_stop_leaves_the_job_open_to_a_machine_that_comes_during_its_end():
    for outcome in Outcome:
        state = prepared(down(), plan_of(Action.END, ending=Ending(outcome)))
        assert (state.end.ending is None) == (outcome is Outcome.STOPPED)


def test_a_machine_that_completes_a_checkpoint_votes_only_when_it_has_written_its_part():
    plan = plan_of(Action.WAIT, uploads=((PARTS[3], 3),))
    state = down().with_ring(phase=Phase.PREPARING).with_recovery(plan=plan)
    writing = state.with_checkpoints(order=Order(Target.CHECKPOINT, SAVED, (PARTS[3],)))
    assert effects(recovery.next_task, writing) == []
    assert do.Vote(ok=True) in effects(recovery.next_task, state)
