"""A stop: the last savepoint, a backup if the grace runs short, and the warning of a grace that would.

The backup goes to a rescue folder on another disk than the checkpoints, if there is one.
"""

import math

from coxless.savepoints.launcher.lifecycle import checkpoints, control, ending, evidence, retries, rounds
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle.effects import Effects, Target
from coxless.savepoints.launcher.lifecycle.events import Polled
from coxless.savepoints.launcher.lifecycle.notices import Halt
from coxless.savepoints.launcher.lifecycle.state import QUICK, GroupPhase, Launcher, Phase
from coxless.savepoints.records import Ending, Outcome

_FOR_THE_SAVEPOINT = 0.8
"""The share of the grace in which the ranks may come to a last savepoint."""
_UNSAFE = (Phase.TRAINING, Phase.REPORTING, Phase.PREPARING, Phase.WRITING, Phase.SECURING, Phase.RESCUING)


def requested(state: Launcher, grace: float) -> Launcher:
    """Ask for a savepoint at the next step, at which the ranks wait."""
    return state.with_stop(since=min(state.stop.since, state.now), grace=grace).with_rounds(last_wanted=True)


def polled(state: Launcher, event: Polled, out: Effects) -> Launcher:
    """Leave once that savepoint is taken, or cannot come in time. The supervisor then ends the ranks."""
    run = state.group.phase is GroupPhase.RUNNING and all(each.code is None for each in event.processes)
    if state.leaving or not run or event.raised or state.training.halt is not None or rounds.last_is_over(state):
        return leave(state)
    if any(each.at_prompt for each in event.processes):
        out.append(do.Warn("a rank waits for input, so the last savepoint has to do"))
        return leave(state)
    copies = state.rounds.facts.last  # the copy has begun, and has the rest of the grace
    if state.now - state.stop.since < (1.0 if copies else _FOR_THE_SAVEPOINT) * state.stop.grace:
        return state
    text = "the ranks have not come to a savepoint within --grace, so the last one has to do"
    out.append(do.Warn(f"{text}. To lose fewer steps, raise --grace"))
    return leave(state)


def leave(state: Launcher) -> Launcher:
    """Hand the savepoint over, or end the job if no machine stays."""
    return control.halt(state.with_stop(leaving_at=min(state.stop.leaving_at, state.now)), Halt())


def give_up(state: Launcher, out: Effects) -> Launcher:
    """End without waiting for the disk or the crew."""
    for write in checkpoints.running(state):
        state = checkpoints.cancel(state, write)
        if not (write.order.fingerprints or write.order.read_only):
            out.append(do.TellWrite(write.order, state.now - write.began, None, "the launcher was told to end at once"))
    result = state.end.result or Ending(Outcome.STOPPED)
    state = state.with_checkpoints(order=None, bare=None).with_ring(phase=Phase.LEFT).with_end(result=result)
    return evidence.checked_result(state)


def settle(state: Launcher, out: Effects) -> Launcher:
    """Keep the deadlines of a stop. Before one, compare the measured times with the grace."""
    if not state.leaving:
        return _check_grace(state, out)
    phase, waited = state.ring.phase, state.now - state.stop.leaving_at
    empty_at = math.inf if state.copies else min(state.stop.empty_at, state.now)
    state = state.with_stop(empty_at=empty_at)
    if phase is Phase.UNPROTECTED or (phase is not Phase.LEFT and state.now - empty_at >= ending.WITHOUT_STATE):
        return give_up(state, out)
    if state.end.retries.verdict is not None:  # the rescue is done, and machines that were not stopped may try on
        is_late = state.now >= retries.exit_at(state) and isinstance(state.ring.task, do.Vote)
        return give_up(state, out) if is_late and phase is not Phase.LEFT and not checkpoints.running(state) else state
    if phase in _UNSAFE and waited >= QUICK and state.config.backs_up and "backup" not in state.said:
        return _back_up(state, out)
    return state


def _saving_time(state: Launcher) -> float:
    return checkpoints.write_time(state) if state.config.checkpoints else state.costs.mirror


def _back_up(state: Launcher, out: Effects) -> Launcher:
    """Write this machine's parts to its own disk too, unless the checkpoint or the hand-over will end in time."""
    stop, seconds = state.stop, _saving_time(state)
    if stop.leaving_at + seconds <= stop.since + stop.grace and state.now < stop.since + stop.grace / 2:
        return state
    order = next(iter(ending.held(state)), None)
    if order is None or checkpoints.has(state, order._replace(target=Target.CHECKPOINT)):
        return state
    state = state.once("backup", out, do.TellRescue(order, backup=True))
    rescues = any(each.order.target is Target.RESCUE for each in state.checkpoints.writes)
    return state if rescues or checkpoints.has(state, order) else checkpoints.begin(state, order, out)


def _check_grace(state: Launcher, out: Effects) -> Launcher:
    costs, grace = state.costs, state.config.grace
    if state.ring.phase is not Phase.TRAINING or "grace" in state.said or len(costs.steps) < 3:
        return state
    step, pause, seconds = min(costs.steps), min(costs.pauses, default=0.0), _saving_time(state)
    what = "checkpoint" if state.config.checkpoints else "mirror"
    if (needed := max(step + pause + seconds, step / _FOR_THE_SAVEPOINT)) <= grace or not grace:
        return state
    parts = {"a step": step, "its savepoint": pause, f"the {what}": seconds}
    times = ", ".join(f"{name} {each:.1f} s" for name, each in parts.items() if each >= 0.05)
    text = (
        f"a stop may lose steps: --grace is {grace:g} s, and saving takes at least {needed:.1f} s ({times}). Raise "
        "--grace, and the time that your scheduler leaves between SIGTERM and SIGKILL"
    )
    return state.once("grace", out, do.Warn(text))
