"""The transition function of the training state machine. state.py explains the terms."""

from collections.abc import Callable
from typing import Any

from coxless.training.machine import rendezvous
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
    Event,
    Failed,
    Failure,
    Freshness,
    Kind,
    Left,
    Loaded,
    Loading,
    Met,
    Phase,
    Raised,
    Reduced,
    Refused,
    Restored,
    Skipped,
    State,
    Suspended,
    Verdict,
    Waited,
    Waiting,
)


def transition(state: State, event: Event) -> State:
    """Return the state after `event`; its phase names the next action. Raises RuntimeError for an illegal event."""
    step = STEPS.get((state.phase, type(event))) or STEPS.get((None, type(event)))
    if step is None:
        raise RuntimeError(f"the training cannot take {event} in phase {state.phase.name}")
    return step(state, event)


def may_save(state: State) -> bool:
    """Return whether saving the training state is this rank's duty: it has the current one, and has served longest.

    At the script's exit, the rank that writes the files (`state.owner`) may have died after the loop. So until a
    rendezvous shows otherwise, the lowest other rank of the last trainer call has that duty too, if it has the state.
    """
    if state.kind is Kind.CLOSE and state.gap:  # the rank that writes the files may be the missing one
        return state.holds and (state.first or state.rank == min(state.roster - {state.owner}, default=None))
    return state.holds and state.first


def may_checkpoint(state: State) -> bool:
    """Return whether this rank may write a checkpoint now: `may_save` holds, and it is not between trainer calls.

    After a trainer call, such as a loop or `evaluate`, the result is False until a rendezvous shows that all ranks have
    finished the script's code after it. Otherwise a job that resumed from the checkpoint would skip unfinished code.
    """
    return may_save(state) and not state.gap


def has_result(state: State) -> bool:
    """Return whether this rank has a loop's final training state, just after the last update or after a `break`.

    From then on the job must not restart from scratch.
    """
    return state.holds and (state.position >= state.total if state.phase is Phase.APPLIED else state.stopped)


def heir(state: State) -> int:
    """Return the rank that is to write logs and files after a checkpoint's last trainer call, such as a loop.

    It is for a rank that resumes from that checkpoint, and has yet to skip that call. If this rank has just joined, the
    result is the lowest rank that has, since older ranks may be past the code that writes. Otherwise it is this rank.
    """
    return min(state.newcomers) if state.rank in state.newcomers else state.rank


def vote_takes_effect(state: State, decided: Decided) -> bool:
    """Return whether what this rank has voted for, such as an update, is to be applied after the decision `decided`.

    The iteration must have committed with this rank in it. The ranks that the vote relies on (`state.witnesses`), such
    as the one that has written files, must be in the next iteration too.
    """
    return decided.committed and not decided.rejoined and state.witnesses <= decided.stayed


def _next(state: State) -> State:
    """Return `state` with `phase` set to the next action, which is derived from its other fields."""
    return state._replace(phase=_due(state))


def _due(state: State) -> Phase:
    if state.ballot is Ballot.UPDATE:  # the update may commit: keep gradients and snapshot until the decision
        return Phase.SCRIPT if state.kind is None else Phase.VOTE
    if state.dirty and state.need is None:
        return Phase.ROLL_BACK
    if state.kind is None:
        return Phase.SCRIPT
    if state.behind:
        return Phase.SKIP
    if state.kind is Kind.CLOSE and state.detached:
        return Phase.EXITED
    # A rank that has lost the state must announce that in a vote: until then the others may rely on it.
    if state.ballot is not Ballot.UNUSED or (state.listed and not state.holds):
        return Phase.VOTE
    if state.grouped and state.position < state.total:
        return Phase.BEGIN
    return Phase.RESTORE if state.orphaned and state.kind is not Kind.CLOSE else Phase.RENDEZVOUS


def _settle(state: State) -> State:
    """Return the state after a step was committed or rejected: in a training loop, control goes back to the script.

    If an exception has interrupted the vote, the script may be in a call such as `evaluate` by now. That call goes on.
    """
    return state._replace(phase=Phase.SETTLED) if state.kind is Kind.LOOP else _next(state)


def _abandon(state: State) -> State:
    """Return the state in which this rank votes no in this iteration, and does not reuse the process group."""
    return state._replace(ballot=Ballot.NO, grouped=False)


def _give_up(state: State) -> State:
    """Return the state in which the loop body goes on with no retry of its failed collective, and the vote is no."""
    return _abandon(state)._replace(phase=Phase.COMPUTE, need=None)


# --- The script


def _called(state: State, event: Called) -> State:
    if event.kind is Kind.CLOSE and (state.interrupted or not state.call):
        return state._replace(phase=Phase.EXITED)
    same_loop = state.interrupted and event.kind is Kind.LOOP and event.total == state.total
    if state.ballot is Ballot.WORK and not same_loop:
        state = _abandon(state)  # that vote was for another call
    return _next(state._replace(kind=event.kind, total=event.total, interrupted=False, failure=None))


def _left(state: State, event: Left) -> State:
    if event.by_error:
        return _next(state._replace(kind=None, interrupted=True, grouped=False))
    if state.behind:  # the crew has ended this loop already
        return _next(state._replace(dirty=False))
    # What the script did before its `break` is meant to stay.
    assert state.plan is not None
    reach = event.reach if state.phase is Phase.COMPUTE else -1  # -1: outside the body, all ranks are equally far
    return state._replace(phase=Phase.COMPLETE, dirty=False, stopped=True, owner=state.plan.first, reach=reach)


def _suspended(state: State, event: Suspended) -> State:
    if not state.holds:
        return _give_up(state)
    return _next(_abandon(state)._replace(need=event.need, reach=event.reach))


def _raised(state: State, event: Raised) -> State:
    ends = state.kind is Kind.CLOSE or (state.kind is Kind.LOOP and state.holds and state.position >= state.total)
    if event.unreachable and ends and not state.dirty:  # the training is complete, so the others are not needed
        state = _abandon(state)._replace(detached=True)
        return state._replace(phase=Phase.EXITED) if state.kind is Kind.CLOSE else _end_alone(state)
    if state.need is not None:
        return _give_up(state)
    if state.phase is Phase.ROLL_BACK:
        state = state._replace(freshness=Freshness.TORN, dirty=False)
    if state.phase in (Phase.APPLY, Phase.APPLIED, Phase.ROLL_BACK):
        state = state._replace(grouped=False)
    elif state.phase is not Phase.VOTE:  # a vote that was cast stands, and the next call waits for its decision
        state = _abandon(state)
    return _next(state._replace(kind=None, interrupted=True))


# --- The crew


def _decided(state: State, event: Decided) -> State:
    counted, listed = state.ballot if vote_takes_effect(state, event) else Ballot.NO, state.rank in event.holders
    if state.holds and (event.rejoined or not listed):
        state = state._replace(freshness=Freshness.STALE if state.position or state.call else Freshness.FRESH)
    state = state._replace(
        number=event.number,
        ranks=event.ranks,
        newcomers=frozenset() if event.holders else event.ranks - event.stayed,
        since=event.number if event.rejoined or not state.since else state.since,
        listed=listed,
        orphaned=not event.holders,
        floor=0,
        detached=False,
        expected=state.expected if state.waiting is Waiting.NEVER else state.expected | event.ranks,
        ballot=Ballot.UNUSED,
        witnesses=frozenset(),
        grouped=counted is Ballot.UPDATE and event.same_epoch,
    )
    if counted is Ballot.UPDATE:
        return state._replace(phase=Phase.APPLY, freshness=Freshness.TORN, dirty=False)
    if counted is Ballot.WORK:
        return state._replace(phase=Phase.EXITED if state.kind is Kind.CLOSE else Phase.COMPLETE)
    if state.need is not None:
        return _next(state) if state.holds else _give_up(state)
    return _settle(state) if state.dirty else _next(state)


def _met(state: State, event: Met) -> State:
    plan = rendezvous.plan(event.rows)
    mine = rendezvous.status(state)
    owners = [row.rank for row in event.rows if row.owns]  # a rank that has restored a final state may disagree
    state = _abandon(state)._replace(plan=plan)
    match plan.verdict:
        case Verdict.LOST:
            return _fail(state, Failure.STATE_LOST)
        case Verdict.SPLIT if rendezvous.makes_other_call(mine, plan.source):
            leaves = state.kind is Kind.CLOSE and state.call > plan.source.call
            return state._replace(phase=Phase.EXITED) if leaves else _fail(state, Failure.OTHER_CALL)
        case Verdict.CATCH_UP:
            return state._replace(phase=Phase.CATCH_UP)
        case Verdict.WAIT:
            return state._replace(phase=Phase.WAIT)
        case Verdict.GIVE_UP if state.need is not None:
            return _give_up(state)
        case Verdict.GO if state.kind is Kind.SUM and not plan.source.resumable:
            return _fail(state, Failure.PART_MISSING)
        case Verdict.GO if state.kind is Kind.CLOSE and (not owners if state.owner in state.ranks else plan.gap):
            return _fail(state, Failure.FIRST_LOST)
        case Verdict.GO if state.kind is Kind.CLOSE:
            owner = state.owner if mine.owns else min(owners, default=state.owner)  # each rank publishes the owner
            return state._replace(phase=Phase.SYNC, gap=False, owner=owner)
        case Verdict.GO:
            # The inputs of a sum come from the code before it, so `gap` stays set until the sum is done. It also stays
            # set on a rank that is a loop ahead, until that rank has the source's state: the source may die first.
            gap = state.gap and (state.kind is Kind.SUM or state.call > plan.source.call)
            return state._replace(phase=Phase.SYNC, gap=gap)
    return _next(state)


def _fail(state: State, failure: Failure) -> State:
    return state._replace(phase=Phase.FAIL, failure=failure)


def _failed(state: State, _: Failed) -> State:
    return _abandon(state)._replace(phase=Phase.VOTE)


def _waited(state: State, event: Waited) -> State:
    state = state._replace(expected=state.expected - event.in_vain)
    return _next(state) if state.phase is Phase.WAIT else state


def _gone_back(state: State) -> State:
    """Return `state` rewound to the training loop that the source rank is still in, if this rank had left that loop.

    The source is the rank whose training state this one has adopted at the rendezvous.
    """
    assert state.plan is not None
    source = state.plan.source
    if state.call == source.call:
        return state
    return state._replace(call=source.call, gap=False, overruled=state.stopped and source.reach <= state.reach)


def _synced(state: State, _: Done) -> State:
    assert state.plan is not None
    uneven, state = state.plan.uneven, _gone_back(state)
    if state.kind is not Kind.CLOSE:
        state = state._replace(freshness=Freshness.CURRENT, stopped=False)
    if uneven:
        return _end_alone(state) if state.position >= state.total else _next(state)
    if state.need is not None:
        return state._replace(phase=Phase.COMPUTE, need=None)
    return state._replace(phase=Phase.BEGIN if state.position < state.total else Phase.WORK)


# --- An update


def _reduced(state: State, event: Reduced) -> State:
    assert state.plan is not None
    if not state.holds:
        return _failed(state, Failed())
    witnesses = state.ranks if event.unanimous else frozenset([state.plan.first] if event.early else [])
    return state._replace(phase=Phase.VOTE, ballot=Ballot.UPDATE, witnesses=witnesses)


def _applied(state: State, event: Applied) -> State:
    return state._replace(
        phase=Phase.APPLIED, freshness=Freshness.CURRENT, position=event.position, reach=0, overruled=False
    )


# --- The end of a call


def _worked(state: State, _: Done) -> State:
    assert state.plan is not None
    first = state.plan.first
    if state.kind is Kind.CLOSE:
        return state._replace(phase=Phase.VOTE, ballot=Ballot.WORK, witnesses=state.ranks)
    if state.kind is not Kind.SUM:  # a sum keeps the roster, whose inputs to the next sum may exist already
        state = state._replace(roster=state.ranks, owner=first)
    # Only the first participant writes files, so only its vote confirms that they are written.
    witnesses = frozenset([first] if state.kind in (Kind.LOOP, Kind.ONCE) else [])
    return state._replace(phase=Phase.VOTE, ballot=Ballot.WORK, witnesses=witnesses)


def _end_alone(state: State) -> State:
    assert state.plan is not None
    return state._replace(phase=Phase.COMPLETE, roster=state.ranks, owner=state.plan.first)


def _completed(state: State, _: Done) -> State:
    return state._replace(
        phase=Phase.SCRIPT,
        call=state.call + 1,
        kind=None,
        gap=True,
        interrupted=False,
        behind=False,
        grouped=False,
        overruled=False,
    )


# --- A rank whose script is at an earlier call than the crew


def _restored(state: State, event: Restored) -> State:
    return _next(state._replace(orphaned=False, floor=event.floor))


def _behind(state: State, event: Behind) -> State:
    # Torn, since the script will run on the crew's weights mixed with the rest of this rank's own training state.
    state = state._replace(
        behind=True, detached=event.detached, freshness=Freshness.TORN, orphaned=False, overruled=False
    )
    return _next(state) if state.need is None else _give_up(state)


def _skipped(state: State, event: Skipped) -> State:
    exact = event.owner is not None
    return state._replace(
        phase=Phase.SCRIPT,
        call=event.call,
        kind=None,
        position=event.position,
        stopped=event.stopped,
        behind=not exact,
        gap=exact,
        owner=-1 if event.owner is None else event.owner,
        roster=event.roster,
    )


def _loaded(state: State, event: Loaded) -> State:
    if state.phase is Phase.SYNC:
        state = _gone_back(state)
    return state._replace(freshness=Freshness.CURRENT if event.holds else Freshness.STALE, position=event.position)


STEPS: dict[tuple[Phase | None, type], Callable[[State, Any], State]] = {
    (Phase.SCRIPT, Called): _called,
    (Phase.VOTE, Decided): _decided,
    (Phase.VOTE, Refused): lambda state, _: _fail(_abandon(state), Failure.REFUSED),
    (Phase.VOTE, Behind): _behind,
    (Phase.RESTORE, Restored): _restored,
    (Phase.RESTORE, Behind): _behind,
    (Phase.RESTORE, Failed): _failed,
    (Phase.RENDEZVOUS, Met): _met,
    (Phase.RENDEZVOUS, Failed): _failed,
    (Phase.WAIT, Waited): _waited,
    (Phase.CATCH_UP, Behind): _behind,
    (Phase.CATCH_UP, Done): lambda state, _: _next(state),
    (Phase.CATCH_UP, Failed): _failed,
    (Phase.SKIP, Skipped): _skipped,
    (Phase.SKIP, CaughtUp): lambda state, event: _next(state._replace(call=event.call, behind=False, gap=False)),
    (Phase.SYNC, Done): _synced,
    (Phase.SYNC, Failed): _failed,
    (Phase.BEGIN, Began): lambda state, event: state._replace(
        phase=Phase.COMPUTE, dirty=True, ballot=Ballot.NO, roster=event.roster, reach=0
    ),
    (Phase.COMPUTE, Continued): lambda state, event: state._replace(phase=Phase.REDUCE, reach=event.reach),
    (Phase.COMPUTE, Suspended): _suspended,
    (Phase.COMPUTE, Left): _left,
    (Phase.REDUCE, Waited): _waited,
    (Phase.REDUCE, Reduced): _reduced,
    (Phase.REDUCE, Failed): _failed,
    (Phase.APPLY, Applied): _applied,
    (Phase.APPLIED, Done): lambda state, _: _settle(state),
    (Phase.SETTLED, Continued): lambda state, _: _next(state),
    (Phase.SETTLED, Left): _left,
    (Phase.ROLL_BACK, Done): lambda state, _: _next(state._replace(dirty=False)),
    (Phase.WORK, Done): _worked,
    (Phase.WORK, Failed): _failed,
    (Phase.COMPLETE, Done): _completed,
    (None, Loading): lambda state, _: state._replace(freshness=Freshness.TORN),
    (None, Loaded): _loaded,
    (None, Raised): _raised,
}
"""The handler for each pair of phase and event type. None stands for any phase."""
