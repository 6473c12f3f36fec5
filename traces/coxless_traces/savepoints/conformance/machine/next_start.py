"""Asks the launcher's state machine whether it starts its ranks again, and from which savepoint."""

from functools import lru_cache

from coxless.launcher.records import Machine
from coxless.savepoints import machine
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.notices import Halt
from coxless.savepoints.launcher.lifecycle.planning import Fallback, Limits
from coxless.savepoints.launcher.lifecycle.state import GroupPhase, Launcher
from coxless.savepoints.launcher.lifecycle.transition import transition

_MOST_TASKS = 20


@lru_cache(maxsize=1024)
def next_start(ledger: machine.Ledger) -> do.BeginStart | None:
    """Ask the launcher's state machine how it would restart its ranks after they have ended, and return its command.

    `ledger` is the launcher's bookkeeping of savepoints. Returns None if the launcher must first commit or abort a
    savepoint that is in progress.
    """
    first = _first_start(ledger.ranks)
    state = first.with_rounds(ledger=ledger).with_group(phase=GroupPhase.DOWN).with_training(halt=Halt())
    if (last := ledger.committed) is not None:
        saved = machine.Saved(last.number, last.tick, last.tick, ledger.ranks)
        state = state.holding(saved, state.ring.part, committed=True)._replace(latest=saved)
    if ledger.round is not None and ledger.round.phase is machine.Phase.VOTED:
        state = state.with_ring(task=do.Vote(ok=True))  # its decision is a later step of the model
    _, effect = _run(state)
    return effect if isinstance(effect, do.BeginStart) else None


def _first_start(ranks: int) -> Launcher:
    config = on.Config(Limits(ranks, ranks, 0.0, 0.0, 0.0), alone=True)
    state, _ = transition(Launcher.new(range(ranks), "replay", 0.0), on.Protected(config, started=False))
    return _run(state)[0]


def _run(state: Launcher) -> tuple[Launcher, do.BeginStart | do.Committed | do.NotCommitted | None]:
    """Step the launcher's state machine until it starts the ranks, commits or aborts a savepoint, or only waits.

    Returns the new state and the effect that says which of these it did; the effect is None if it only waits.
    """
    for _ in range(_MOST_TASKS):
        state, effects = transition(state, on.CrewIdle())
        if task := next((each for each in effects if isinstance(each, do.CrewTask)), None):
            state, more = transition(state, _result(state, task))
            effects += more
        for each in effects:
            if isinstance(each, do.BeginStart | do.Committed | do.NotCommitted):
                return state, each
    return state, None


def _result(state: Launcher, task: do.CrewTask) -> on.TaskResult:
    """Return a simulated result for a launcher's `task`, such as a join or a vote, in a fault-free one-machine job."""
    view = on.View(Machine("only", 0, len(state.ranks)), ("only",))
    match task:
        case do.Join():
            return on.Joined(view)
        case do.Vote(ok):
            return on.Decided(on.Decision(ok, all_run=ok), view)
        case do.SendReport(report):
            return on.Reported((report._replace(rendezvous_port=1),))
        case do.OpenFolder():
            return on.FolderOpened(Fallback())
        case do.SendPlan(plan):
            return on.Planned(plan)
    return on.TaskDone()
