"""The deep random search: Hypothesis drives any model, alone or with the library taking the same steps.

`testing/protocol_machine.py` is the machine to read and to extend. This one finds more safety bugs in the same time.

A rule is a burst of steps (`testing/walk.py`), and every property is checked after each step. One rule for each step
would cost several times the step itself, and an example would end before the first decision. When a run is over, the
next rule begins another, so no rule of an example is wasted.

A failure is shrunk step by step, by delta debugging. Hypothesis's own shrinker would get little out of bursts: without
one of them, all later ones take other steps.
"""

import hashlib
import math
import time
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, ClassVar

import hypothesis
from hypothesis import HealthCheck, Phase, Verbosity, settings
from hypothesis import strategies as st
from hypothesis.database import DirectoryBasedExampleDatabase
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from coxless_model.checker.results import Trace
from coxless_model.checker.system import State, System
from coxless_model.registry.lookup import entry_of
from coxless_model.registry.protocols import EVERY_FAULT as EVERY_FAULT
from coxless_model.testing.counterexamples import CounterexampleError, Folder, counterexample, folder_named
from coxless_model.testing.isolation import rare_collections, without_local_constants
from coxless_model.testing.reach import Reach, count, nothing_yet
from coxless_model.testing.run import Failure, Run
from coxless_model.testing.shrink import in_a_smaller_job, shrunk
from coxless_model.testing.walk import Pace, Walk

CI = settings(
    max_examples=25,
    stateful_step_count=50,
    deadline=None,
    derandomize=True,
    database=None,
    print_blob=True,
    report_multiple_bugs=False,
    suppress_health_check=tuple(HealthCheck),
)
"""Settings for CI: deterministic, without an example database. A failure prints a blob that reproduces it."""
LONG = settings(
    CI,
    max_examples=5_000,
    stateful_step_count=300,
    derandomize=False,
    database=DirectoryBasedExampleDatabase(".hypothesis"),
)
"""Settings for manual runs: random, and failures are kept for the next run. `pytest --hypothesis-profile long`"""
FIND = settings(CI, max_examples=300, phases=(Phase.generate,))
"""Settings for a model that is known to be broken: more examples, and no shrinking by Hypothesis."""
PROFILES = {"ci": CI, "long": LONG}

Broken = CounterexampleError
NewRun = Callable[[], Run]
BURSTS = st.binary(min_size=4, max_size=4)
"""A byte for each burst of a rule, which names its fault. Together they seed the choice of the steps."""
ORIGIN = "Found by Hypothesis, and shrunk. It need not be the shortest."


class _OutOfTime(BaseException):
    """Ends the search. Hypothesis would take an Exception for a failure of the example."""


class Watch:
    """The time limit and the progress callback of a search.

    Args:
        seconds: How long it may look for a failure. Shrinking one may take as long again.
        on_progress: Is called between rules, and while a failure is shrunk, with that failure.
    """

    def __init__(
        self, seconds: float = math.inf, on_progress: Callable[[Failure | None], None] = lambda _: None
    ) -> None:
        self._seconds, self._on_progress = seconds, on_progress
        self.restart()

    def restart(self) -> None:
        self._until = time.monotonic() + self._seconds

    def part(self, share: float) -> Watch:
        """Return the watch of a search that may take this share of the time that is left."""
        first = Watch(self._seconds, self._on_progress)
        first._until = time.monotonic() + share * (self._until - time.monotonic())
        return first

    def is_over(self, shrinking: Failure | None = None) -> bool:
        self._on_progress(shrinking)
        return time.monotonic() >= self._until


def own_profile(max_examples: int) -> settings:
    """Return the current Hypothesis settings with this `max_examples`. Raises ValueError unless it is at least 1."""
    if type(max_examples) is not int or max_examples < 1:
        raise ValueError(f"max_examples is {max_examples!r:.60}: give an integer of at least 1")
    return settings(max_examples=max_examples)


@without_local_constants()
@rare_collections()
def check(
    system: System,
    profile: settings,
    folder: Folder,
    *,
    seed: int | None = None,
    new_run: NewRun | st.SearchStrategy[NewRun] | None = None,
    reach: Reach | None = None,
    watch: Watch | None = None,
) -> Reach:
    """Search for a failing run with Hypothesis, and return the coverage statistics of the runs.

    Args:
        system: The model, with its bounds.
        profile: How many examples there are, whether they are derandomized, and the example database.
        folder: Where the trace of a failure goes.
        seed: Makes the same examples again.
        new_run: Begins a run. By default only the model runs. From a strategy, each run draws one, with its own bounds.
        reach: Statistics to update in place, for a caller that needs them after a failure too.
        watch: Limits the time, and reports the progress.

    Raises:
        CounterexampleError: A run has failed. It is shrunk and saved.
    """
    reach = reach or nothing_yet(system)
    machine = state_machine(system, folder_named(folder), new_run, reach, watch)
    quiet = settings(
        profile,
        phases=[each for each in profile.phases if each in (Phase.reuse, Phase.generate)],
        stateful_step_count=min(max(entry_of(system).rules(system), 12), 500),
        deadline=None,
        print_blob=False,
        report_multiple_bugs=False,
        suppress_health_check=tuple(HealthCheck),
        verbosity=Verbosity.quiet,  # the error lists the shrunk steps, which say more than the rules
    )
    machine.seed = seed
    try:
        run_state_machine_as_test(machine if seed is None else hypothesis.seed(seed)(machine), settings=quiet)
    except Exception, _OutOfTime:
        # If a failure does not come again, as when the store has died, Hypothesis reports only that it is flaky.
        if (error := machine.first_error) is None:
            if watch is not None and watch.is_over():  # an example that was cut short may look flaky too
                return reach
            raise
        if isinstance(error, CounterexampleError):
            error.__traceback__ = None  # the frames of the machine say nothing about the run
        raise error from error.__cause__
    return reach


def state_machine(
    system: System,
    folder: Folder,
    new_run: NewRun | st.SearchStrategy[NewRun] | None = None,
    reach: Reach | None = None,
    watch: Watch | None = None,
) -> type[Machine]:
    """The state machine of a system. The arguments are those of `check`."""
    runs = partial(Run, system) if new_run is None else new_run

    class Protocol(Machine):
        def __init__(self) -> None:
            super().__init__(folder, runs, reach or nothing_yet(system), watch or Watch())

    # Hypothesis makes its database key from the class's source and name. A pass deletes the failures under its key.
    Protocol.__name__ += f"_{_fingerprint(system, runs)}"
    return Protocol


def _fingerprint(system: System, runs: object) -> str:
    """Return a digest of the model, the user's changes to it and the kind of run, which is the same in each process."""

    def named(code: Any) -> str:
        code = getattr(code, "func", code)
        return f"{getattr(code, '__module__', '')}.{getattr(code, '__qualname__', '')}"

    model = entry_of(system)
    variants = [(step, named(each)) for step, each in model.variants(system).items()]
    properties = [(each.id, each.meaning) for each in system.invariants]
    return hashlib.sha256(repr((model.stored(system), variants, properties, named(runs))).encode()).hexdigest()[:16]


class Machine(RuleBasedStateMachine):
    """The state machine of one Hypothesis example, which makes runs until its rules end or a run fails.

    `state_machine` binds it to a system.
    """

    seed: ClassVar[int | None] = None
    first_error: ClassVar[Exception | None] = None
    """What the first failing example has raised."""
    _reported: ClassVar[tuple[Trace, CounterexampleError] | None] = None

    def __init__(self, folder: Folder, runs: NewRun | st.SearchStrategy[NewRun], reach: Reach, watch: Watch) -> None:
        super().__init__()
        self._runs, self._folder, self._reach, self._watch = runs, folder, reach, watch
        self._walk: Walk | None = None
        self._chance, self._seeded = Random(0), Random(self.seed or 0)

    @property
    def states(self) -> list[State]:
        """The states of the latest run."""
        return [] if self._walk is None else self._walk.run.states

    @rule(bursts=BURSTS, data=st.data())
    def processes_take_turns(self, bursts: bytes, data: st.DataObject) -> None:
        self._run(Pace.TURNS, bursts, data)

    @rule(bursts=BURSTS, data=st.data())
    def one_process_stalls(self, bursts: bytes, data: st.DataObject) -> None:
        self._run(Pace.STALL, bursts, data)

    @rule(bursts=BURSTS, data=st.data())
    def processes_interleave(self, bursts: bytes, data: st.DataObject) -> None:
        self._run(Pace.MIXED, bursts, data)

    def _run(self, pace: Pace, bursts: bytes, data: st.DataObject) -> None:
        if self.seed is not None and not any(bursts):  # the first example is all zeros: no fault, whatever the seed
            bursts = self._seeded.randbytes(len(bursts))
        if self._watch.is_over():
            raise _OutOfTime
        # Most of Hypothesis's examples are an earlier one with one change. Chained seeds make all after it new.
        self._chance.seed(self._chance.randbytes(8) + bursts + pace.name.encode())
        if self._walk is None or self._walk.over:
            self._end_run()
            self._new_run: NewRun = data.draw(self._runs) if isinstance(self._runs, st.SearchStrategy) else self._runs
        try:
            self._walk = self._walk or Walk(self._new_run(), self._chance)
            kinds = self._walk.kinds
            # Two bursts in three name a fault.
            self._walk.bursts(pace, [kinds[each // 3 % len(kinds)] if each % 3 and kinds else None for each in bursts])
            if self._walk.run.failure is not None:
                raise self._report(self._walk.run, self._walk.run.failure)
        except Exception as error:
            type(self).first_error = self.first_error or error
            raise

    def teardown(self) -> None:
        self._end_run()
        self._reach.examples += 1

    def _end_run(self) -> None:
        if self._walk is not None:
            run, self._walk = self._walk.run, None
            run.close()
            count(self._reach, run)

    def _report(self, run: Run, failure: Failure) -> CounterexampleError:
        run.close()  # shrinking needs the store
        # Hypothesis runs a failing example again, and one shrinking serves for both.
        if self._reported is not None and self._reported[0] == failure.trace:
            return self._reported[1]
        self._watch.restart()
        over = partial(self._watch.is_over, failure)
        system, shorter = in_a_smaller_job(run.system, shrunk(failure, self._new_run, over), over)
        error = counterexample(system, shorter, self._folder, ORIGIN)
        type(self)._reported = failure.trace, error
        return error
