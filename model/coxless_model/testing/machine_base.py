"""The base class of `ProtocolMachine`, which holds its run and reports failures, and the strategies of its rules."""

import atexit
import inspect
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache
from typing import Any, ClassVar, Protocol, runtime_checkable

from hypothesis import Phase, currently_in_test_context, settings
from hypothesis import strategies as st
from hypothesis.control import current_build_context
from hypothesis.stateful import INVARIANT_MARKER, RuleBasedStateMachine

from coxless_model.checker.system import System
from coxless_model.moves.history import INVARIANTS as OF_MOVES
from coxless_model.savepoints.testing.job_model import JobModel
from coxless_model.spec.environment import Hardened
from coxless_model.spec.naive import Naive, naive
from coxless_model.spec.properties import INVARIANTS, OF_EVICTIONS
from coxless_model.testing.counterexamples import CounterexampleError, Folder, counterexample, folder_named
from coxless_model.testing.event_run import HANG, LIBRARY, EventRun
from coxless_model.testing.model import Model
from coxless_model.testing.run import Failure, Run, violation
from coxless_model.testing.snapshot import Snapshot, snapshot


@runtime_checkable
class Library(Protocol):
    """A context manager that runs the real coxless library in lockstep with the model, to compare the two.

    This is only the interface. `coxless_traces.Library` implements it, in a package that the model must not import.
    """

    def __enter__(self) -> object: ...

    def __exit__(self, *_: object) -> None: ...

    def _lockstep(self, system: System) -> AbstractContextManager[Callable[[], Run]]: ...


_BUILT_IN = {LIBRARY, HANG, *(each.id for each in (*INVARIANTS, *OF_EVICTIONS, *OF_MOVES, *naive(1, 1).invariants))}
_MACHINE = st.runner()
_sampled_from = cache(st.sampled_from)


@st.composite
def _one_of(draw: st.DrawFn, choices: Callable[[EventRun], Sequence[Any]]) -> Any:
    """Draw one of the values that `choices` returns for the current run of the Hypothesis state machine."""
    return draw(_sampled_from(choices(draw(_MACHINE)._run)))


RUNNING = _one_of(lambda run: run.running or run.ranks)
CRASHED = _one_of(lambda run: run.crashed)
UNTIDY = _one_of(lambda run: run.untidy)
LEFT_BEHIND = _one_of(lambda run: run.left_behind)
ITERATIONS = _one_of(lambda run: range(min(run.iterations, 3)))
RARE_EVENTS = _one_of(lambda run: run.rare_events)


def allows(*budgets: str) -> Callable[[MachineBase], bool]:
    """Return a Hypothesis rule precondition that holds while a fault of any of these kinds may still happen."""

    def has_budget(machine: MachineBase) -> bool:
        return any(map(machine._run.has_left, budgets))

    return has_budget


class MachineBase(RuleBasedStateMachine):
    """A Hypothesis state machine that holds one run of a model and reports failures. Subclasses add the rules."""

    model: ClassVar[Model]
    library: ClassVar[Library | None] = None
    output: ClassVar[Folder] = "."

    def __init_subclass__(cls) -> None:
        """Set the subclass's Hypothesis defaults: 20 rules per example, and no `explain` phase.

        Most of the usual 50 rules would come after the last iteration. `explain` traces each line of the model, which
        makes shrinking several times slower.
        """
        usual = cls.TestCase.settings
        phases = [each for each in usual.phases if each is not Phase.explain]
        cls.TestCase.settings = settings(usual, stateful_step_count=20, phases=phases)

    def __init__(self) -> None:
        super().__init__()
        if not isinstance(self.model, Model) or isinstance(self.model, JobModel):
            raise TypeError(f"model is {self.model!r:.60}: give a Model, such as Model(ranks=3, crashes=1)")
        if self.library is not None and not isinstance(self.library, Library):
            raise TypeError(f"library is {self.library!r:.60}: give coxless_traces.Library('tcp'), or None")
        folder_named(self.output)
        self._handled = sys.exception()
        self._stack = ExitStack()
        run = self._new_run()
        self._stack.callback(run.close)
        self._run = EventRun(run)

    @property
    def job(self) -> Snapshot:
        """The state that the job is in now."""
        assert isinstance(self._run.system, Hardened | Naive)
        return snapshot(self._run.system, self._run.run.state)

    def _new_run(self) -> Run:
        return Run(self.model._system) if self.library is None else self._in_lockstep(self.library)

    def _in_lockstep(self, library: Library) -> Run:
        try:
            runs = library._lockstep(self.model._system)
        except RuntimeError:  # it is not open. A server takes seconds to start, so all examples share this one.
            library.__enter__()
            atexit.register(library.__exit__)
            runs = library._lockstep(self.model._system)
        return self._stack.enter_context(runs)()

    def check_invariants(self, profile: settings, output: Callable[[str], object], *more: Any) -> None:
        """Override Hypothesis's invariant check, to omit coxless's passing invariants from a printed failing example.

        `output` prints one line of that example. The other arguments are passed on to Hypothesis unchanged.
        """
        lines: list[str] = []
        failed = True
        try:
            super().check_invariants(profile, lines.append, *more)
            failed = False
        finally:
            for number, line in enumerate(lines, start=1):
                if line not in _quiet_lines(type(self)) or (failed and number == len(lines)):
                    output(line)

    def _check_invariants(self) -> None:
        """Call each `@invariant` method whose preconditions hold.

        Teardown needs this, since Hypothesis itself checks invariants only between rules.
        """
        for each in _invariants(type(self)):
            if all(holds(self) for holds in each.preconditions):
                each.function(self)

    def _assert_holds(self, *properties: str) -> None:
        __tracebackhide__ = True
        for name in properties:
            if name not in _BUILT_IN and name not in self._run.own_properties:
                known = ", ".join((*sorted(_BUILT_IN), *self._run.own_properties))
                raise ValueError(f"there is no property {name!r:.60}, so it could never fail: name one of {known}")
            if name in self._run.violations:
                self._run.is_over = True
                self._stack.close()  # a pasted program does not get to its `teardown`
                raise self._error(self._run.violations[name], name)

    def _error(self, failure: Failure, kind: str) -> CounterexampleError:
        if not _is_shown():
            return _error_type(kind)(failure.title, failure.broken, len(failure.trace.actions))
        error = counterexample(self._run.system, failure, self.output, f"Found by {type(self).__name__}.")
        return _error_type(kind)(str(error), error.property, error.steps, error.path)

    @contextmanager
    def _ending(self) -> Iterator[bool]:
        """Wrap the state machine's teardown: yield whether the Hypothesis example has passed, then close its run.

        If an assertion in the user's code has failed, the run's steps are attached to that error.
        """
        raised = sys.exception()  # Hypothesis calls `teardown` in a `finally`
        with self._stack:
            if raised is not self._handled:
                self._explain(raised)
            try:
                yield raised is self._handled
            except AssertionError as error:
                self._explain(error)
                raise

    def _explain(self, error: BaseException | None) -> None:
        """If `error` is a failed assertion in the user's code, save the run's trace and add its steps to the error."""
        if isinstance(error, AssertionError) and not isinstance(error, CounterexampleError) and _is_shown():
            name = traceback.extract_tb(error.__traceback__)[-1].name
            failure = violation(self._run.run.trace, name, str(error).partition("\n")[0] or "an assertion fails")
            error.add_note(str(self._error(failure, name)))


@cache
def _invariants(machine: type) -> tuple[Any, ...]:
    return tuple(filter(None, (getattr(each, INVARIANT_MARKER, None) for _, each in inspect.getmembers(machine))))


@cache
def _quiet_lines(machine: type) -> frozenset[str]:
    functions = (each.function for each in _invariants(machine))
    return frozenset(f"state.{each.__name__}()" for each in functions if each.__module__.startswith("coxless_model."))


@cache
def _error_type(kind: str) -> type[CounterexampleError]:
    """Return an exception type for each kind of failure, so that Hypothesis never shrinks one kind into another."""
    return type(CounterexampleError.__name__, (CounterexampleError,), {"__module__": "coxless_model"})


def _is_shown() -> bool:
    """Return whether a failure raised now would reach the user: in Hypothesis's final replay, or outside Hypothesis.

    While Hypothesis searches or shrinks, it discards failures, so their reports need not be built.
    """
    return not currently_in_test_context() or current_build_context().is_final
