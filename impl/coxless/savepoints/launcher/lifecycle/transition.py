"""The transition function of a launcher."""

import math

from coxless.savepoints.launcher.lifecycle import (
    checkpoints,
    commits,
    control,
    ending,
    evidence,
    group,
    hangs,
    recovery,
    rounds,
    stop,
    tasks,
)
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Effects, Join
from coxless.savepoints.launcher.lifecycle.state import GroupPhase, Launcher, Phase

_RULES = (evidence.discard_redundant_copies, checkpoints.settle, rounds.settle, hangs.settle, stop.settle, tasks.settle)
"""After each event, these do what the new state and the time call for."""
_ENDING = (Phase.WRITING, Phase.SECURING, Phase.RESCUING, Phase.RETRYING, Phase.LEAVING, Phase.LEFT)


def transition(state: Launcher, event: on.Event) -> tuple[Launcher, Effects]:
    """Return the state after an event, and what the drivers have to do, in that order."""
    out: Effects = []
    if isinstance(event, on.Sampled):
        return checkpoints.after_pause(state, event.now - state.now)._replace(now=event.now, ranks=event.ranks), out
    state = _apply(state, event, out)
    for rule in _RULES:
        state = rule(state, out)
    return state, out


def is_idle(state: Launcher) -> bool:
    """Whether the only machine of a job trains, and `CrewIdle` and `ControlIdle` would find no task."""
    if not state.config.alone or state.ring.phase is not Phase.TRAINING or state.group.phase is not GroupPhase.RUNNING:
        return False
    has_vote = state.training.halt is not None or state.ring.doomed or state.rounds.ledger.round is not None
    return not has_vote and control.is_idle(state)


def _apply(state: Launcher, event: on.Event, out: Effects) -> Launcher:
    match event:
        case on.Polled():
            return group.polled(state, event, out) if state.stop.since == math.inf else stop.polled(state, event, out)
        case on.CrewIdle():
            return _next_task(state, out)
        case on.ControlIdle():
            return control.next_task(state, out)
        case on.Tick() | on.Sampled():
            return state
        case on.Asked():
            return rounds.asked(state, event)
        case on.Copied():
            return rounds.copied(state, event)
        case on.Received():
            return control.received(state, event, out)
        case on.Answered(status):
            return control.answered(state, status)
        case on.LinkProbed():
            return control.link_probed(state, event)
        case on.Fingerprinted(number):
            return state.with_checkpoints(fingerprinted=(*state.checkpoints.fingerprinted[-2:], number))
        case on.WriteMoved():
            return checkpoints.moved(state, event)
        case on.WriteEnded():
            return checkpoints.ended(state, event, out)
        case on.RoomMeasured():
            return checkpoints.room_measured(state, event, out)
        case on.TaskMoved():
            return state.with_ring(moved_at=state.now)
        case on.JoinerSeen():
            return state.with_ring(has_joiner=True)
        case on.BytesRead():
            return state.with_group(read_at=state.now, any_read_at=state.now)
        case on.RankLoaded(rank):
            return state.with_group(loads=(*state.group.loads, rank), loaded_at=state.now)
        case on.Charged(delay):
            return group.charged(state, delay, out)
        case on.Protected():
            return _protected(state, event)
        case on.Fatal(reason):
            return state._replace(fatal=state.fatal or reason)
        case on.StopRequested(grace):
            return stop.requested(state, grace)
        case on.Closed():
            return stop.leave(group.closed(state, out))
        case on.Cancelled():
            return stop.give_up(state, out)
        case on.QuorumLost():
            return ending.save_meanwhile(state, out)
        case on.CrewLost():
            return ending.crew_lost(state, event)
        case _:
            return _task_ended(state, event, out)


def _protected(state: Launcher, event: on.Protected) -> Launcher:
    state, config = state._replace(config=event.config), event.config
    if config.alone:  # it has all its machines from the outset, so a fault before the first plan counts
        past = state.ring.past._replace(machines=1, size=config.limits.full)
        state = state.with_ring(past=past).with_recovery(ran=True)
    if event.started:
        state = state.with_group(phase=GroupPhase.RUNNING).with_starts(begun=1)
    state = state.with_rounds(next_at=math.inf if config.every else 0.0).with_starts(idle_since=state.now)
    return state.with_ring(phase=Phase.JOINING)


def _next_task(state: Launcher, out: Effects) -> Launcher:
    phase = state.ring.phase
    if state.ring.task is not None or phase is Phase.UNPROTECTED:
        return state
    if phase is Phase.JOINING:
        return tasks.begin(state, Join(), out)
    if phase is Phase.TRAINING:
        return commits.next_task(state, out)
    return ending.next_task(state, out) if phase in _ENDING else recovery.next_task(state, out)


def _task_ended(state: Launcher, result: on.TaskResult, out: Effects) -> Launcher:
    task, phase = state.ring.task, state.ring.phase
    if isinstance(result, on.Interrupted) and (reason := tasks.timeout_of(state)):
        result = on.TaskFailed(reason)
    state = state.with_ring(task=None, doomed=state.ring.doomed or isinstance(result, on.VoteNeeded))
    if isinstance(result, on.Joined | on.Decided):
        state = state.with_ring(view=result.view, doomed=False, has_joiner=False)
    if isinstance(result, on.Decided):
        state = recovery.note_absence(state, result.decision)
    if phase is Phase.JOINING:
        return state.with_ring(phase=Phase.REPORTING, since=state.now)
    if phase is Phase.TRAINING:
        return commits.task_ended(state, task, result, out)
    return (ending.task_ended if phase in _ENDING else recovery.task_ended)(state, task, result, out)
