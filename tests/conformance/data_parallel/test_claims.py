"""What the training machine does where a search with one fault does not look, or sees no harm.

Each claim takes the machine and nothing else, so that test_mutants.py can try it on every mutant.
"""

from functools import reduce

import pytest

from coxless.training.machine.state import (
    Applied,
    Ballot,
    Began,
    Behind,
    Called,
    CaughtUp,
    Continued,
    Decided,
    Done,
    Failed,
    Failure,
    Freshness,
    Kind,
    Left,
    Loaded,
    Loading,
    Met,
    Need,
    Phase,
    Raised,
    Reduced,
    Restored,
    Skipped,
    State,
    Suspended,
    Verdict,
    Waited,
    Waiting,
)
from coxless_traces.conformance.data_parallel.world import Machine

NOBODY, ONLY_0, ONLY_1, BOTH, THREE = map(frozenset, ((), {0}, {1}, {0, 1}, {0, 1, 2}))
TOTAL = 10
COMMIT = Decided(number=6, ranks=BOTH, stayed=BOTH, holders=BOTH, committed=True, rejoined=False, same_epoch=True)
ABORT = COMMIT._replace(committed=False, same_epoch=False)
JOINED = ABORT._replace(stayed=NOBODY, holders=NOBODY)
"""The first decision of a job."""


@pytest.fixture
def machine():
    return Machine()


def after(machine, state, *events):
    return reduce(machine.transition, events, state)


def holder(rank=0, kind=Kind.LOOP, **fields):
    """One of two ranks at a rendezvous, at position 3."""
    state = State(rank, phase=Phase.RENDEZVOUS, freshness=Freshness.CURRENT, position=3, ballot=Ballot.UNUSED)
    state = state._replace(number=5, since=1, ranks=BOTH, roster=BOTH, listed=True)
    state = state._replace(kind=kind, total=TOTAL) if kind is Kind.LOOP else state._replace(kind=kind, call=1)
    return state._replace(**fields)


def meet(machine, *states):
    met = Met(tuple(machine.status(state) for state in states))
    return [machine.transition(state, met) for state in states]


def synced(machine, rank=0, kind=Kind.LOOP, **fields):
    return after(machine, meet(machine, *(holder(each, kind, **fields) for each in BOTH))[rank], Done())


def computing(machine, rank=0, **fields):
    return after(machine, synced(machine, rank, **fields), Began(BOTH))


def voting(machine, rank=0, **fields):
    """For an update."""
    return after(machine, computing(machine, rank, **fields), Continued(1), Reduced(early=False))


def ending(machine, rank=0, kind=Kind.LOOP, **fields):
    """It votes for the end of its call."""
    return after(machine, synced(machine, rank, kind, position=TOTAL, **fields), Done())


def suspended(machine, rank=0, need=Need.ROSTER, **fields):
    return after(machine, computing(machine, rank, **fields), Suspended(need, 2))


APPLY = (Applied(4), Done())


# --- Events


def test_an_illegal_event_raises(machine):
    with pytest.raises(RuntimeError, match=r"cannot take Applied.* in phase SCRIPT"):
        machine.transition(State(0), Applied(1))


def test_a_replica_is_torn_while_it_is_loaded_and_the_crews_only_if_a_holder_has_loaded_it(machine):
    loading = after(machine, computing(machine), Loading())
    assert loading.freshness is Freshness.TORN
    assert after(machine, loading, Loaded(7)).freshness is Freshness.STALE
    assert after(machine, loading, Loaded(7, holds=True)).freshness is Freshness.CURRENT


# --- An update


def test_in_the_steady_state_a_step_follows_the_last_without_a_rendezvous(machine):
    state = after(machine, voting(machine), COMMIT, *APPLY, Continued())
    assert (state.phase, state.position, state.holds) == (Phase.BEGIN, 4, True)


def test_new_participants_meet_before_their_step(machine):
    grown = COMMIT._replace(ranks=THREE, same_epoch=False)
    assert after(machine, voting(machine), grown, *APPLY, Continued()).phase is Phase.RENDEZVOUS


def test_no_step_begins_at_the_total(machine):
    assert after(machine, voting(machine, total=4), COMMIT, *APPLY, Continued()).phase is Phase.RENDEZVOUS
    assert synced(machine, position=TOTAL).phase is Phase.WORK


def test_only_an_update_shows_that_the_process_group_works(machine):
    state = after(machine, ending(machine), COMMIT._replace(stayed=ONLY_1))
    assert (state.phase, state.grouped) == (Phase.RENDEZVOUS, False)


def test_an_aborted_attempt_is_rolled_back_once_after_the_script_has_heard_of_it(machine):
    state = after(machine, voting(machine), ABORT)
    assert state.phase is Phase.SETTLED
    assert after(machine, state, Continued()).phase is Phase.ROLL_BACK
    assert after(machine, state, Continued(), Done()).phase is Phase.RENDEZVOUS


def test_a_rank_that_was_left_behind_does_not_apply_what_the_others_have_committed(machine):
    state = after(machine, voting(machine), COMMIT._replace(rejoined=True))
    assert (state.phase, state.freshness) == (Phase.SETTLED, Freshness.STALE)


def test_an_update_needs_the_first_in_the_next_iteration_only_if_the_body_went_on_after_the_average(machine):
    reducing, first_gone = after(machine, computing(machine, 1), Continued(1)), COMMIT._replace(stayed=ONLY_1)
    assert after(machine, reducing, Reduced(early=True), first_gone).phase is Phase.SETTLED
    assert after(machine, reducing, Reduced(early=False), first_gone).phase is Phase.APPLY


def test_an_update_that_may_be_stale_counts_only_if_every_participant_has_voted_yes(machine):
    reducing = after(machine, computing(machine), Continued(1))
    other_gone = COMMIT._replace(ranks=ONLY_0, stayed=ONLY_0, holders=ONLY_0, same_epoch=False)
    restarted = other_gone._replace(ranks=BOTH)
    reduced = Reduced(early=False, unanimous=True)
    phases = [after(machine, reducing, reduced, decided).phase for decided in (COMMIT, other_gone, restarted)]
    assert phases == [Phase.APPLY, Phase.SETTLED, Phase.SETTLED]


def test_a_rank_without_the_state_votes_no_on_its_gradients(machine):
    state = after(machine, computing(machine), Loaded(7), Continued(1), Reduced(early=False))
    assert (state.phase, state.ballot) == (Phase.VOTE, Ballot.NO)


def test_a_rank_that_has_lost_the_state_says_so_in_a_vote_before_it_meets_the_others(machine):
    state = after(machine, voting(machine), COMMIT, Raised(), Called(Kind.LOOP, TOTAL))
    assert (state.phase, state.freshness) == (Phase.VOTE, Freshness.TORN)
    assert after(machine, state, ABORT._replace(holders=ONLY_1)).phase is Phase.RENDEZVOUS


def test_a_wait_during_the_all_reduce_does_not_end_it(machine):
    state = after(machine, computing(machine, expected=THREE), Continued(1), Waited(frozenset({2})))
    assert (state.phase, state.expected) == (Phase.REDUCE, BOTH)


# --- Holders and seniors


def test_a_holder_that_the_crew_does_not_list_is_stale_or_fresh_if_it_has_not_trained(machine):
    unlisted = ABORT._replace(holders=ONLY_1)
    assert after(machine, voting(machine), ABORT).freshness is Freshness.CURRENT
    assert after(machine, voting(machine), unlisted).freshness is Freshness.STALE
    assert after(machine, voting(machine, position=0), unlisted).freshness is Freshness.FRESH


def test_no_decision_mends_a_torn_replica(machine):
    assert after(machine, voting(machine), Loading(), ABORT._replace(holders=ONLY_1)).freshness is Freshness.TORN


def test_seniority_counts_from_the_last_time_that_a_rank_has_joined(machine):
    assert after(machine, State(0), Called(Kind.LOOP, TOTAL), JOINED).since == JOINED.number
    assert after(machine, voting(machine), ABORT).since == 1
    assert after(machine, voting(machine), ABORT._replace(rejoined=True)).since == ABORT.number


def test_the_first_is_the_rank_that_has_been_there_longest(machine):
    assert [state.first for state in meet(machine, holder(0, since=4), holder(1))] == [False, True]
    assert [state.first for state in meet(machine, holder(0), holder(1))] == [True, False]


def test_without_a_holder_a_rank_looks_for_a_checkpoint_once_unless_it_only_leaves(machine):
    state = after(machine, State(0), Called(Kind.LOOP, TOTAL), JOINED)
    assert state.phase is Phase.RESTORE
    assert after(machine, state, Restored(0)).phase is Phase.RENDEZVOUS
    assert after(machine, State(0, call=1), Called(Kind.CLOSE), JOINED).phase is Phase.RENDEZVOUS


def test_the_heir_is_the_lowest_newcomer_and_a_rank_that_was_there_is_its_own(machine):
    def heir(rank, holders=NOBODY):
        decided = JOINED._replace(ranks=THREE, stayed=ONLY_0, holders=holders)
        return machine.heir(after(machine, State(rank), Called(Kind.LOOP, TOTAL), decided))

    assert [heir(0), heir(1), heir(2)] == [0, 1, 1]
    assert heir(2, holders=ONLY_0) == 2


# --- Who saves


def savers(machine, *states):
    return [state.rank for state in meet(machine, *states) if machine.may_save(state)]


def test_only_the_first_saves_and_only_if_it_holds_the_state(machine):
    assert savers(machine, holder(0), holder(1)) == [0]
    assert savers(machine, holder(0, freshness=Freshness.TORN), holder(1)) == []


def test_no_checkpoint_passes_code_that_the_first_still_owes(machine):
    first, second = meet(machine, holder(0), holder(1))
    assert [machine.may_checkpoint(each) for each in (first, second, first._replace(gap=True))] == [True, False, False]


def test_until_all_are_known_to_be_through_their_scripts_the_first_has_one_deputy(machine):
    def deputies(kind=Kind.CLOSE, **fields):
        state = ending(machine)._replace(kind=kind, roster=THREE, **fields)
        return [rank for rank in THREE if machine.may_save(state._replace(rank=rank))]

    assert deputies(gap=True) == [0, 1]
    assert deputies(gap=False) == deputies(Kind.LOOP, gap=True) == [0]
    assert deputies(gap=True, freshness=Freshness.TORN) == []


# --- Exceptions


def test_an_exception_in_the_body_rolls_back_and_a_break_does_not(machine):
    assert after(machine, computing(machine), Left(by_error=True)).phase is Phase.ROLL_BACK
    state = after(machine, computing(machine), Left(by_error=False), Done())
    assert (state.phase, state.dirty, state.stopped, state.call) == (Phase.SCRIPT, False, True, 1)


def test_a_failed_roll_back_leaves_a_torn_replica_and_is_not_tried_again(machine):
    state = after(machine, computing(machine), Left(by_error=True), Raised())
    assert (state.phase, state.freshness) == (Phase.SCRIPT, Freshness.TORN)


def test_after_an_exception_in_an_observer_the_next_loop_needs_a_rendezvous_and_no_vote(machine):
    state = after(machine, voting(machine), COMMIT, Applied(4), Raised(), Called(Kind.LOOP, TOTAL))
    assert state.phase is Phase.RENDEZVOUS


def test_after_an_exception_in_a_collective_the_next_loop_begins_with_a_vote(machine):
    assert after(machine, holder(), Raised(), Called(Kind.LOOP, TOTAL)).phase is Phase.VOTE


def test_a_vote_for_an_update_stands_after_an_interrupt(machine):
    state = after(machine, voting(machine), Raised())
    assert (state.phase, state.dirty) == (Phase.SCRIPT, True)
    assert after(machine, state, Called(Kind.LOOP, TOTAL), COMMIT).phase is Phase.APPLY


def test_a_call_that_learns_the_decision_on_an_interrupted_update_goes_on_to_its_own_work(machine):
    state = after(machine, voting(machine), Raised(), Called(Kind.ONCE))
    assert after(machine, state, COMMIT, *APPLY).phase is Phase.RENDEZVOUS
    assert after(machine, state, ABORT).phase is Phase.ROLL_BACK


def test_a_vote_for_the_end_of_a_loop_stands_after_an_interrupt_for_the_same_loop_only(machine):
    def then(state, called):
        return after(machine, state, Raised(), called, COMMIT).phase

    assert then(ending(machine), Called(Kind.LOOP, TOTAL)) is Phase.COMPLETE
    assert then(ending(machine), Called(Kind.LOOP, TOTAL + 1)) is Phase.RENDEZVOUS
    assert then(ending(machine), Called(Kind.ONCE)) is Phase.RENDEZVOUS
    assert then(ending(machine, kind=Kind.EVALUATE), Called(Kind.LOOP, TOTAL)) is Phase.RENDEZVOUS
    assert then(ending(machine, kind=Kind.EVALUATE), Called(Kind.ONCE)) is Phase.RENDEZVOUS


def test_a_vote_for_a_call_that_the_journal_has_answered_does_not_end_the_next_one(machine):
    state = after(machine, ending(machine), Behind(), Skipped(1, TOTAL, False, 0, BOTH), Called(Kind.LOOP, TOTAL))
    assert state.ballot is Ballot.NO


def test_a_rank_leaves_at_once_after_an_interrupted_call_or_without_any_call(machine):
    assert after(machine, State(0), Called(Kind.CLOSE)).phase is Phase.EXITED
    assert after(machine, holder(call=1), Raised(), Called(Kind.CLOSE)).phase is Phase.EXITED
    assert after(machine, ending(machine), COMMIT, Done(), Called(Kind.CLOSE)).phase is Phase.RENDEZVOUS


def test_a_finished_loop_ends_without_a_crew_that_is_out_of_reach(machine):
    state = after(machine, ending(machine, 1), Raised(unreachable=True))
    assert (state.phase, state.owner) == (Phase.COMPLETE, 0)
    assert after(machine, state, Done(), Called(Kind.CLOSE)).phase is Phase.EXITED
    assert after(machine, ending(machine, kind=Kind.CLOSE), Raised(unreachable=True)).phase is Phase.EXITED


def test_no_other_call_ends_by_an_exception(machine):
    def interrupted(state, unreachable=True):
        return after(machine, state, Raised(unreachable)).interrupted

    assert interrupted(ending(machine), unreachable=False)
    assert interrupted(holder())
    assert interrupted(ending(machine, kind=Kind.EVALUATE))
    assert interrupted(after(machine, ending(machine), Loading()))
    # The body has loaded a state at the total, and its attempt is still open.
    assert interrupted(after(machine, voting(machine), Loaded(TOTAL, holds=True)))


# --- A collective in the loop body


def test_a_suspended_body_votes_no_without_rolling_back_and_is_resumed(machine):
    states = [suspended(machine, rank) for rank in BOTH]
    assert (states[0].phase, states[0].ballot) == (Phase.VOTE, Ballot.NO)
    state = after(machine, meet(machine, *(after(machine, each, ABORT) for each in states))[0], Done())
    assert (state.phase, state.need, state.dirty) == (Phase.COMPUTE, None, True)


def test_only_a_suspended_body_reports_its_collective(machine):
    assert machine.status(suspended(machine)).suspended == 2
    assert machine.status(holder(reach=2)).suspended == 0


def test_a_sum_is_given_up_without_a_rank_of_its_roster_and_an_evaluation_is_not(machine):
    def alone(need):
        return meet(machine, after(machine, suspended(machine, need=need), ABORT._replace(ranks=ONLY_0)))[0]

    assert (alone(Need.ROSTER).phase, alone(Need.ROSTER).need) == (Phase.COMPUTE, None)
    assert alone(Need.ANYBODY).phase is Phase.SYNC


def test_a_rank_that_has_no_body_to_give_up_votes_again(machine):
    _, newcomer = meet(machine, suspended(machine)._replace(phase=Phase.RENDEZVOUS, roster=THREE), holder(1))
    assert (newcomer.plan.verdict, newcomer.phase) == (Verdict.GIVE_UP, Phase.VOTE)


def test_between_two_steps_the_others_go_on_without_a_rank_of_the_roster(machine):
    assert meet(machine, holder(ranks=ONLY_0))[0].phase is Phase.SYNC


def test_a_body_goes_on_without_its_collective_when_its_rank_cannot_resume_it(machine):
    for state in (
        after(machine, computing(machine), Loaded(7), Suspended(Need.ROSTER, 1)),
        after(machine, suspended(machine), ABORT._replace(holders=ONLY_1)),
        after(machine, suspended(machine), Raised()),
        after(machine, suspended(machine), Behind()),
    ):
        assert (state.phase, state.need, state.ballot) == (Phase.COMPUTE, None, Ballot.NO)


def test_a_body_whose_loop_the_crew_has_ended_takes_part_in_nothing(machine):
    state = after(machine, suspended(machine), Behind())
    assert after(machine, state, Suspended(Need.ROSTER, 3)).phase is Phase.COMPUTE
    assert after(machine, state, Continued(3), Reduced(early=False)).ballot is Ballot.NO


def test_a_break_from_a_loop_that_the_crew_has_ended_takes_the_result_of_the_journal(machine):
    assert after(machine, suspended(machine), Behind(), Left(by_error=False)).phase is Phase.SKIP


# --- Waiting


def test_each_level_of_waiting_includes_those_before_it(machine):
    def levels(kind, **fields):
        """At which rank 0 waits for rank 1, which has just died."""

        def waits(waiting):
            state = after(machine, State(0, waiting), Called(Kind.LOOP, TOTAL), JOINED)
            return machine.awaited(holder(0, kind, waiting=waiting, expected=state.expected, ranks=ONLY_0, **fields))

        return {waiting for waiting in Waiting if waits(waiting)}

    from_collectives = {Waiting.IN_COLLECTIVES, Waiting.BETWEEN_CALLS}
    assert levels(Kind.LOOP, need=Need.ROSTER) == levels(Kind.SUM) == from_collectives
    assert levels(Kind.ONCE, gap=True) == levels(Kind.CLOSE) == {Waiting.BETWEEN_CALLS}
    assert levels(Kind.LOOP) == levels(Kind.LOOP, need=Need.ANYBODY) == set()


def test_nobody_waits_twice_in_vain_for_a_rank(machine):
    (state,) = meet(machine, holder(waiting=Waiting.BETWEEN_CALLS, gap=True, expected=BOTH, ranks=ONLY_0))
    assert state.phase is Phase.WAIT
    state = after(machine, state, Waited(ONLY_1), ABORT._replace(ranks=ONLY_0))
    assert meet(machine, state)[0].phase is Phase.SYNC


# --- The end of a call


def phases(machine, *states):
    return [state.failure or state.phase for state in meet(machine, *states)]


def test_a_rank_that_makes_another_call_fails_and_the_others_go_on(machine):
    assert phases(machine, holder(0, Kind.EVALUATE), holder(1, Kind.ONCE)) == [Phase.VOTE, Failure.OTHER_CALL]
    assert phases(machine, holder(0, Kind.ONCE), holder(1, Kind.CLOSE)) == [Phase.VOTE, Failure.OTHER_CALL]


def test_a_rank_that_is_a_call_ahead_goes_back_only_to_a_loop(machine):
    assert phases(machine, holder(0), holder(1, call=1)) == [Phase.SYNC, Phase.SYNC]
    assert phases(machine, holder(0), holder(1, Kind.CLOSE)) == [Phase.VOTE, Phase.EXITED]
    assert phases(machine, holder(0, Kind.ONCE), holder(1, Kind.ONCE, call=2)) == [Phase.VOTE, Failure.OTHER_CALL]


def test_a_rank_without_the_state_does_not_go_back_to_an_earlier_loop(machine):
    ahead = holder(1, call=1, freshness=Freshness.TORN)
    for source in (Freshness.FRESH, Freshness.STALE, Freshness.CURRENT):
        assert phases(machine, holder(0, freshness=source), ahead) == [Phase.VOTE, Failure.OTHER_CALL]


def test_the_break_of_a_senior_ends_the_loop_for_a_junior_and_not_the_other_way_round(machine):
    def left(rank, **fields):
        return holder(rank, Kind.CLOSE, stopped=True, **fields)

    assert phases(machine, left(0), holder(1, since=4)) == [Phase.CATCH_UP, Phase.CATCH_UP]
    assert phases(machine, left(0, since=4), holder(1)) == [Phase.EXITED, Phase.VOTE]


def test_a_senior_that_has_passed_the_place_of_a_break_trains_on(machine):
    left = after(machine, computing(machine), Left(by_error=False, reach=1), Done(), Called(Kind.CLOSE), ABORT)
    assert phases(machine, left, holder(1, reach=2)) == [Phase.EXITED, Phase.VOTE]
    assert phases(machine, left, holder(1, reach=1)) == [Phase.CATCH_UP, Phase.CATCH_UP]


def taken_back(machine, reach=0, **fields):
    """Rank 0 came last, and is in its next loop. It has met rank 1, which is still in the one before."""
    ahead = holder(0, call=1, since=4, stopped=True, gap=True, waiting=Waiting.BETWEEN_CALLS, expected=BOTH)
    return meet(machine, ahead._replace(**fields), holder(1, reach=reach))[0]


def test_a_rank_goes_back_to_a_loop_only_with_the_state_of_that_loop(machine):
    failed = after(machine, taken_back(machine), Failed())
    assert (failed.call, failed.gap, failed.overruled) == (1, True, False)
    for events in ([Done()], [Loading(), Loaded(3), Failed()]):
        state = after(machine, taken_back(machine), *events)
        assert (state.call, state.gap) == (0, False)
    assert after(machine, failed, Loaded(3)).call == 1
    assert not taken_back(machine, call=0).gap


def test_a_rank_that_was_taken_back_leaves_the_break_to_any_other_and_waits_for_one(machine):
    state = after(machine, taken_back(machine), Loading(), Loaded(3), Done())
    assert machine.awaited(state._replace(ranks=ONLY_0)) == ONLY_1
    assert meet(machine, state._replace(phase=Phase.RENDEZVOUS), holder(1, since=9))[0].plan.first == 1
    assert not after(machine, state, Began(BOTH), Continued(1), Reduced(early=False), COMMIT, *APPLY).overruled


def test_it_need_not_wait_if_the_place_of_its_break_is_passed_or_it_has_made_none(machine):
    assert not after(machine, taken_back(machine, reach=1), Done()).overruled
    assert not after(machine, taken_back(machine, stopped=False), Done()).overruled


def test_a_replica_that_has_been_through_a_call_is_not_fresh_even_without_an_update(machine):
    def left_behind(call):
        return after(machine, holder(position=0, call=call, phase=Phase.VOTE), JOINED._replace(rejoined=True)).freshness

    assert [left_behind(call) for call in (0, 1)] == [Freshness.FRESH, Freshness.STALE]


def test_a_rank_that_has_skipped_calls_owes_no_code_after_an_earlier_one(machine):
    assert not after(machine, holder(phase=Phase.CATCH_UP, gap=True), Behind(), CaughtUp(2)).gap


def test_a_holder_has_a_result_after_the_last_update_and_after_a_break(machine):
    def applied(total):
        return after(machine, voting(machine, total=total), COMMIT, Applied(4))

    left = after(machine, computing(machine), Left(by_error=False), Done())
    states = applied(4), left, applied(5), left._replace(freshness=Freshness.STALE), left._replace(stopped=False)
    assert [machine.has_result(state) for state in states] == [True, True, False, False, False]


def test_a_break_after_a_decision_needs_no_vote_before_the_next_call(machine):
    state = after(machine, voting(machine), COMMIT, *APPLY, Left(by_error=False), Done(), Called(Kind.CLOSE))
    assert state.phase is Phase.RENDEZVOUS


def test_a_rank_with_a_lower_total_ends_its_loop_alone(machine):
    short, long = (after(machine, state, Done()) for state in meet(machine, holder(0, total=3), holder(1)))
    assert (short.phase, long.phase) == (Phase.COMPLETE, Phase.VOTE)


def test_a_call_needs_in_the_next_iteration_those_that_have_saved_in_it(machine):
    witnesses = {kind: ending(machine, 1, kind).witnesses for kind in Kind}
    assert witnesses == {Kind.LOOP: {0}, Kind.ONCE: {0}, Kind.EVALUATE: set(), Kind.SUM: set(), Kind.CLOSE: {0, 1}}


def test_a_sum_fails_without_a_rank_of_its_roster(machine):
    assert phases(machine, holder(0, Kind.SUM, ranks=ONLY_0)) == [Failure.PART_MISSING]


def test_the_code_before_a_call_is_owed_until_the_rendezvous_and_before_a_sum_until_it_is_made(machine):
    assert not synced(machine, kind=Kind.ONCE, gap=True).gap
    assert synced(machine, kind=Kind.SUM, gap=True).gap
    assert not synced(machine, kind=Kind.SUM, gap=False).gap


def test_leaving_fails_only_if_the_first_is_gone_before_the_end_of_its_script(machine):
    def alone(kind=Kind.CLOSE, **fields):
        return phases(machine, holder(1, kind, ranks=ONLY_1, gap=True, owner=0)._replace(**fields))

    assert alone() == [Failure.FIRST_LOST]
    assert alone(gap=False) == alone(owner=1) == alone(Kind.ONCE) == [Phase.SYNC]


def test_leaving_fails_if_each_rank_takes_another_one_for_the_first(machine):
    def leaving(*owners):
        return phases(machine, *(holder(rank, Kind.CLOSE, gap=True, owner=each) for rank, each in enumerate(owners)))

    assert leaving(1, 0) == [Failure.FIRST_LOST] * 2
    assert leaving(0, 0) == leaving(1, 1) == [Phase.SYNC] * 2
    assert leaving(0, -1) == [Phase.SYNC, Failure.FIRST_LOST]


def test_ranks_that_meet_again_to_leave_fail_without_a_first_and_else_name_the_same_one(machine):
    def leaving(*owners):
        states = meet(machine, *(holder(rank, Kind.CLOSE, owner=each) for rank, each in enumerate(owners)))
        return [state.failure or state.owner for state in states]

    assert leaving(1, 0) == [Failure.FIRST_LOST] * 2
    assert leaving(-1, 1) == [1, 1]
    assert leaving(0, 1) == [0, 1]


def test_leaving_makes_no_holder_since_no_state_is_sent(machine):
    states = meet(machine, holder(0, Kind.CLOSE), holder(1, Kind.CLOSE, freshness=Freshness.TORN))
    assert after(machine, states[1], Done()).freshness is Freshness.TORN


def test_a_failed_rendezvous_is_followed_by_a_no(machine):
    state = after(machine, holder(), Failed())
    assert (state.phase, state.ballot) == (Phase.VOTE, Ballot.NO)


def test_nobody_is_the_first_for_the_code_after_a_call_that_is_not_the_last_in_the_journal(machine):
    state = after(machine, State(0), Called(Kind.LOOP, TOTAL), Behind(), Skipped(1, TOTAL, False, None, BOTH))
    assert (state.owner, state.behind) == (-1, True)


def test_ranks_that_have_come_to_the_end_of_their_scripts_need_no_holder(machine):
    followers = [holder(rank, Kind.CLOSE, freshness=Freshness.STALE, floor=TOTAL + 1) for rank in BOTH]
    assert [state.phase for state in meet(machine, *followers)] == [Phase.SYNC] * 2


# --- Transfers


def test_a_replica_is_overwritten_only_if_it_is_no_holder_and_the_death_of_one_rank_does_not_make_it_needed(machine):
    def overwrites(own, *others, until=0):
        states = [holder(rank, freshness=each) for rank, each in enumerate((own, *others))]
        return machine.may_overwrite(meet(machine, *states)[0], [machine.status(each) for each in states], until)

    torn, fresh, stale, current = Freshness
    assert [overwrites(own, current, current, until=3) for own in Freshness] == [True, True, True, False]
    assert [overwrites(own, current) for own in Freshness] == [True, True, False, False]
    assert [overwrites(fresh, current, until=until) for until in (2, 3)] == [True, False]
    assert [overwrites(own, stale) for own in (torn, fresh)] == [True, False]


def test_holders_that_wait_in_a_sum_count_as_one(machine):
    def overwrites(own):
        states = [holder(0, freshness=own), *(holder(rank, need=Need.ROSTER, reach=1) for rank in (1, 2))]
        return machine.may_overwrite(meet(machine, *states)[0], [machine.status(each) for each in states], 0)

    assert [overwrites(own) for own in (Freshness.FRESH, Freshness.STALE)] == [True, False]


def test_a_rank_whose_replica_is_torn_within_an_attempt_votes_no(machine):
    state = after(machine, meet(machine, holder(0), holder(1))[0], Done(), Began(BOTH), Loading())
    assert after(machine, state, Continued(), Reduced(early=False)).ballot is Ballot.NO
