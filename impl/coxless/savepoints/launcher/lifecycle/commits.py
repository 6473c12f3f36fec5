"""A launcher during one start: it mirrors the machine before it, and votes on each savepoint.

A yes means: my slots are whole, and I have those of the machine before me, of the same tick. Ticks only grow, so if all
machines of the ring vote yes in one iteration, they mean the same savepoint, and each part of it is on two of them.
"""

from coxless.savepoints import machine
from coxless.savepoints.launcher.lifecycle import control, rounds, tasks
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import CrewTask, Effects
from coxless.savepoints.launcher.lifecycle.notices import Abort, Announce, Expect, Halt, Obstacle
from coxless.savepoints.launcher.lifecycle.planning import parts_of
from coxless.savepoints.launcher.lifecycle.state import QUICK, Launcher, Phase, Stage

_RETRY = 0.1


def next_task(state: Launcher, out: Effects) -> Launcher:
    """Take the open round one stage further, or vote no."""
    ring, facts = state.ring, state.rounds.facts
    if state.training.halt is not None or ring.doomed:
        if state.control.untold is not None and state.now - state.training.halted_at < QUICK:
            return state  # its notice says more than the vote
        return tasks.begin(state, do.Vote(ok=False, runs=state.training.halt is None), out)
    ledger, whole = machine.vote(state.rounds.ledger)
    if ledger.round is None or whole is None or state.now < ring.not_before:
        return state
    tick = ledger.round.savepoint.tick
    if not whole:
        if tick <= ledger.aborted and not state.training.abort_untold:
            return rounds.drop(state, out)
        # Until all have answered: a machine that has missed it would vote for this savepoint again and again.
        abort = do.Send(ring.name, Abort(tick, facts.reason or rounds.PASSED))
        return tasks.begin(state.with_training(abort_untold=True), abort, out)
    if (pull := mirror_of(state)) is not None:
        task = do.Send(ring.name, Expect(tick), pull.peer) if facts.stage is Stage.WHOLE else pull
        return tasks.begin(state, task, out)
    if ring.place == 0 and facts.stage is not Stage.ANNOUNCED:
        return tasks.begin(state, do.Send(ring.name, Announce(tick, facts.step)), out)
    if state.control.agreed or facts.saved is None:  # all have to get `Archive` while they hold the same savepoint
        return state
    return tasks.begin(state.with_rounds(ledger=ledger), do.Vote(ok=True, number=facts.saved.number), out)


def mirror_of(state: Launcher) -> do.Pull | None:
    """The copy that the whole round still needs. A ring of one needs none."""
    saved, current, before = state.rounds.facts.saved, state.rounds.ledger.round, state.ring.place - 1
    if saved is None or current is None or (part := parts_of(state.machines)[before]) in state.parts_of(saved):
        return None
    return do.Pull(saved, part, state.machines[before], current.savepoint.slot)


def mirrored(state: Launcher, pull: do.Pull, done: on.TaskDone) -> Launcher:
    """That copy is here."""
    return state.holding(pull.saved, pull.part, committed=False).with_facts(stage=Stage.MIRRORED, cost=done.cost)


def task_ended(state: Launcher, task: CrewTask | None, result: on.TaskResult, out: Effects) -> Launcher:
    """Take the result of a task."""
    facts = state.rounds.facts
    match task, result:
        case do.Vote(ok), on.Decided(decision):
            return _decided(state, decision, out, voted_yes=ok)
        case do.Send(notice=Abort()), on.TaskDone():
            return rounds.drop(control.heard(state).with_training(abort_untold=False).with_ring(doomed=True), out)
        case do.Send(notice=Abort()), on.TaskFailed():  # the vote shows whether that machine is gone
            return control.unheard(state).with_ring(doomed=True, not_before=state.now + _RETRY)
        case do.Send(notice=Expect(tick)), on.TaskDone(status) if status and status.whole and status.whole[0] == tick:
            matches = status.whole[1] == facts.place
            return state.with_facts(stage=Stage.MATCHED) if matches else rounds.fail(state, rounds.APART)
        case do.Send(notice=Announce()), on.TaskDone():
            return control.heard(state).with_facts(stage=Stage.ANNOUNCED)
        case do.Pull() as pull, on.TaskDone() as done:
            return mirrored(state, pull, done).with_costs(mirror=state.now - facts.whole_at)
        case _, on.TaskFailed(obstacle=obstacle) if _is_irreplaceable(state, obstacle):
            return state.with_ring(not_before=state.now + QUICK / 2)
        case _, on.TaskFailed(reason):
            return rounds.fail(state, reason)
    return state


def _is_irreplaceable(state: Launcher, obstacle: Obstacle | None) -> bool:
    """Whether to keep a round whose mirror has failed. If the start ends first, the next plan takes the round over."""
    facts = state.rounds.facts
    if obstacle is not None:
        return obstacle is Obstacle.START_ENDED
    return (facts.final or facts.last) and state.now - facts.whole_at < tasks.NAMED_AFTER + state.costs.mirror


def _decided(state: Launcher, decision: on.Decision, out: Effects, *, voted_yes: bool) -> Launcher:
    facts = state.rounds.facts
    if voted_yes and decision.committed and facts.saved is not None:
        state = rounds.commit(state, dict(state.rounds.announced).get(facts.saved.tick, facts.step), out)
    elif voted_yes:
        state = state.with_rounds(ledger=machine.outvoted(state.rounds.ledger))
    elif facts.stage is Stage.MATCHED:
        state = state.with_facts(stage=Stage.WHOLE)
    if decision.same_members and decision.all_run:
        return state
    if decision.missed:
        state = missed(state, out)
    elif decision.joined and state.training.halt is None:
        out.append(do.Warn("a machine has joined, so all ranks restart"))
    if not decision.same_members:  # nobody is blamed then
        state = state.with_group(others_silent=False)
    return control.halted(state, Halt()).with_ring(phase=Phase.REPORTING, since=state.now, not_before=0.0)


def missed(state: Launcher, out: Effects) -> Launcher:
    """The crew has gone on without this launcher. The copy of its round stays, since that may be committed."""
    state = rounds.fail(state, rounds.ENDED)
    if state.rounds.facts.saved is None:
        return state
    out.append(do.DetachSlots())
    return rounds.drop(state.with_facts(saved=None), out)
