"""States of a launcher, for tests of one rule or driver. Each machine has two ranks, and the time is 1000."""

from dataclasses import replace

from coxless.launcher.records import Machine
from coxless.savepoints import machine
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.planning import Limits, parts_of
from coxless.savepoints.launcher.lifecycle.state import GroupPhase, Launcher, Phase, RankTimes
from coxless.savepoints.machine import Ledger, Round, Saved, Savepoint
from coxless.savepoints.records import Action, Copy, Past, Placed, Plan

MACHINES = tuple(Machine(f"m{n}", 2 * n, 2, f"h{n}", "127.0.0.1", secret=f"s{n}") for n in range(4))
PARTS = parts_of(MACHINES)
OLD, SAVED, NEXT = (Saved(7000 + step, 1000 + step, step, 8) for step in (300, 400, 500))
LIMITS = Limits(8, 4, join_timeout=300.0, rejoin_timeout=70.0, timeout=600.0)
TRAINS = on.RankStatus(1450, 1449, 450, in_loop=1, ready=1, in_training=1, past_set_up=1, attached=True, running=True)
ALIVE = on.Process(pids=(77,))


def plan_of(action=Action.START, machines=4, **fields):
    """Each machine keeps its part of `SAVED`, and that of the one before."""
    keepers = [(place, (place + 1) % machines) for place in range(machines)]
    parts = tuple(map(Placed, PARTS, keepers, keepers, strict=False))
    return Plan(action, Past("job", 5, machines, 2 * machines), MACHINES[:machines], SAVED, parts)._replace(**fields)


def training(place=3, machines=4, **config):
    """A launcher whose ranks have run for 100 s, and have committed `SAVED`."""
    plan, part = plan_of(machines=machines), PARTS[place]
    view = on.View(MACHINES[place], tuple(f"m{n}" for n in range(machines)))
    state = Launcher.new(range(*part), "job", 200.0)._replace(now=1000.0, ranks=(TRAINS, TRAINS), latest=SAVED)
    return (
        state._replace(config=on.Config(LIMITS, **config), copies=(Copy(SAVED, (part,)),))
        .with_ring(phase=Phase.TRAINING, past=plan.past, start=plan, name="start 5", place=place, view=view)
        .with_group(phase=GroupPhase.RUNNING, planned=True, began=900.0, times=(RankTimes(1450, 1000.0),) * 2)
        .with_rounds(ledger=Ledger(2, Savepoint(1, 0, SAVED.tick)), next_at=1e6)
        .with_recovery(plan=plan, ran=True)
        .with_starts(begun=1)
    )


def with_round(state, whole=(0, 1), writing=(), phase=machine.Phase.OPEN, **facts):
    """These ranks have just written `NEXT`."""
    current = Round(Savepoint(2, 1, 1500), phase, frozenset(writing), frozenset(whole))
    state = state.with_rounds(ledger=replace(state.rounds.ledger, round=current)).with_facts(step=500, at=state.now)
    if len(whole) == 2:
        state = state.with_facts(saved=NEXT, whole_at=state.now).holding(NEXT, state.ring.part, committed=False)
    return state.with_facts(**facts)


def with_ranks(state, *ranks, **fields):
    changed = (each._replace(**fields) if rank in ranks else each for rank, each in enumerate(state.ranks))
    return state._replace(ranks=tuple(changed))


def later(state, seconds):
    return state._replace(now=state.now + seconds)


def after(rule, *arguments):
    """The state that a rule returns."""
    return rule(*arguments, [])


def effects(rule, *arguments):
    rule(*arguments, out := [])
    return out


def begins_after(seconds, state, holds):
    """Whether a condition on the state is false until so much later, and true from then on, even much later."""
    delays = 0, seconds - 0.01, seconds + 0.01, seconds + state.now, 2 * state.now
    return [bool(holds(later(state, each))) for each in delays] == [False, False, True, True, True]
