"""`Library`, with which a user's test checks coxless against the model on a scenario, a trace or Hypothesis runs."""

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, closing
from functools import partial
from typing import TYPE_CHECKING, Self

from coxless_model import hypothesis_machine
from coxless_model.checker.results import Trace
from coxless_model.checker.system import System
from coxless_model.moves.moving import Moving
from coxless_model.registry.lookup import entry_of
from coxless_model.runs import names
from coxless_model.runs.opening import open_trace
from coxless_model.savepoints.mirrors.state import EDITION
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.savepoints.testing.job_scenario import JobScenario
from coxless_model.spec.environment import Hardened
from coxless_model.testing.counterexamples import Folder, counterexample, folder_named
from coxless_model.testing.model import Model
from coxless_model.testing.reach import Reach
from coxless_model.testing.run import Run, option
from coxless_model.testing.scenario import Scenario
from coxless_traces.conformance.drivers import DRIVERS, NewRun
from coxless_traces.conformance.targets import NAMES, Target, Torch, checked_store, own_target, target
from coxless_traces.testkit.fork_server import ForkServer

if TYPE_CHECKING:  # torch takes seconds to import
    from torch.distributed import Store


class Library:
    """A context manager that runs coxless on a real store, and compares it with the model after each store operation.

    Each rank calls `coxless.join`, `vote`, `advance` and `leave`, in this process and on a virtual clock. The
    comparison covers the operation, its reply, the whole store, what each rank knows, each `Iteration`, and the
    heartbeats. Starting a server takes a second or two, so share one among tests.

    Args:
        store: "tcp" for a TCPStore, "etcd", "hash" for torch's HashStore, or "memory" for a dict. Or an empty
            `torch.distributed.Store` that `coxless.join` takes, which is emptied again at the end. Or a function
            that returns one for each `with`; that one is closed at the end.
        address: The address of a running TCPStore or etcd, which must be empty. Without it, a server is started.

    Raises:
        ValueError: There is no such store, or it is not empty.
        TypeError: `store` is none of these.
        CoxlessError: The store cannot be started or reached, or a crew cannot run on it.
    """

    def __init__(self, store: "str | Store | Callable[[], Store]" = "tcp", *, address: str | None = None) -> None:
        if isinstance(store, str):
            others = f"give one of {', '.join(NAMES)}, a torch.distributed.Store, or a function that returns one"
            self._store = names.named(store, NAMES, "store", others)
            self._open = partial(target, self._store, address)
        else:
            self._store = type(store).__name__
            self._open = partial(own_target, checked_store(store))
        if address is not None and self._store not in ("tcp", "etcd"):
            raise ValueError(f"the store {self._store!r} has no address: leave it out, or take 'tcp' or 'etcd'")
        self._address = address
        self._stack = ExitStack()
        self._processes = ForkServer()  # it starts with its first process
        self._target: Target | None = None

    def __enter__(self) -> Self:
        if self._target is not None:
            raise RuntimeError("this Library is open already: use it in one `with` at a time")
        self._target = self._stack.enter_context(self._open())
        return self

    def __exit__(self, *_: object) -> None:
        self._target = None
        self._processes.close()
        self._stack.close()

    def replay(
        self,
        scenario: Scenario | JobScenario | str | os.PathLike[str],
        *,
        output: Folder | None = None,
        processes: bool = False,
    ) -> int:
        """Replay a scenario or a trace file on the library, compare each step, and return the number of steps.

        A `JobScenario` runs on real launchers, with their savepoints and checkpoints. That needs Linux, and the
        store "tcp" or "etcd". A run of the naive protocol makes that protocol's store calls, or those of its variants.
        One of the protocol "moving" needs "tcp" or "etcd" too, and starts a TCPStore for each move.

        Args:
            scenario: A scenario, the path of a trace, or a name from `coxless trace --list`.
            output: The folder for the trace of a difference. By default the scenario's, or the current one.
            processes: Run a `Scenario` on real processes instead, on a TCPStore of their own. Each rank calls
                `coxless.join`, and a crash is a SIGKILL. What is compared then is each iteration that a rank gets.

        Raises:
            CounterexampleError: The library differs from the model. The run up to that step is saved.
            ValueError: The run is not one of the library's protocol, or the file is no trace. With `processes`,
                a race would decide the scenario's result.
            StoreUnreachableError: The store does not answer.
        """
        system, trace, title = _run_of(scenario)
        usual = scenario._output if isinstance(scenario, Scenario | JobScenario) else "."
        folder = folder_named(usual if output is None else output)
        if processes:
            self._run_on_processes(scenario, folder)
            return len(trace.actions)
        self._follow(system, trace, folder, f"Found in the replay of {scenario}", title)
        for each in scenario._elections if isinstance(scenario, JobScenario) else ():
            self._follow(each.system, each.trace, folder, f"Found in an election of {scenario}")
        return len(trace.actions)

    def run_hypothesis(
        self, model: Model, *, max_examples: int = 25, seed: int | None = None, output: Folder = "."
    ) -> Reach:
        """Let Hypothesis generate runs of `model`, compare the library with each step, and return coverage statistics.

        `model` is a model of the protocol, or a `JobModel`, which covers `coxless run` on several machines.

        Raises:
            CounterexampleError: The library differs, or a property is violated. The run is shrunk, and saved in the
                folder `output`.
            ValueError: The model changes steps of the library's protocol, which the library cannot follow.
            StoreUnreachableError: The store does not answer.
        """
        if not isinstance(model, Model):
            raise TypeError(f"run_hypothesis takes a Model, not {model!r:.60}")
        profile = hypothesis_machine.own_profile(max_examples)
        with self._lockstep(model._system) as new_run:
            return hypothesis_machine.check(model._system, profile, output, seed=seed, new_run=new_run)

    def _run_on_processes(self, scenario: object, folder: Folder) -> None:
        from coxless_traces.conformance.processes.run import run_on_processes  # it imports much of the launcher

        self._opened()
        if not isinstance(scenario, Scenario):
            raise ValueError(f"processes=True takes a Scenario, not {scenario!r:.60}: leave it out")
        if self._store != "tcp" or self._address is not None:
            raise ValueError("processes=True starts a TCPStore of its own: take Library('tcp'), without an address")
        system, trace = scenario._finished()
        if isinstance(system, Moving):
            raise ValueError("real processes run on one store, which does not move: leave out processes")
        if not isinstance(system, Hardened):
            raise ValueError("real processes run only the library's protocol, not the naive one: leave out processes")
        if (failure := run_on_processes(self._processes, system, trace)) is not None:
            raise counterexample(system, failure, folder, f"Found in the replay of {scenario} on real processes")

    def _follow(self, system: System, trace: Trace, folder: Folder, origin: str, title: str = "") -> None:
        from coxless_traces.conformance.protocol import run as protocol  # it imports torch

        of_a_cover = type(system) is Hardened and title in (protocol.OF_GENERATORS, protocol.OF_FAST_PATH)

        def as_in_the_cover() -> Run:
            assert isinstance(system, Hardened)
            store = self._opened()
            return protocol.LockstepRun(system, store, protocol.lockstep_for(title, system, store, trace))

        with self._lockstep(system) as new_run, closing(as_in_the_cover() if of_a_cover else new_run()) as run:
            for before, action, after in trace.steps:
                run.take(option(system, before, action, after))
                # The trace of a violated guarantee goes on to its end: what counts is that the library follows it.
                if run.failure is not None and not run.failure.broken:
                    failure = run.failure._replace(title=title, whole=trace) if of_a_cover else run.failure
                    raise counterexample(system, failure, folder, origin)

    def _lockstep(self, system: System) -> AbstractContextManager[NewRun]:
        model = entry_of(system)
        if model.sound(system) is not system and not DRIVERS[model.name].takes_variants:
            raise ValueError(
                f"the library cannot follow a changed protocol ({system.name}): test it on the model alone"
            )
        driver, store = DRIVERS[model.name], self._opened()
        if driver.needs_torch and (not isinstance(store, Torch) or store.address is None):
            raise ValueError(f"the launchers of a job cannot share the store {self._store!r}: take 'tcp' or 'etcd'")
        return driver.runs(system, store)

    def _opened(self) -> Target:
        if self._target is None:
            raise RuntimeError("this Library is not open: write `with Library() as library:`")
        return self._target


def _run_of(scenario: Scenario | JobScenario | str | os.PathLike[str]) -> tuple[System, Trace, str]:
    """The system and the run of a scenario or a trace, and the title of the trace."""
    if isinstance(scenario, JobScenario):
        return scenario._system, scenario._run.trace, ""
    if isinstance(scenario, Scenario):
        return *scenario._finished(), ""
    if not isinstance(scenario, str | os.PathLike):
        raise TypeError(f"replay takes a Scenario or the path of a trace, not {scenario!r:.60}")
    source, file, system, trace = open_trace(os.fspath(scenario))
    if entry_of(system).name not in DRIVERS or (isinstance(system, Mirrors) and system.edition != EDITION):
        raise ValueError(
            f"{source} is a run of the model {system.name!r}, not of the library's protocol: take `coxless replay`"
        )
    return system, trace, file.title
