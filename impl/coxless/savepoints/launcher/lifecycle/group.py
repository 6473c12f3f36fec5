"""The processes of this machine's ranks. They end and start together, since their process groups cannot lose one."""

from collections.abc import Sequence

import xxhash

from coxless._internal.pytorch.error_texts import is_timeout
from coxless.savepoints import faults, machine
from coxless.savepoints.faults import OF_A_COLLECTIVE, Evidence, Fault, first_cause, has_failed
from coxless.savepoints.launcher.lifecycle import control, hangs, rounds
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle.effects import Effects
from coxless.savepoints.launcher.lifecycle.events import Polled, RankStatus
from coxless.savepoints.launcher.lifecycle.notices import Halt
from coxless.savepoints.launcher.lifecycle.state import Group, GroupPhase, Launcher, Phase, RankTimes
from coxless.savepoints.records import Failure, Outcome

_TIME_TO_END = 2.0
"""Seconds for the `atexit` handlers of a rank that has raised an error."""
_TIME_FOR_STACKS = 0.2
_FOR_THE_OUTPUT = 0.2
"""Seconds until the last lines of a process that has ended are read."""
_FOR_THE_CAUSE = 3.0
"""Seconds after a collective has failed here, in which another machine may come out with the cause."""
_LINGER = 10.0, 60.0
"""The least and the most seconds that the other machines get to come to an error which is repeated here."""
_SLOW_TO_DIE = 10.0
"""Seconds after SIGKILL at which a process is named."""
_TIMED_OUT_IN_PAUSE = (
    "a collective has timed out while the job was paused. Once you go on, the ranks resume from the last savepoint. "
    "To avoid that, raise --collective-timeout, or use torch.distributed.breakpoint()"
)


def polled(state: Launcher, event: Polled, out: Effects) -> Launcher:
    """Take the ranks as far as their processes allow."""
    if state.group.phase in (GroupPhase.RUNNING, GroupPhase.FAILED, GroupPhase.FINISHED):
        state = _watch(hangs.observed(state, event), event, out)
    if state.group.phase is GroupPhase.ENDING:
        return _end(state, event, out)
    if state.group.phase is GroupPhase.DUE:
        return _start(state, event, out)
    if state.ring.phase is Phase.LEFT and state.group.phase is GroupPhase.DOWN and (result := state.end.result):
        fault, shown = state.group.fault, state.starts.blamed and result.outcome is Outcome.FAILED
        traceback = (state.ring.part.first + fault.rank, fault.traceback) if fault and shown else None
        out.append(do.EndRanks(result, traceback))
        return _enter(state, GroupPhase.OVER)
    return state


def _enter(state: Launcher, phase: GroupPhase) -> Launcher:
    return state.with_group(phase=phase, since=state.now)


# --- The fault, and its cause


def _watch(state: Launcher, event: Polled, out: Effects) -> Launcher:
    seen, halt = hangs.evidence(state, event), state.training.halt
    failed = [each for each in seen if has_failed(each)]
    if (silent := any(each.code is None and not has_failed(each) for each in seen)) != state.group.silent:
        state = state.with_group(silent=silent)
    if quitter := next((each for each in failed if each.raised and each.raised.kind == "BdbQuit"), None):
        reason = f"the debugger of rank {state.ring.part.first + quitter.rank} was quit, or has no input"
        state = state._replace(fatal=state.fatal or reason)
    if state.fatal or event.refusal:
        return _begin_end(state, None, event, out)
    if halt is None and _are_timeouts(failed):
        if hangs.is_paused(state):
            state = state.with_group(timed_out_in_pause=True)
            return state.once(("timeout in a pause", state.starts.begun), out, do.Warn(_TIMED_OUT_IN_PAUSE))
        if state.group.timed_out_in_pause:
            reason = "has timed out in a collective while the job was paused"
            return _begin_end(state, Fault(failed[0].rank, reason, None), event, out)
    if failed or (halt is not None and halt.timeout is not None):
        if state.group.phase is not GroupPhase.FAILED:
            state = _enter(state, GroupPhase.FAILED).with_group(idle_since=state.now, drilled=event.drilled)
        return _blame(state, seen, failed, event, out)
    state, fault = hangs.overdue(state, event, out)
    if fault is not None:
        return _begin_end(state, fault, event, out)
    if halt is not None:
        lingers = silent and state.now - state.training.halted_at < halt.linger
        return state if lingers else _begin_end(state, None, event, out)
    if not silent and state.group.planned and state.group.phase is not GroupPhase.FINISHED:
        return _enter(rounds.ranks_ended(state), GroupPhase.FINISHED)
    return state


def _are_timeouts(failed: Sequence[Evidence]) -> bool:
    """Whether a collective has timed out, and nothing but collectives has failed."""
    errors = [each.raised for each in failed if each.raised is not None and each.raised.in_collective]
    return len(errors) == len(failed) and any(is_timeout(each.message) for each in errors)


def _blame(state: Launcher, seen: list[Evidence], failed: list[Evidence], event: Polled, out: Effects) -> Launcher:
    waited, told = state.now - state.group.since, dict(event.raised)
    if (fault := state.group.fault) is None:
        has_last_words = any(each.code in faults.WITH_LAST_WORDS and each.rank not in told for each in failed)
        if has_last_words and waited < _FOR_THE_OUTPUT:
            return state
        errors = [each.raised for each in failed if each.raised is not None and each.raised.in_collective]
        if errors and len(errors) == len(failed) and is_timeout(errors[0].message):  # each machine looks for the hang
            state = control.halt(state, Halt(rank=state.ring.part.first + failed[0].rank, timeout=errors[0]))
        fault = Fault(0, "was killed by --drill", None) if event.drilled else _cause(state, seen, failed, waited)
        if fault is None:
            return state
        state = state.with_group(fault=(fault := _with_remedy(state, fault)))
    if waited < _time_to_complete(state, {each.rank for each in failed}):
        return state
    return _begin_end(state, fault, event, out)


def _cause(state: Launcher, seen: Sequence[Evidence], failed: Sequence[Evidence], waited: float) -> Fault | None:
    halt, first = state.training.halt, state.ring.part.first
    if state.config.alone or (len(state.machines) == 1 and failed):
        return first_cause(seen, waited)
    if halt is not None and halt.timeout is not None:
        witness = Evidence(halt.rank - first, 0, raised=halt.timeout)
        return first_cause([*seen, witness], waited, first, others_silent=state.group.others_silent)
    fault = first_cause(seen, waited, first, others_silent=True)
    if fault is not None and fault.lateness < OF_A_COLLECTIVE:
        return fault
    # Ranks that still run here may just wait for a machine that is gone.
    return first_cause(failed, waited, first) if halt or (fault and waited >= _FOR_THE_CAUSE) else None


def _with_remedy(state: Launcher, fault: Fault) -> Fault:
    starts, status = state.starts, state.ranks[fault.rank]
    if not (starts.has_trained or state.latest):
        return fault
    is_repeated = starts.begun > 1 and status.step <= starts.steps
    return faults.with_remedy(fault, in_set_up=not status.in_training, is_repeated=is_repeated)


def _time_to_complete(state: Launcher, failed: set[int]) -> float:
    """Seconds that the other ranks and machines get for a savepoint which these ranks wrote before they failed."""
    current = state.rounds.ledger.round
    if current is None or current.phase is machine.Phase.FAILED or not failed <= current.whole or state.training.halt:
        return 0.0
    return min(len(state.machines), 2) + 20 * rounds.usual_pause(state.costs) + 2 * state.costs.mirror


def _identity(fault: Fault) -> str:
    return xxhash.xxh3_64_hexdigest(ascii(fault.identity).encode()) if fault.identity else ""


def _halt_for(state: Launcher, fault: Fault | None) -> Halt:
    past = state.ring.past
    if fault is None or fault.lateness == OF_A_COLLECTIVE:
        return Halt()
    if fault.hung:
        return Halt(overdue=hangs.is_overdue(fault))
    repeated = past.trial is not None or _identity(fault) in past.errors
    return Halt(linger=min(max(state.now - state.group.began, _LINGER[0]), _LINGER[1]) * repeated)


# --- The end of a start


def _begin_end(state: Launcher, fault: Fault | None, event: Polled, out: Effects) -> Launcher:
    state = _enter(control.halt(state, _halt_for(state, fault)), GroupPhase.ENDING)
    state = state.with_group(fault=fault, silent=fault is not None and fault.hung)
    if fault is None or not fault.hung:
        return state
    if hangs.is_overdue(fault):  # any of these may keep the others waiting
        out += [do.DumpStacks(rank, f"it is still in its {stage}") for rank, stage in hangs.late(state, event).items()]
    elif event.processes[fault.rank].code is None and state.ranks[fault.rank].attached:
        for rank in range(len(state.ranks)):  # or a stopped rank would train on with them
            state = state if rank == fault.rank else _kill(state, rank, out)
        out.append(do.DumpStacks(fault.rank, f"it {fault.reason}"))
    return state.with_group(idle_since=state.group.times[fault.rank].moved_at, since=state.now + _TIME_FOR_STACKS)


def _kill(state: Launcher, rank: int, out: Effects) -> Launcher:
    group = state.group
    if rank in group.killed:
        return state
    out.append(do.Kill(rank))
    times = list(group.times)
    times[rank] = times[rank]._replace(dying_at=min(times[rank].dying_at, state.now))
    return state.with_group(killed=group.killed | {rank}, times=tuple(times))


def _reap(state: Launcher, event: Polled, out: Effects) -> tuple[Launcher, bool]:
    """Whether all killed processes are gone, with their workers, which may hold the GPU. Some survive SIGKILL."""
    gone = True
    for rank in sorted(state.group.killed):
        process, waited = event.processes[rank], state.now - state.group.times[rank].dying_at
        if process.code is not None and not process.pids:
            continue
        name = f"rank {state.ring.part.first + rank} (pid {', '.join(map(str, process.pids[:8]))})"
        if waited >= hangs.UNKILLABLE:
            out.append(do.Abandon(rank))
            reason = f"{name} has survived SIGKILL for {waited:.0f} s. It may be stuck in a driver: reboot its machine"
            state = state.with_starts(broken=state.starts.broken or reason)
            continue
        gone = False
        if waited >= _SLOW_TO_DIE:
            text = f"{name} has not ended after SIGKILL. The launcher waits for up to {hangs.UNKILLABLE:g} s"
            state = state.once(("slow to die", state.starts.begun, rank), out, do.Warn(text))
    return state, gone


def _end(state: Launcher, event: Polled, out: Effects) -> Launcher:
    fault, told, settled = state.group.fault, dict(event.raised), True
    for rank, process in enumerate(event.processes):
        is_culprit = fault is not None and fault.lateness < OF_A_COLLECTIVE and rank == fault.rank
        if process.code is None and rank in told and process.at_prompt and rank not in state.group.killed:
            state, settled = state.with_group(since=state.now), False  # a post-mortem debugger
            continue
        patience = _TIME_TO_END * (is_culprit and rank in told)
        if process.code is not None or state.now >= state.group.since + patience:
            state = _kill(state, rank, out)
        settled &= rank in state.group.killed
    state, gone = _reap(state, event, out)
    if not (settled and gone):
        return state
    state = state.with_starts(refusal=event.refusal)
    if fault is None:
        return _down(state, out)
    if state.group.drilled or state.group.timed_out_in_pause:  # it uses up no restart
        return charged(state, 0.0, out)
    out.append(do.Charge(fault.rank))
    return _enter(state, GroupPhase.CHARGING)


def charged(state: Launcher, delay: float | None, out: Effects) -> Launcher:
    """The restart policy has answered."""
    fault = state.group.fault
    assert fault is not None
    status = state.ranks[fault.rank]
    flag = "--setup-timeout" if hangs.is_overdue(fault) else "--collective-timeout"
    failure = Failure(
        "",
        state.ring.part.first + fault.rank,
        fault.reason[:1000],
        _identity(fault),
        fault.lateness,
        delay,
        step=max(status.step, state.saved_step),
        boundary=status.boundary if fault.identity else 0,
        advice=f". If it only needs longer there, raise {flag}" * fault.hung,
    )
    return _down(state.with_starts(failure=failure), out)


def _down(state: Launcher, out: Effects) -> Launcher:
    """No process of the start is left."""
    group, starts, current = state.group, state.starts, state.rounds.ledger.round
    step, trained = max(each.step for each in state.ranks), all(each.running for each in state.ranks)
    moved_at = max((each.moved_at for each in group.times), default=state.now)
    out.append(do.RetireStart(tuple((rank, current.savepoint.slot) for rank in current.writing) if current else ()))
    state = state.with_starts(
        steps=step or starts.steps,
        step=max(step, state.saved_step),
        # Without a fault here, the ranks may have waited for a lost machine since their last step.
        idle_since=min(group.idle_since, state.now if state.config.alone else moved_at),
        has_trained=starts.has_trained or trained,
        was_interrupted=any(each.in_loop for each in state.ranks) if trained else starts.was_interrupted,
        overrun=min(hangs.set_up_limit(state), 1e9) if group.fault and hangs.is_overdue(group.fault) else 0.0,
    )
    times = (RankTimes(-1, state.now),) * len(state.ranks)
    ended = Group(
        since=state.now, began=state.now, times=times, silent=group.silent, fault=group.fault, drilled=group.drilled
    )
    return rounds.ranks_ended(state)._replace(ranks=(RankStatus(),) * len(times), group=ended)


def closed(state: Launcher, out: Effects) -> Launcher:
    """The supervisor has ended all processes."""
    return _enter(_down(state, out), GroupPhase.OVER)


# --- The next start


def _start(state: Launcher, event: Polled, out: Effects) -> Launcher:
    plan = state.ring.start
    assert plan is not None
    if state.training.halt is not None or state.fatal or state.starts.broken:
        return _enter(control.halt(state, Halt()), GroupPhase.DOWN)
    if event.standby_pending or state.now < state.group.since + plan.delay:
        return state
    fault, starts = state.group.fault, state.starts
    culprit = fault.rank if fault and starts.blamed and not state.group.drilled else None
    out.append(do.StartRanks((plan.machines[0].address, plan.rendezvous_port), starts.begun > 0, culprit))
    state = state._replace(group=Group(GroupPhase.RUNNING, state.now, state.now, planned=True))
    return state.with_starts(begun=starts.begun + 1, blamed=False)
