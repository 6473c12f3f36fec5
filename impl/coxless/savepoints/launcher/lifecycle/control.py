"""The notices between the launchers of a start: fences, halts, polls, and the agreement on a checkpoint."""

import math

from coxless.savepoints import machine
from coxless.savepoints.launcher.lifecycle import checkpoints, hangs, notices, rounds
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle.effects import ControlTask, Effects
from coxless.savepoints.launcher.lifecycle.events import LinkProbed, Received, TaskDone, TaskFailed
from coxless.savepoints.launcher.lifecycle.notices import Halt, Notice, Obstacle, Refused, Status
from coxless.savepoints.launcher.lifecycle.state import QUICK, GroupPhase, Launcher, Phase
from coxless.savepoints.machine import NEVER
from coxless.savepoints.records import Ending, Outcome

PROBE_EVERY = 1.0
"""Seconds between two probes of the link to the machine before this one."""
_RETRY = 0.1
_ASK_AGAIN = 3.0
"""Seconds until the machines are asked again whether they can write the same savepoint."""
_READING = 5.0
"""Seconds after its last bytes for which a rank counts as reading."""
_TELL_PROMPT = 1.0
"""Seconds between two notices of a prompt. See `hangs.PAUSE`."""


def halt(state: Launcher, why: Halt) -> Launcher:
    """End the start on all machines, unless it has ended."""
    if state.training.halt is None and state.ring.phase is Phase.TRAINING:
        state = state.with_control(untold=why)
    return halted(state, why._replace(linger=0.0))


def halted(state: Launcher, why: Halt) -> Launcher:
    """The start has ended. The first reason counts."""
    if why.finished:
        state = state.with_end(ending=Ending(Outcome.FINISHED))
    if (saved := state.rounds.facts.saved) is not None and saved.tick == why.whole:
        state = state.with_facts(confirmed=True).with_final(saved if why.finished else None)
    return state if state.training.halt is not None else state.with_training(halt=why, halted_at=state.now)


def link_probed(state: Launcher, event: LinkProbed) -> Launcher:
    """Halt if the link stays cut: collectives over a link that drops packets would wait for their whole timeout."""
    if event.start != state.ring.name or state.ring.phase is not Phase.TRAINING:
        return state
    cut_for = 0.0 if event.failed_after is None else state.training.cut_for + PROBE_EVERY + min(event.failed_after, 2.0)
    return (halt(state, Halt()) if cut_for > state.config.silence else state).with_training(cut_for=cut_for)


def heard(state: Launcher) -> Launcher:
    """All machines have answered a notice."""
    return state.with_control(unanswered_at=math.inf)


def unheard(state: Launcher) -> Launcher:
    """Some machine has not. If that lasts the start ends, since it would train on without savepoints."""
    since = min(state.control.unanswered_at, state.now)
    state = state.with_control(unanswered_at=since, not_before=state.now + _RETRY)
    return halt(state, Halt()) if state.now - since > 2 * state.config.silence else state


# --- Sending


def next_task(state: Launcher, out: Effects) -> Launcher:
    """Send the most urgent notice."""
    if state.control.task is not None or state.ring.start is None:
        return state
    if state.ring.place == 0 and state.rounds.last_taken and not _is_drained(state):
        state = halt(state, Halt())  # the ranks wait for a machine that has not joined after all
    if (task := _task(state)) is None:
        return state
    out.append(task)
    return state.with_control(task=task)


def is_idle(state: Launcher) -> bool:
    """Whether `next_task` would do nothing."""
    return not state.rounds.last_taken and _task(state) is None


def _is_drained(state: Launcher) -> bool:
    return state.rounds.last_wanted or state.control.last_asked


def _task(state: Launcher) -> ControlTask | None:
    ring, own, latest = state.ring, state.control, state.latest
    if own.untold is not None:
        return do.Send(ring.name, notices.EndStart(own.untold))
    if own.request is not None:
        return do.Send(ring.name, own.request)
    if state.now < own.not_before:
        return None
    may_poll = state.now - own.polled_at >= 0.02 * len(state.machines)
    if ring.phase is not Phase.TRAINING or state.training.halt is not None:
        blames = state.group.phase is GroupPhase.FAILED and state.group.silent and state.group.others_silent
        return do.Send(ring.name, notices.Poll()) if blames and may_poll and not state.leaving else None
    has_peers, tell_at = len(state.machines) > 1, state.group.prompt_told_at + _TELL_PROMPT
    if has_peers and any(each.prompt_at > tell_at for each in state.group.times):
        return do.Send(ring.name, notices.AtPrompt())
    if ring.place and state.rounds.last_wanted and not own.last_asked:
        return do.Send(ring.name, notices.WantLast(), state.machines[0])
    if own.agreed and latest is not None and not isinstance(ring.task, do.Vote):
        return do.Send(ring.name, notices.Archive(latest))
    if ring.place == 0 and state.group.phase is not GroupPhase.FINISHED:
        drains = _is_drained(state) and state.rounds.urgent_at == math.inf
        last = drains or (ring.has_joiner and state.rounds.last_from == NEVER)
        if (last or rounds.is_due(state)) and rounds.can_fence(state, last=last):
            return do.Send(ring.name, notices.Fence(last))
    if (complete := state.checkpoints.complete) is not None and complete != own.archived:
        return do.Send(ring.name, notices.Archived(complete))
    polls = _may_finish(state) or _may_skip_mirror(state) or hangs.awaits_readers(state)
    is_new = own.polled_for != latest or state.now - own.polled_at >= _ASK_AGAIN
    if (polls and may_poll) or (is_new and _wants_checkpoint(state)):
        return do.Send(ring.name, notices.Poll())
    if has_peers and latest and latest != own.fingerprinted and latest.number in state.checkpoints.fingerprinted:
        return do.SendFingerprints(ring.name, latest.number, state.machines[(ring.place + 1) % len(state.machines)])
    return None


def _may_finish(state: Launcher) -> bool:
    return state.ring.place == 0 and state.group.phase is GroupPhase.FINISHED


def _is_slow(state: Launcher) -> bool:
    return state.now - state.rounds.facts.whole_at >= QUICK


def _may_skip_mirror(state: Launcher) -> bool:
    """Whether a stop waits for nothing but a slow mirror. The next plan can write the round at the same time."""
    return state.stop.since < math.inf and _is_slow(state) and (state.rounds.facts.last or not rounds.trains(state))


def _wants_checkpoint(state: Launcher) -> bool:
    is_outdated = _may_finish(state) and state.rounds.facts.saved is not None
    unwritten = state.latest not in (None, state.checkpoints.complete) and not is_outdated
    return state.ring.place == 0 and unwritten and not state.control.agreed and checkpoints.is_due(state)


def answered(state: Launcher, status: Status | None) -> Launcher:
    """Take the answer to the last notice."""
    task, state = state.control.task, state.with_control(task=None)
    if task is None or task.start != state.ring.name:
        return state
    if isinstance(task, do.SendFingerprints):
        return state.with_control(fingerprinted=state.latest)
    state = heard(state) if status else unheard(state)
    match task.notice:
        case notices.EndStart():
            return state.with_control(untold=None)
        case notices.Fence(last):
            request = notices.Request(status.fence if status else NEVER, last, last and _is_drained(state))
            return state.with_control(request=request, not_before=state.now + _RETRY * (request.tick == NEVER))
        case notices.Request(last=last):
            # A machine that has missed the last one would not hold its ranks, so the fence is set again.
            return (state.with_rounds(urgent_at=math.inf) if last and not status else state).with_control(request=None)
        case notices.WantLast():
            return state.with_control(last_asked=status is not None)
        case notices.Archive():
            return state.with_control(agreed=False)
        case notices.AtPrompt():
            return state.with_group(prompt_told_at=state.now)
        case notices.Poll() if status:
            return _polled(state.with_control(polled_at=state.now), status)
    return state


def _polled(state: Launcher, status: Status) -> Launcher:
    group = state.group
    state = state.with_group(
        others_silent=group.others_silent and any(each != state.ring.place for each in status.silent),
        loads_passed=max(group.loads_passed, status.loads),
        any_read_at=state.now if status.reading else group.any_read_at,
    )
    if state.ring.phase is not Phase.TRAINING:
        return state
    saved = state.rounds.facts.saved
    whole = saved.tick if saved and status.whole and status.whole[0] == saved.tick and _is_slow(state) else None
    if _may_finish(state) and status.finished and (whole is not None or not status.has_round):
        return halt(state, Halt(finished=True, whole=-1 if whole is None else whole))
    if whole is not None and _may_skip_mirror(state):
        return halt(state, Halt(whole=whole))
    if _wants_checkpoint(state):
        return state.with_control(agreed=not status.resting, polled_for=state.latest)
    return state


# --- Receiving


def _is_stale(state: Launcher, start: str, notice: Notice) -> bool:
    outlasts = isinstance(notice, notices.Poll | notices.EndStart)
    return start != state.ring.name or not (outlasts or state.ring.phase is Phase.TRAINING)


def received(state: Launcher, event: Received, out: Effects) -> Launcher:
    """Apply a notice."""
    own = state.rounds
    match None if _is_stale(state, event.start, event.notice) else event.notice:
        case notices.Fence(last) if rounds.can_fence(state, last=last):
            return state.with_rounds(fenced_at=state.now)
        case notices.Request() as request:
            return rounds.requested(state, request)
        case notices.WantLast():
            return state.with_control(last_asked=True)
        case notices.AtPrompt():
            return state.with_group(paused_at=state.now)
        case notices.Expect(tick) if rounds.can_write_at(state, tick):
            is_open = own.ledger.round is not None and own.ledger.round.savepoint.tick == tick
            return state if is_open else state.with_rounds(expected=own.expected | {tick})
        case notices.Announce(tick, step):  # this machine may not have learnt the last decision yet
            earlier = (each for each in own.announced[-2:] if each[0] != tick)
            return state.with_rounds(announced=(*earlier, (tick, step)))
        case notices.Abort(tick, reason):
            return rounds.aborted(state, tick, reason, out)
        case notices.Archive(saved):
            return state.with_checkpoints(asked=saved)
        case notices.Archived(saved):
            return state.with_checkpoints(complete=saved).with_control(archived=saved)
        case notices.EndStart(why):
            return halted(state, why)
    return state


def answer(state: Launcher, start: str, notice: Notice) -> Status | Refused:
    """This machine's answer to a notice that it has applied, or why it refuses it."""
    own, group, current = state.rounds, state.group, state.rounds.ledger.round
    finished = group.phase is GroupPhase.FINISHED
    if _is_stale(state, start, notice):
        return Refused(Obstacle.START_ENDED, rounds.ENDED)
    is_done = finished and not current
    if isinstance(notice, notices.Expect) and (is_done or not rounds.can_write_at(state, notice.tick)):
        return Refused(Obstacle.TICK_PASSED, rounds.PASSED)
    is_whole = own.facts.saved is not None and current is not None and current.phase is not machine.Phase.FAILED
    return Status(
        fence=NEVER if own.fenced_at is None else max(each.tick for each in state.ranks) + 1,
        finished=finished,
        has_round=current is not None,
        whole=(current.savepoint.tick, own.facts.place or "") if current and is_whole else None,
        resting=not checkpoints.is_due(state),
        silent=(state.ring.place,) * group.silent,
        reading=state.now - group.read_at < _READING,
        loads=min(map(group.loads.count, range(len(state.ranks)))),
    )


def result_of(answer: Status | Refused) -> TaskDone | TaskFailed:
    """Return the result of the crew's task that has got this answer."""
    return TaskFailed(answer.reason, obstacle=answer.obstacle) if isinstance(answer, Refused) else TaskDone(answer)
