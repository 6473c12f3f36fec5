"""Whether a run violates the property that its trace file names."""

import re

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Goal, State, System, enabled
from coxless_model.runs import names

OWN = "This property is the author's own. The file does not hold its code, so it was not checked again."


def properties(system: System) -> tuple[str, ...]:
    """The names of the system's invariants and goals. One name may stand for both."""
    return tuple(dict.fromkeys((*(each.id for each in system.invariants), *(each.id for each in system.goals))))


def meaning(system: System, name: str, state: State) -> str | None:
    """What the violated property asks for. If an invariant and a goal share the name, the state says which it is."""
    invariants = [each for each in system.invariants if each.id == name]
    violated = [each.meaning for each in invariants if each.check(state) is not None]
    goals = [each.meaning for each in system.goals if each.id == name]
    return next(iter(violated or goals or [each.meaning for each in invariants]), None)


def is_own(system: System, name: str) -> bool:
    """Whether the name is that of a user's property, whose code no trace file holds.

    A letter and a number, such as S3, always means one of the model's, so that a typing error is reported.
    """
    return not re.fullmatch(r"[A-Za-z]\d+", name.strip()) and names.find(name, properties(system)) is None


def objection(system: System, run: Trace, name: str, loop: int | None) -> str | None:
    """Why the run does not violate this property of the system; None if it does.

    Args:
        system: What the run is a run of.
        run: Its states and actions.
        name: One of `properties(system)`.
        loop: The state to which the run returns from its last one. None: it stays in the last one.
    """
    invariants = [each for each in system.invariants if each.id == name]
    if any(each.check(state) is not None for state in reversed(run.states) for each in invariants):
        return None
    goal = next((each for each in system.goals if each.id == name), None)
    if goal is None:
        return "it holds in every state of the run"
    start = len(run.actions) if loop is None else loop
    return _objection_to_lasso(system, Trace(run.states[start:], run.actions[start:]), goal)


def _objection_to_lasso(system: System, cycle: Trace, goal: Goal) -> str | None:
    """The cycle has to miss the goal without an excuse, and be weakly fair, as in checker/liveness.py."""
    if any(map(goal.reached, cycle.states)):
        return "the run reaches that goal"
    if all(map(goal.excused, cycle.states)):
        return "too few ranks are left for that goal to apply"
    owed = set.intersection(*({system.fair(each) for each in enabled(system, state)} for state in cycle.states))
    owed -= {None, *map(system.fair, cycle.actions)}
    for action in enabled(system, cycle.states[-1]):
        if system.fair(action) in owed:
            return f"the run is not fair: {action.name} of rank {action.rank} stays enabled, and is never taken"
    return None
