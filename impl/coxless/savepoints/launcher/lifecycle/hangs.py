"""The evidence against each rank, and the deadlines of the set-up and of the resume."""

import math
import signal

from coxless.savepoints import faults
from coxless.savepoints.faults import Evidence, Fault
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import rounds
from coxless.savepoints.launcher.lifecycle.effects import Effects
from coxless.savepoints.launcher.lifecycle.events import Polled, RankStatus
from coxless.savepoints.launcher.lifecycle.state import Launcher, RankTimes

UNKILLABLE = 60.0
"""Seconds after which a process that is killed or dying counts as stuck. Freeing a GPU's memory takes many."""
_STOPPED = 600.0
"""Seconds for which a rank may be stopped, unless its collectives have a timeout that is known."""
_FOR_A_READER = 30.0
"""Seconds for which the ranks that have loaded a savepoint wait for the others, while none of those reads."""
_FOR_THE_CULPRIT = 5.0
"""Seconds added to the stall timeout of a rank in a collective, until `health.stalls` has named a rank."""
_SAMPLE_AGE = 2.0
"""Seconds for which a sample of a rank's activity holds. `health.sampler` pauses for 1.5 at most."""
PAUSE = 3.0
"""Seconds for which a pause outlasts its prompt, since a debugger runs a command and then asks again."""
SET_UP, RESUME = "set-up", "resume"


def observed(state: Launcher, event: Polled) -> Launcher:
    """Note since when each rank has been as it is."""
    now, own = state.now, state.rounds
    before = state.group.times or (RankTimes(-1, now),) * len(state.ranks)
    if event.was_suspended or any(each.at_prompt for each in event.processes):
        state = state.with_group(paused_at=now)
    waits = bool(own.waiting or own.held) or is_paused(state)  # for this launcher or the user, and the others for these
    times = tuple(
        RankTimes(
            status.tick,
            now if waits or status.tick != old.tick or not status.running else old.moved_at,
            min(old.stopped_at, now) if process.stopped else math.inf,
            min(old.dying_at, now) if process.exiting or process.code is not None else old.dying_at,
            process.waited,
            now if process.waited > old.waited else old.waited_at,
            now if process.at_prompt else old.prompt_at,
        )
        for status, process, old in zip(state.ranks, event.processes, before, strict=True)
    )
    if times != state.group.times:
        state = state.with_group(times=times)
    if times[0].tick != before[0].tick and state.ranks[0].running:
        state = state.with_costs(steps=(*state.costs.steps[-2:], now - before[0].moved_at))
    if any(each.signalled for each in state.ranks):
        state = state.with_group(signalled_at=min(state.group.signalled_at, now)).with_rounds(last_wanted=True)
    if not state.starts.set_up and all(_stage(each) != SET_UP for each in state.ranks):
        state = state.with_starts(set_up=max(now - state.group.began, 1e-3))
    return state


def is_paused(state: Launcher) -> bool:
    """Whether the job waits for the user. No deadline of the ranks runs meanwhile."""
    return state.now - state.group.paused_at < PAUSE


def evidence(state: Launcher, event: Polled) -> list[Evidence]:
    """What is known of each rank. First come those with an error, in the order of their messages, then stalled ones."""
    raised = dict(event.raised)
    ranks = sorted(range(len(state.ranks)), key=lambda rank: _waits_in_a_stall(state, event, rank))
    return [_evidence(state, event, rank, raised.get(rank)) for rank in raised | dict.fromkeys(ranks)]


def _waits_in_a_stall(state: Launcher, event: Polled, rank: int) -> bool:
    """Whether the job stands still, and the samplers name other ranks as the cause."""
    return bool(event.stalled) and state.ring.part.first + rank not in event.stalled


def _evidence(state: Launcher, event: Polled, rank: int, raised: faults.Raised | None) -> Evidence:
    status, process, times, now = state.ranks[rank], event.processes[rank], state.group.times[rank], state.now
    step, code = max(status.step, state.saved_step), process.code
    if code is None and now - times.dying_at >= UNKILLABLE:
        code = 0 if process.finished else -signal.SIGKILL
    if (tracked := process.tracked_code) and not faults.ended_well(Evidence(rank, 0, tracked, None, process.finished)):
        code = tracked  # whatever its wrapper returns, or goes on to do
    if code is not None:
        seen = Evidence(rank, step, code, raised, process.finished)
        if raised is None and not faults.ended_well(seen):  # before `track` only its traceback tells why
            if process.printed is None and code == -signal.SIGABRT and _waits_in_a_stall(state, event, rank):
                return seen._replace(raised=faults.ABORTED_IN_A_STALL)
            return seen._replace(raised=process.printed)
        if raised is None and state.starts.was_interrupted and not status.running:
            return seen._replace(raised=faults.NOT_RESUMED)
        return seen
    hangs, limit = "", state.config.stall_timeout
    if now - times.stopped_at > (event.timeout or _STOPPED):
        hangs = f"has been stopped for {now - times.stopped_at:.0f} s"
    elif status.in_loop and limit and now - times.moved_at > limit + _extension(state, event, rank, limit):
        hangs = f"has made no step for {limit:g} s"
    signalled = status.signalled and (rounds.last_is_over(state) or now - state.group.signalled_at > state.config.grace)
    return Evidence(rank, step, None, raised or process.printed, hangs=hangs, signalled=bool(signalled))


def _extension(state: Launcher, event: Polled, rank: int, limit: float) -> float:
    """Seconds added to the stall timeout of a rank that only waits, so that the hung one times out first."""
    if event.stalled:  # two ranks reach a boundary at most one timeout apart
        return 0.0 if state.ring.part.first + rank in event.stalled else limit
    in_collective = state.now - state.group.times[rank].waited_at < _SAMPLE_AGE
    return _FOR_THE_CULPRIT * in_collective


def _stage(status: RankStatus) -> str:
    """What a rank has not ended yet."""
    if status.running:
        return ""
    return RESUME if status.past_set_up else SET_UP


def late(state: Launcher, event: Polled) -> dict[int, str]:
    """The living ranks that do not train yet, each with its stage."""
    alive = (rank for rank, each in enumerate(event.processes) if each.code is None)
    return {rank: stage for rank in alive if (stage := _stage(state.ranks[rank]))}


def set_up_limit(state: Launcher) -> float:
    """Seconds that the ranks may take until their first tracked loop."""
    plan = state.ring.start
    return (state.config.setup_timeout or plan.set_up or math.inf) if plan and state.group.planned else math.inf


def overdue(state: Launcher, event: Polled, out: Effects) -> tuple[Launcher, Fault | None]:
    """The fault of a rank whose set-up or resume has exceeded its deadline, here or on another machine."""
    group, plan, halt, limit = state.group, state.ring.start, state.training.halt, set_up_limit(state)
    since = max(group.began, group.any_read_at, group.paused_at)
    waited, elsewhere = state.now - since, halt is not None and halt.overdue
    if plan is None or (waited <= limit and not elsewhere):
        return state, None
    # A resume may read all data again that the training has read.
    for stage, seconds in ((SET_UP, limit), (RESUME, limit + plan.uptime if plan.set_up else math.inf)):
        if not (ranks := [rank for rank, own in late(state, event).items() if own == stage]):
            continue
        rank = min(ranks, key=lambda each: (not event.processes[each].stopped, state.ranks[each].attached))
        if waited > seconds or elsewhere:
            reason = f"has not ended its {stage} within {min(seconds, waited):.0f} s"
            if len(ranks) > 1 or len(state.machines) > 1:
                reason += ", and may be waiting for another rank: compare their stacks"
            lateness = faults.OF_A_COLLECTIVE - 1 - (stage == SET_UP)
            return state, Fault(rank, reason, (stage, state.saved_step), hung=True, lateness=lateness)
        text = f"rank {state.ring.part.first + rank} has not resumed after {limit:.0f} s: it may be skipping its data"
        text += f", and counts as hung after {seconds:.0f} s" * (seconds < math.inf)
        state = state.once(("slow resume", state.starts.begun), out, do.Warn(text))
    return state, None


def is_overdue(fault: Fault) -> bool:
    """Whether `overdue` has found this fault."""
    return fault.identity is not None and fault.identity[0] in (SET_UP, RESUME)


def awaits_readers(state: Launcher, rank: int | None = None) -> bool:
    """Whether this rank, or any, waits for others to load the savepoint. In a collective it would time out."""
    loads = state.group.loads
    return any(loads.count(each) > state.group.loads_passed for each in loads if rank in (None, each))


def settle(state: Launcher, out: Effects) -> Launcher:
    """Let the ranks go on if nobody reads any more."""
    group = state.group
    if not awaits_readers(state):
        return state
    if state.now - max(group.loaded_at, group.any_read_at) < _FOR_A_READER and not state.leaving:
        return state
    return state.with_group(loads_passed=max(map(group.loads.count, group.loads)))
