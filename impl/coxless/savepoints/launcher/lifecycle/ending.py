"""The end of a launcher: the newest whole state goes to the checkpoint folder, to a rescue folder, or to its peers.

If the checkpoint folder fails, the state is rescued first. The members then pause, vote on another try, and go back to
WRITING. A launcher that has lost its crew goes back to RESCUING by itself.
"""

from coxless.launcher.records import Machine
from coxless.savepoints.launcher.lifecycle import checkpoints, commits, control, evidence, retries, tasks
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import CrewTask, Effects, Order, Target
from coxless.savepoints.launcher.lifecycle.notices import Halt
from coxless.savepoints.launcher.lifecycle.planning import is_whole
from coxless.savepoints.launcher.lifecycle.state import Launcher, Phase
from coxless.savepoints.records import Ending, Outcome, Plan

WITHOUT_STATE = 5.0
"""Seconds that a launcher takes to leave if nothing depends on it."""


def begin(state: Launcher, plan: Plan, me: Machine) -> Launcher:
    """The plan ends the job. Each machine writes its parts, and then the first sees that they are all there."""
    assert plan.ending is not None
    if plan.ending.outcome is not Outcome.STOPPED:  # a machine that comes now can take that job over
        state = state.with_end(ending=plan.ending).with_final(plan.saved)
    return _write(state, plan, me)


def _write(state: Launcher, plan: Plan, me: Machine) -> Launcher:
    if state.config.checkpoints and plan.saved is not None and (parts := plan.written_by(me)):
        state = state.with_checkpoints(order=Order(Target.CHECKPOINT, plan.saved, parts))
    return state.with_ring(phase=Phase.WRITING).with_end(result=plan.ending, orders=())


def depart(state: Launcher, reason: str) -> Launcher:
    """The machines that stay have the savepoint. reason: why this one is left out; "" if it was stopped."""
    result = Ending(Outcome.FAILED, f"this machine is left out: {reason}") if reason else Ending(Outcome.STOPPED)
    return _leave(state.with_end(result=result, vacates=True))


def crew_lost(state: Launcher, event: on.CrewLost) -> Launcher:
    """This launcher cannot take part any more. Whatever the cause, the savepoint must not go with it."""
    ring, known, may_write = state.ring, state.end.ending, not event.obsolete
    state = control.halted(state, Halt(finished=event.finished)).with_ring(task=None)
    state = state.with_retries(verdict=None, are_over=state.end.retries.are_over or not may_write)
    if ring.phase in (Phase.RESCUING, Phase.LEAVING, Phase.LEFT):
        return state.with_ring(phase=Phase.LEFT) if isinstance(ring.task, do.Leave) else state
    result = known if known and not event.superseded else Ending(Outcome.FAILED, event.reason)
    state = state.with_end(result=result, vacates=event.superseded)
    return _rescue(state) if may_write else _rescue_locally(state)


def save_meanwhile(state: Launcher, out: Effects) -> Launcher:
    """Write the last commit to the rescue folder. The checkpoint folder may be in use by the other machines."""
    order = next(reversed(held(state)), None)
    if order is None or state.checkpoints.order is not None or _is_kept(state, order):
        return state
    out.append(do.TellRescue(order, interim=True))
    return state.with_checkpoints(order=order)


def next_task(state: Launcher, out: Effects) -> Launcher:
    """Try the next way to keep the state, vote, or leave."""
    ring = state.ring
    if ring.phase is Phase.LEAVING:
        # After a hand-over a spare waits for this place, and the others have these parts.
        is_late = state.end.vacates and state.now - ring.since >= WITHOUT_STATE
        if (checkpoints.running(state) or state.checkpoints.order) and not is_late:
            return state
        complete = state.checkpoints.complete
        if state.end.retries.failures and complete and all(evidence.is_confirmed(state, e.saved) for e in held(state)):
            out.append(do.Warn(f"the checkpoint folder works again, and has step {complete.step}"))
        leave = do.Leave(state.end.result if state.end.together else None)
        return tasks.begin(evidence.checked_result(state), leave, out)
    if ring.phase is Phase.LEFT or state.checkpoints.order is not None:
        return state
    if ring.phase is Phase.RETRYING:
        return _retry(state, out)
    if orders := [each for each in state.end.orders if not _is_kept(state, each)]:
        return state.with_checkpoints(order=orders[0]).with_end(orders=tuple(orders[1:]))
    if ring.phase is Phase.WRITING:
        return tasks.begin(state, do.Vote(ok=True), out)
    wanted = _everything(state) if ring.phase is Phase.SECURING else _held(state)
    if ring.phase is Phase.RESCUING and (state.end.retries.verdict is not None or _retries_alone(state)):
        return _pause(state, out)
    if ring.phase is Phase.RESCUING or not state.config.checkpoints:  # else the folder is tried again
        out += [do.TellRescue(each) for each in wanted if _is_rescued(state, each)]
    lost = [each for each in wanted if not _is_kept(state, each)]
    if ring.phase is Phase.SECURING:
        is_only_rescued = state.config.checkpoints and any(_is_rescued(state, each) for each in wanted)
        return tasks.begin(state, do.Vote(ok=not (lost or is_only_rescued), runs=is_only_rescued), out)
    if lost and state.end.result is not None:
        text = f"the state of step {lost[0].saved.step} is lost, since no folder has taken it"
        out.append(do.Warn(text))
        state = state.with_end(result=Ending(Outcome.FAILED, state.end.result.reason or text))
    return _leave(state)


def task_ended(state: Launcher, task: CrewTask | None, result: on.TaskResult, out: Effects) -> Launcher:
    """Take the result of a task."""
    ring, plan = state.ring, state.recovery.plan
    if isinstance(task, do.Leave):
        return state.with_ring(phase=Phase.LEFT)
    if not isinstance(result, on.Decided) or plan is None or ring.phase is Phase.LEFT:
        return state
    if not result.decision.same_members or (ring.phase is Phase.WRITING and not result.decision.committed):
        state = commits.missed(state, out) if result.decision.missed else state
        return state.with_ring(phase=Phase.REPORTING).with_end(result=None).with_retries(verdict=None)
    decision, verdict = result.decision, state.end.retries.verdict
    if ring.phase is Phase.WRITING:
        return _secure(state)
    if ring.phase is Phase.RETRYING and verdict is not None:
        if decision.committed or not decision.all_run:
            return _secured(state.with_retries(are_over=True), plan, verdict, out)
        return _write(state.with_checkpoints(failed=False), plan, ring.view.me)
    if decision.committed or not state.config.checkpoints:
        return _secured(state, plan, decision, out)
    state = state.with_retries(verdict=decision)
    has_no_rescue = verdict is None and not decision.all_run and ring.view.members[1:]
    return _rescue(state) if has_no_rescue else _pause(state, out)


def _secure(state: Launcher) -> Launcher:
    """All have written. The first member completes the checkpoint, or else rescues the state."""
    failed, orders = state.checkpoints.failed, list[Order]()
    may_hang = failed and (state.leaving or bool(state.checkpoints.writes))
    for rescue in _everything(state):
        if state.config.checkpoints and not may_hang:
            orders.append(Order(Target.CHECKPOINT, rescue.saved, (), read_only=failed))
        if state.end.retries.verdict is None:
            # Its own parts first: if the grace runs out meanwhile, the others' backups have the rest.
            if rescue.remote and (parts := state.parts_of(rescue.saved)):
                orders.append(rescue._replace(parts=parts, remote=()))
            orders.append(rescue)
    return state.with_ring(phase=Phase.SECURING).with_end(orders=tuple(orders))


def _pause(state: Launcher, out: Effects) -> Launcher:
    """Count a failed write of the final checkpoint, enter RETRYING, and log the rescue folder and the next try."""
    state = retries.failed(state).with_ring(phase=Phase.RETRYING)
    if (pause := retries.pause(state, retries.stop_at(state))) is None:
        return state
    if rescued := next((each for each in (*_everything(state), *_held(state)) if _is_rescued(state, each)), None):
        state = state.once(("rescued", rescued), out, do.TellRescue(rescued, retries=True))
    deadline, flag = min((retries.timeout_at(state), "--advance-timeout"), (retries.stop_at(state), "--grace"))
    text = f"the last checkpoint is tried again in {pause:.2g} s, and for up to {deadline - state.now:.0f} s ({flag})"
    out.append(do.Warn(f"{text}. Repair the storage meanwhile"))
    return state


def _retry(state: Launcher, out: Effects) -> Launcher:
    """Once the pause is over, vote on another try of the final checkpoint; a launcher without a crew just tries.

    The retries end if all members are stopping (all vote `ok`), or if one has timed out (`runs` is false).
    """
    own, pause = state.end.retries, retries.pause(state, retries.stop_at(state))
    is_awaited = own.verdict is not None and state.ring.doomed
    if pause is not None and state.now < own.failed_at + pause and not is_awaited:
        return state
    if own.verdict is None:
        return _rescue(state)
    has_time = retries.pause(state) is not None
    return tasks.begin(state, do.Vote(ok=has_time and pause is None, runs=has_time), out)


def _retries_alone(state: Launcher) -> bool:
    """Whether this launcher retries the final checkpoint without a vote. One cut off from a running job does not."""
    end = state.end
    if not state.config.checkpoints or not (end.ending or end.together or state.leaving):
        return False
    is_unwritten = state.checkpoints.failed and not all(_is_checkpointed(state, each) for each in _held(state))
    awaits_others = end.retries.failures > 0 and evidence.unconfirmed_result(state) is not None
    return (is_unwritten or awaits_others) and retries.pause(retries.failed(state), retries.stop_at(state)) is not None


def _secured(state: Launcher, plan: Plan, decision: on.Decision, out: Effects) -> Launcher:
    """The first member has voted: yes if the state is where the user wants it, no with `runs` if it is only rescued."""
    view, facts, saved = state.ring.view, state.rounds.facts, plan.saved
    state = state.with_end(together=True).with_retries(verdict=None)
    if not (decision.committed or decision.all_run):  # a ring of one has tried both folders
        return _rescue(state) if view.members[1:] else state.with_ring(phase=Phase.RESCUING)
    if saved is None:
        return _leave(state)
    if not is_whole(saved, [each.part for each in plan.parts]):  # a machine that is cut off may have rescued the rest
        return _leave(state) if state.config.checkpoints and not state.checkpoints.failed else _rescue(state)
    if facts.confirmed:
        out += [do.Recount(facts.step, saved.step), do.Committed(saved, facts.at, facts.size, facts.pause)]
    if view.members[0] == view.me.member:
        for order in () if decision.committed else _everything(state):
            state = state.once(("rescued", order), out, do.TellRescue(order))
        return _leave(state)
    if not decision.committed:
        out.append(do.Warn(f"the log of {plan.machines[0]} says where the state of step {saved.step} is"))
    elif not state.config.checkpoints:
        state = state.with_checkpoints(gathered=saved if evidence.needs_state(state) else None)
    elif not evidence.is_confirmed(state, saved):
        state = state.with_checkpoints(complete=saved)
    return _leave(state)


def _is_checkpointed(state: Launcher, order: Order) -> bool:
    """Whether the checkpoint folder has these parts. All the parts of a savepoint count only with their commit."""
    if evidence.is_confirmed(state, order.saved):
        return True
    return not is_whole(order.saved, order.parts) and checkpoints.has(state, order._replace(target=Target.CHECKPOINT))


def _is_rescued(state: Launcher, order: Order) -> bool:
    return checkpoints.has(state, order) and not _is_checkpointed(state, order)


def _is_kept(state: Launcher, order: Order) -> bool:
    return checkpoints.has(state, order) or _is_checkpointed(state, order)


def _everything(state: Launcher) -> list[Order]:
    """On the first member: the rescue of all parts of the plan's savepoint, wherever they are."""
    plan, view = state.recovery.plan, state.ring.view
    if plan is None or plan.saved is None or view.members[0] != view.me.member or not evidence.needs_state(state):
        return []
    parts, here = tuple(each.part for each in plan.parts), state.parts_of(plan.saved)
    remote = tuple((part, plan.machines[sources[0]]) for part, sources, _ in plan.parts if part not in here)
    return [Order(Target.RESCUE, plan.saved, parts, remote)] * is_whole(plan.saved, parts)


def _held(state: Launcher) -> list[Order]:
    return held(state) if evidence.needs_state(state) else []


def held(state: Launcher) -> list[Order]:
    """The rescue of what this machine has, the newest first: of a confirmed round, and of the last commit."""
    facts, uploaded = state.rounds.facts, state.recovery.uploaded
    committed = [each for each in state.copies if each.committed and each.parts]
    committed.sort(key=lambda each: each.saved.tick)
    orders = [Order(Target.RESCUE, each.saved, each.parts) for each in committed[-1:]]
    if facts.saved is not None and (facts.confirmed or len(state.machines) == 1):
        # The uploaded one has the plan's step.
        saved = uploaded if uploaded and uploaded.number == facts.saved.number else facts.saved
        orders.insert(0, Order(Target.RESCUE, saved, (state.ring.part,)))
    return orders


def _rescue(state: Launcher) -> Launcher:
    targets = list(Target) if state.config.checkpoints else [Target.RESCUE]
    orders = tuple(each._replace(target=target) for each in _held(state) for target in targets)
    if (last := evidence.unconfirmed_result(state)) is not None:  # another machine may write the last part meanwhile
        orders += (Order(Target.CHECKPOINT, last, (), read_only=True),)
    return state.with_ring(phase=Phase.RESCUING).with_end(orders=orders)


def _rescue_locally(state: Launcher) -> Launcher:
    """Rescue the state unless the folder has a checkpoint as new: the successor may belong to another job."""
    orders = _held(state)
    if orders and state.config.checkpoints:
        orders.insert(0, Order(Target.CHECKPOINT, orders[0].saved, (), read_only=True))
    return state.with_ring(phase=Phase.RESCUING).with_end(orders=tuple(orders))


def _leave(state: Launcher) -> Launcher:
    return control.halted(state, Halt()).with_ring(phase=Phase.LEAVING, since=state.now)
