"""Random runs of a job in which given faults strike, and the job recovers."""

import random
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State, System, successors
from coxless_model.runs import itf
from coxless_model.runs.configuration import configuration
from coxless_model.runs.random_faults import NO_RECOVERY

_ATTEMPTS = 200
"""For each run. The best of them is taken."""
_FAULT, _UNPROMISED = 0.1, 0.05
"""The weights of a fault that is due and of a step that nobody promises, beside 1 for any other step."""


class Course(NamedTuple):
    """How to read the progress of a job from the states of its model."""

    committed: Callable[[State], int]
    """Grows with the job's commits."""
    has_recovered: Callable[[State], bool]
    """Asked of a state in which nothing more has to happen."""
    warm_up: int = 1
    """The faults wait until `committed` is so large."""


class _Merit(NamedTuple):
    """Runs are compared by these, in this order."""

    has_all_faults: bool
    recovers: bool
    commits_again: bool


def job_traces(
    system: System, course: Course, kinds: Sequence[str], *, length: int, seed: int, count: int
) -> Iterator[tuple[str, itf.TraceFile]]:
    """Named runs that spend all budgets of the system. The same arguments give the same runs."""
    size = "{ranks}x{iterations}".format_map(configuration(system))
    stem = f"{system.name}-{'-'.join(kinds)}-{size}-{seed}"
    chance = random.Random(stem)
    for number in range(count):
        merit, run = _walk(system, course, length, chance)
        for attempt in range(_ATTEMPTS):
            if all(merit):
                break
            early = attempt > _ATTEMPTS // 2  # the bounds may have no room for a warm-up
            other = _walk(system, course._replace(warm_up=0) if early else course, length, chance)
            merit, run = max((merit, run), other, key=lambda each: each[0])
        if not merit.has_all_faults:
            return
        faults = " and a ".join(kinds).replace("_", " ")
        prose = (
            f"A random run of {system.name} with a {faults}. {'The job recovers.' if merit.recovers else NO_RECOVERY}"
        )
        yield f"{stem}-{number}", itf.trace_file(system, run, title=f"{stem}-{number}", prose=prose)


def _walk(system: System, course: Course, length: int, chance: random.Random) -> tuple[_Merit, Trace]:
    state = system.initial()
    states, actions = dict.fromkeys([state]), list[Action]()
    struck, is_over = 0, False
    while len(actions) < length:
        left = state.shared.budgets
        options = [each for each in successors(system, state) if each[1] not in states]
        fault = _FAULT if course.committed(state) >= course.warm_up else 0
        weights = [
            fault if after.shared.budgets != left else _UNPROMISED if system.fair(action) is None else 1
            for action, after in options
        ]
        if is_over := not any(weights) or (max(weights) < 1 and not any(left)):
            break
        ((action, state),) = chance.choices(options, weights)
        states[state] = None
        actions.append(action)
        if state.shared.budgets != left:
            struck = course.committed(state)
    merit = _Merit(
        not any(state.shared.budgets), is_over and course.has_recovered(state), course.committed(state) > struck
    )
    return merit, Trace(tuple(states), tuple(actions))
