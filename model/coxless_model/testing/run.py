"""`Run`: one execution of a model. The caller chooses each step, and the properties are checked after it."""

from collections.abc import Collection
from functools import lru_cache
from typing import Any, NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State, System, successors, violations
from coxless_model.spec.environment import Budgets, Hardened

REMEMBERED = 1 << 13
"""The size of the caches of next steps, in states. They help when parts of one run are tried again and again."""


class Option(NamedTuple):
    """One possible next step of a model run: its action, the state after it, and whether it is a fault."""

    action: Action
    after: State
    fault: bool
    """Whether the step is a fault: fairness does not require that it ever happens."""
    budget: str
    """The fault budget (a limit per run) that the step uses up, such as "crashes"; empty if none does."""


class Failure(NamedTuple):
    """A failed run of the model: its trace, and what went wrong at the last step.

    Either a property is violated, or the real library has behaved differently from the model.
    """

    trace: Trace
    title: str
    """The kind of failure, such as "S1 is violated". Shrinking accepts only runs with the same title."""
    why: str
    """What is wrong with the last state, or how library and model differ."""
    broken: str = ""
    """The property that is violated; empty if the library differs from the model."""
    store: str = ""
    """The kind of store on which the library differs."""
    loop: int | None = None
    """For a run that goes on for ever: the number of the state to which it returns."""
    whole: Trace | None = None
    """The run to save, if a replay has to know the steps that come after the difference."""
    processes: bool = False
    """Whether it takes real processes to show the difference."""


def violation(trace: Trace, name: str, wrong: str) -> Failure:
    return Failure(trace, f"{name} is violated", wrong, name)


class Run:
    """One execution of a model, in which the caller chooses each step and the properties are checked after it.

    For conformance tests, a subclass in the package `coxless_traces` also runs each step on the real library.

    Attributes:
        failure: What went wrong, or None if nothing has. Once it is set, no further step is possible.
    """

    def __init__(self, system: System) -> None:
        self.system = system
        self._key: Any = system  # it is hashable, which its type does not say
        self.states = [system.initial()]
        self.actions: list[Action] = []
        self.failure: Failure | None = None
        self._check()

    @property
    def state(self) -> State:
        return self.states[-1]

    @property
    def trace(self) -> Trace:
        return Trace(tuple(self.states), tuple(self.actions))

    def options(self, paid_by: Collection[str] | None = None) -> tuple[Option, ...]:
        """Return the steps that are possible next, in a fixed order. There are none after a failure.

        Args:
            paid_by: The kinds of fault to include besides the fault-free steps, such as `["crashes"]`; None for all.
                Most possible steps are faults, so leaving them out is much faster.
        """
        if self.failure is not None:
            return ()
        if paid_by is None:
            return _options(self._key, self.state)
        return _options_paid_by(self._key, self.state, frozenset(paid_by))

    def can_take(self, action: Action) -> bool:
        """Return whether this run can take an action that the model enables next. A library in lockstep may not."""
        return self.failure is None

    def take(self, option: Option) -> None:
        """Take `option`, one of the run's possible next steps, and set `failure` if that violates a property."""
        self.actions.append(option.action)
        self.states.append(option.after)
        self._check()

    def branch(self) -> Run:
        """Return an independent copy of this run. The copy steps only the model, never the real library."""
        other = Run(self.system)
        other.states, other.actions, other.failure = [*self.states], [*self.actions], self.failure
        return other

    def close(self) -> None:
        """Release the run's resources. A run of the model alone has none."""

    def _check(self) -> None:
        for name, wrong in _violations(self._key, self.state)[:1]:
            self.failure = violation(self.trace, name, wrong)


def budgets(state: State) -> dict[str, int]:
    """Return how often each kind of fault may still happen in this state. Empty for a model without fault limits."""
    left = getattr(state.shared, "budgets", None)
    return {} if left is None else left._asdict()


def option(system: System, before: State, action: Action, after: State) -> Option:
    then, now = getattr(before.shared, "budgets", None), getattr(after.shared, "budgets", None)
    spent = () if then == now else (name for name, left in budgets(before).items() if left != getattr(now, name))
    return Option(action, after, system.fair(action) is None, next(iter(spent), ""))


# Typed, because a subclass of a system equals it as a tuple.
@lru_cache(maxsize=REMEMBERED, typed=True)
def _options(system: System, state: State) -> tuple[Option, ...]:
    return tuple(option(system, state, action, after) for action, after in successors(system, state))


@lru_cache(maxsize=REMEMBERED, typed=True)
def _options_paid_by(system: Any, state: State, paid_by: frozenset[str]) -> tuple[Option, ...]:
    if not (hidden := _separable(system, state) - paid_by):
        return tuple(each for each in _options(system, state) if not each.budget or each.budget in paid_by)
    left = state.shared.budgets

    def restored(each: Option) -> Option:
        # One step can spend two budgets: a failed vote whose reply is lost.
        rest = (
            each.after.shared.budgets._replace(**{name: getattr(left, name) for name in hidden})
            if each.budget
            else left
        )
        return Option(each.action, _with_budgets(each.after, rest), each.fault, each.budget)

    offered = _options(system, _with_budgets(state, left._replace(**dict.fromkeys(hidden, 0))))
    return tuple(restored(each) for each in offered if not each.budget or each.budget in paid_by)


def _separable(system: System, state: State) -> set[str]:
    """Return the kinds of fault that can be disabled in this state without changing the model's other next steps.

    A caller that does not want such faults can save the time of generating them.
    """
    if isinstance(system, Hardened):  # while stale reads may happen, every write keeps the old value
        names = () if state.shared.budgets.stale_reads else Budgets._fields
    else:
        names = getattr(system, "separable", ())
    return {name for name in names if getattr(state.shared.budgets, name)}


def _with_budgets(state: State, left: Budgets) -> State:
    return State(state.shared._replace(budgets=left), state.ranks)


_violations = lru_cache(maxsize=REMEMBERED, typed=True)(violations)


def forget_states() -> None:
    """Clear the caches of each model state's next steps and violations, so that a benchmark starts cold."""
    _options.cache_clear()
    _options_paid_by.cache_clear()
    _violations.cache_clear()
