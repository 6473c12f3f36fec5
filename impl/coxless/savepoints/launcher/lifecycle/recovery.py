"""A launcher between two starts. In each iteration of the crew all report, prepare one plan, and vote on it."""

from dataclasses import replace

from coxless.launcher.records import Machine
from coxless.savepoints import machine
from coxless.savepoints.launcher.lifecycle import checkpoints, commits, control, ending, planning, rounds, tasks
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import CrewTask, Effects, Order, Target
from coxless.savepoints.launcher.lifecycle.notices import Halt
from coxless.savepoints.launcher.lifecycle.planning import Fallback
from coxless.savepoints.launcher.lifecycle.state import Control, GroupPhase, Launcher, Phase
from coxless.savepoints.records import Absence, Action, Candidate, Copy, Ending, Outcome, Pause, Plan, Report

_ATTEMPTS = 10
"""So many plans in a row may fail on this machine, before it ends the job."""
_FOLDER_ATTEMPTS = 3
"""So often a machine that joins tries the checkpoint folder."""
_MIRROR_ATTEMPTS = 3
"""So many may fail to mirror a candidate, before the job goes on without it."""


def next_task(state: Launcher, out: Effects) -> Launcher:
    """Report, prepare the plan, or vote."""
    ring = state.ring
    if state.now < ring.not_before:
        return state
    has_waited = state.leaving or ring.has_joiner or state.now >= state.recovery.wait_until
    if ring.doomed or (ring.phase is Phase.WAITING and has_waited):
        return tasks.begin(state, do.Vote(ok=False), out)
    if state.recovery.agenda:
        if isinstance(state.recovery.agenda[0], do.OpenFolder) and checkpoints.running(state):
            return state
        if isinstance(task := state.recovery.agenda[0], do.Load) or (isinstance(task, do.Pull) and task.slot is None):
            out.append(do.DetachSlots())  # the free slots make room
        return tasks.begin(state.with_recovery(agenda=state.recovery.agenda[1:]), task, out)
    if ring.phase is Phase.REPORTING and _may_report(state):
        planned = state.recovery.plan.machines if state.recovery.plan else ()
        known = tuple(each for each in planned if each.member in ring.view.members)
        return tasks.begin(state.with_recovery(report=(report := _report(state))), do.SendReport(report, known), out)
    if ring.phase is Phase.PREPARING and (plan := state.recovery.plan) is not None:
        if plan.rendezvous_port and not _are_down(state):
            return control.halted(state, Halt())
        if plan.completes and state.checkpoints.order is not None and not state.leaving:
            return state  # the next plan looks into the folder
        number = plan.saved.number if plan.saved and plan.action is Action.COMMIT else None
        return tasks.begin(state, do.Vote(ok=True, number=number), out)
    return state


def task_ended(state: Launcher, task: CrewTask | None, result: on.TaskResult, out: Effects) -> Launcher:
    """Take the result of a task."""
    match task, result:
        case do.Vote(ok), on.Decided(decision):
            state = state.with_ring(phase=Phase.REPORTING).with_recovery(agenda=())
            if ok and decision.committed and decision.same_members and state.recovery.plan is not None:
                return _accept(state, state.recovery.plan, out)
            return commits.missed(state, out) if decision.missed else state
        case _, on.Reported(reports):
            return _plan(state.with_recovery(reports=reports), None)
        case _, on.FolderOpened(fallback):
            return _plan(state, fallback)
        case do.OpenFolder(), on.TaskFailed(reason):
            return _plan(state, Fallback(error=reason, unread=True))
        case _, on.Planned(plan):
            return _prepare(state.with_recovery(plan=plan), plan, out)
        case do.Pull(saved, part, slot=None), on.TaskDone(size=size):
            return state.holding(saved, part, committed=True).with_costs(size=max(size, state.costs.size))
        case do.Pull() as pull, on.TaskDone() as done:
            return commits.mirrored(state, pull, done)
        case _, on.TaskDone(size=size):
            return state.with_costs(size=max(size, state.costs.size))
        case do.Load(name), on.TaskFailed(reason, on.Trouble.DAMAGED):
            state = state.with_recovery(damaged=(*state.recovery.damaged, (name, reason)))
        case do.CheckFolder(joins=True), on.TaskFailed(reason) as failed if _is_lasting(state, failed):
            advice = "'coxless doctor --checkpoint FOLDER' tests the storage"
            out.append(do.Warn(f"this machine cannot write to the checkpoint folder: {reason}. {advice}"))
            state = state.with_recovery(folder_trouble=reason)
        case _, on.TaskFailed() as failed:
            state = _failed(state, failed, out)
    return state.with_ring(doomed=True)


def note_absence(state: Launcher, decision: on.Decision) -> Launcher:
    """Remember until the next start that the job may have gone on without this launcher."""
    if decision.store_lost:
        return state.with_recovery(absence=Absence.STORE_LOST)
    return state.with_recovery(absence=Absence.LEFT_BEHIND) if decision.missed and not decision.moved else state


def _is_lasting(state: Launcher, failed: on.TaskFailed) -> bool:
    """Whether a joiner gives the checkpoint folder up. One throttled request must not cost a replacement."""
    has_hung = state.now - state.ring.moved_at > tasks.FOR_A_JOINER
    return failed.trouble is on.Trouble.FATAL or has_hung or state.recovery.failures + 1 >= _FOLDER_ATTEMPTS


def _failed(state: Launcher, failed: on.TaskFailed, out: Effects) -> Launcher:
    failures = state.recovery.failures + 1
    if failed.trouble is on.Trouble.FATAL or state.config.alone:
        return state._replace(fatal=failed.reason)
    out.append(do.Warn(f"this machine cannot get ready: {failed.reason}"))
    if failures >= _ATTEMPTS:
        return state._replace(fatal=f"{state.ring.view.me} has failed {_ATTEMPTS} times to get ready: {failed.reason}")
    if failures >= _MIRROR_ATTEMPTS:
        state = rounds.fail(state, failed.reason)
    return state.with_recovery(failures=failures).with_ring(not_before=state.now + 0.5 * min(failures - 1, 4) ** 2)


# --- The report and the plan


def _are_down(state: Launcher) -> bool:
    """A machine that leaves hands over while the script's handlers of SIGTERM run."""
    return state.group.phase is GroupPhase.DOWN or state.leaving


def _is_unplanned(state: Launcher) -> bool:
    return not (_are_down(state) or state.ring.start or state.training.halt)


def _may_report(state: Launcher) -> bool:
    ring = state.ring
    is_whole = state.rounds.facts.saved is not None and all(each.member in ring.view.members for each in state.machines)
    orders = [state.checkpoints.order, *(each.order for each in checkpoints.running(state))]
    is_uploading = any(each and each.saved == state.recovery.uploaded for each in orders)
    if is_uploading and not is_whole and state.recovery.uploaded != state.latest:
        return False  # only the folder can have that savepoint now, and the plan looks there
    return _are_down(state) or _is_unplanned(state)


def _report(state: Launcher) -> Report:
    ring, starts, config, facts = state.ring, state.starts, state.config, state.rounds.facts
    every = f"--savepoint-every {config.every}" if config.every else "no --savepoint-every"
    size = f"a world size of {config.limits.full} (--nnodes times --nproc-per-node)"
    every += f", --resume-from {config.resume_from}" * bool(config.resume_from)
    policy = {"interval": config.checkpoint_interval, "keep": config.keep, "keep-every": config.keep_every}
    every += "".join(f", --checkpoint-{name} {value}" for name, value in policy.items() if value is not None)
    fatal = state.fatal or starts.broken * config.alone
    return Report(
        ring.view.me,
        ring.past,
        state.copies,
        f"{size}, {every} and {'a' if config.checkpoints else 'no'} --checkpoint",
        ran=state.recovery.ran,
        unplanned=_is_unplanned(state),
        leaving=state.leaving,
        waited=state.now - ring.since,
        failure=starts.failure and starts.failure._replace(member=ring.view.me.member),
        refusal=starts.refusal,
        ending=state.end.ending or (Ending(Outcome.FAILED, fatal) if fatal else None),
        damaged=state.recovery.damaged,
        candidate=facts.saved and Candidate(facts.saved, ring.part, facts.place or ""),
        uploaded=state.recovery.uploaded,
        broken=starts.broken,
        set_up=starts.set_up,
        overrun=starts.overrun,
        uptime=state.now - state.costs.began,
        line=config.line,
        absence=state.recovery.absence,
        checkpoints=config.checkpoints,
        entropy=config.entropy,
        folder_trouble=state.recovery.folder_trouble,
    )


def _plan(state: Launcher, fallback: Fallback | None) -> Launcher:
    reports, limits = state.recovery.reports, state.config.limits
    if state.config.alone:  # no other machine can come
        limits = limits._replace(join_timeout=0.0, rejoin_timeout=0.0)
    pause = max((each.pause for each in reports if each.pause), default=None)
    if (plan := planning.plan(reports, limits, fallback)) is None:
        past = planning.past_of(reports)
        check = [do.CheckFolder(past.job, joins=True)] if _has_to_prove_access(state, pause) else []
        return state.with_recovery(agenda=(*check, do.OpenFolder(past)))  # that would take an empty local folder
    publisher = next((each.machine.member for each in reports if each.pause and each.absence is Absence.NONE), "")
    return state.with_recovery(agenda=(do.SendPlan(plan._replace(pause=pause, publisher=publisher)),), reports=())


def _has_to_prove_access(state: Launcher, pause: Pause | None) -> bool:
    """Whether this machine joins a job that has trained. After a failure, the next plan decides."""
    is_new = state.ring.start is None and pause is not None
    return state.config.checkpoints and is_new and not state.recovery.folder_trouble


# --- Following a plan


def _prepare(state: Launcher, plan: Plan, out: Effects) -> Launcher:
    me, saved, pending = state.ring.view.me, plan.saved, state.rounds.facts.saved
    is_pending = saved is not None and pending is not None and saved.number == pending.number
    state = state.with_facts(confirmed=True) if is_pending else rounds.fail(state, rounds.ENDED)
    if is_pending and (plan.uploads or plan.action is Action.END):
        state = state.with_recovery(uploaded=saved)
    if plan.action is Action.END:
        out.append(do.TellPlan(plan, state.ring.start is None))
        return ending.begin(_blamed(state, plan), plan, me)
    state, agenda = _upload(state, plan, me), list[CrewTask]()
    if plan.action in (Action.START, Action.LOAD) and _has_to_prove_access(state, plan.pause):
        agenda.append(do.CheckFolder(plan.past.job, joins=True))
    elif state.config.checkpoints and (plan.checkpoint or (plan.action is Action.START and saved is None)):
        agenda += [do.CheckFolder(plan.past.job)] * (len(plan.machines) > 1)
    if plan.action is Action.START:
        agenda.append(do.Probe(plan.machines))
    if plan.action is Action.COMMIT:
        agenda += filter(None, [commits.mirror_of(state)] * is_pending)
    elif saved is not None and plan.action is Action.LOAD:
        agenda.append(do.Load(plan.checkpoint, saved, plan.kept_by(me)))
    elif saved is not None:
        state, lacking = state.holding(saved, committed=True), set(plan.kept_by(me)) - set(state.parts_of(saved))
        for part, sources, _ in plan.parts:
            if part in lacking:
                agenda.append(do.Pull(saved, part, plan.machines[sources[state.recovery.failures % len(sources)]]))
    if plan.rendezvous_port and plan.machines[0] == me:
        agenda.append(do.Listen())
    return state.with_ring(phase=Phase.PREPARING).with_recovery(agenda=tuple(agenda))


def _upload(state: Launcher, plan: Plan, me: Machine) -> Launcher:
    """Begin the plan's uploads at once: a hand-over may outlast the grace of the machine that leaves."""
    parts = tuple(part for part, place in plan.uploads if plan.machines[place] == me)
    if not (state.config.checkpoints and parts and plan.saved):
        return state
    return state.with_checkpoints(order=Order(Target.CHECKPOINT, plan.saved, parts))


def _blamed(state: Launcher, plan: Plan) -> Launcher:
    member = state.ring.view.me.member
    is_cause = (plan.cause is not None and plan.cause.member == member) or dict(plan.departures).get(member)
    return state.with_starts(blamed=True) if is_cause else state


def _accept(state: Launcher, plan: Plan, out: Effects) -> Launcher:
    ring, saved, report = state.ring, plan.saved, state.recovery.report
    assert report is not None
    if plan.action is Action.COMMIT:  # the next plan judges the start
        state = state.with_recovery(failures=0)
        return rounds.commit(state, saved.step, out) if saved and state.rounds.facts.confirmed else state
    present = {each.secret for each in plan.machines}
    lost = state.recovery.ran and any(each.secret not in present for each in state.machines)
    if plan.cause is not None or lost or any(reason for _, reason in plan.departures):
        state = state.with_costs(failures=state.costs.failures + 1)
    state = _blamed(state, plan).with_ring(past=plan.past)
    state = state.with_recovery(ran=plan.action is Action.START or state.config.alone, failures=0)
    if plan.rendezvous_port or not report.unplanned:  # else the failure has come after the report
        state = state.with_starts(failure=None, refusal="")
    out.append(do.TellPlan(plan, ring.start is None))
    if (reason := dict(plan.departures).get(report.machine.member)) is not None:
        return ending.depart(state, reason)
    if plan.action is Action.WAIT:
        return _wait(state, plan, report.machine, out)
    state = _adopt(state, plan, report.machine, out)
    return _begin_start(state, plan, report.machine, out) if plan.action is Action.START else state


def _wait(state: Launcher, plan: Plan, me: Machine, out: Effects) -> Launcher:
    """Meanwhile the savepoint goes to the checkpoint folder, since more machines may go."""
    is_whole = plan.saved is not None and planning.is_whole(plan.saved, [each.part for each in plan.parts])
    if state.config.checkpoints and plan.saved and is_whole and plan.written_by(me):
        state = state.with_checkpoints(order=Order(Target.CHECKPOINT, plan.saved, plan.written_by(me)))
    if state.recovery.absence is Absence.STORE_LOST and not state.config.checkpoints:
        state = ending.save_meanwhile(state, out)
    return state.with_ring(phase=Phase.WAITING).with_recovery(wait_until=state.now + plan.delay)


def _adopt(state: Launcher, plan: Plan, me: Machine, out: Effects) -> Launcher:
    """Keep only what the plan gives this machine."""
    if state.rounds.facts.saved is not None:  # left open, the next start would vote on it without its slots
        state = rounds.drop(state.with_facts(saved=None, reason="that step is loaded from its checkpoint"), out)
    saved, ledger, loaded = plan.saved, state.rounds.ledger, plan.action is Action.LOAD
    parts = plan.kept_by(me)
    if loaded or saved != state.latest:
        out.append(do.Adopted(saved, loaded))
    if loaded or saved != state.latest or (saved and set(state.parts_of(saved)) != set(parts)):
        out.append(do.DetachSlots())
        committed = saved and machine.Savepoint(saved.number, ledger.pinned or 0, saved.tick)
        state = state.with_rounds(ledger=replace(ledger, committed=committed))
    if loaded:
        state = state.with_checkpoints(complete=saved)
    state = state.with_recovery(uploaded=None, absence=Absence.NONE)
    return state._replace(copies=(Copy(saved, parts),) if saved else (), latest=saved)


def _begin_start(state: Launcher, plan: Plan, me: Machine, out: Effects) -> Launcher:
    ring, place = state.ring, plan.machines.index(me)
    part = planning.parts_of(plan.machines)[place]
    out.append(do.BeginStart(plan, part))
    moved = ring.start is None or (part, plan.past.size) != (ring.part, ring.start.past.size)
    state = rounds.begin(state, plan.cause.boundary if plan.cause else 0, moved=moved).with_checkpoints(asked=None)
    name = f"{plan.past.job} {plan.past.plans} {ring.view.epoch}"
    state = state.with_ring(phase=Phase.TRAINING, start=plan, name=name, place=place, part=part)
    state = state._replace(control=Control(state.control.task, archived=state.checkpoints.complete))
    state = state.with_training(abort_untold=False, cut_for=0.0).with_recovery(folder_trouble="")
    if not plan.rendezvous_port:
        return state.with_group(planned=state.group.phase is not GroupPhase.DOWN)
    return state if state.leaving else state.with_training(halt=None).with_group(phase=GroupPhase.DUE, since=state.now)
