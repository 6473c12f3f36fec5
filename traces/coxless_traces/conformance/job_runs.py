"""Runs the library in lockstep with the models of savepoints, their copies on other machines, and store failover."""

from collections.abc import Iterable, Iterator
from contextlib import closing
from types import ModuleType

from coxless.errors import StoreUnreachableError
from coxless.savepoints import machine
from coxless_model.checker.system import Action, State, describe
from coxless_model.failover.system import Failover
from coxless_model.registry.lookup import entry_of
from coxless_model.savepoints.machine.system import Savepoints
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.testing.run import Failure, Option, Run
from coxless_traces.conformance.failover.lockstep import FailoverLockstep
from coxless_traces.conformance.protocol.edge_cover import greedy_cover, state_graph
from coxless_traces.conformance.targets import Torch
from coxless_traces.savepoints.conformance.machine.lockstep import Lockstep, Mismatch, Voter
from coxless_traces.savepoints.conformance.mirrors.lockstep import JobLockstep

Step = tuple[State, Action, State]
AnyLockstep = Lockstep | JobLockstep | FailoverLockstep


def covering_runs(system: Savepoints | Mirrors | Failover) -> Iterator[list[Step]]:
    """Yield runs that together take every transition of the model."""
    graph = state_graph(system)
    for run in greedy_cover(graph):
        yield [(graph.unpack(edge.source), edge.action, graph.unpack(edge.target)) for edge in run]


def first_mismatch(ranks: int, run: Iterable[Step], voter: Voter, rules: ModuleType = machine) -> str:
    """Replay a run of the savepoints model on the library, and describe the first difference; empty if there is none.

    `voter` is a real crew of one member, which commits the savepoints. `rules` is the module with the savepoint state
    machine under test: the library's, or a mutant.
    """
    return replayed(Lockstep(ranks, voter, rules), run)


def replayed(lockstep: AnyLockstep, run: Iterable[Step]) -> str:
    """Replay the model steps `run` on the library, and describe the first difference; empty if there is none.

    `lockstep` makes the library take each step and compares the result. It is closed at the end.
    """
    with closing(lockstep):
        for number, step in enumerate(run, start=1):
            if wrong := _difference(lockstep, step):
                return f"step {number}, {describe(step[1])}: {wrong}"
    return ""


class LockstepRun(Run):
    """A run of a savepoint or store failover model that repeats each step on the library, and fails if they differ."""

    def __init__(
        self, system: Savepoints | Mirrors | Failover, store: Voter | Torch, rules: ModuleType = machine
    ) -> None:
        """Start the model `system` and the library side by side, each in its initial state.

        For the savepoints model of one machine, `store` is a real crew of one member, and `rules` is the module with
        the state machine under test. For the other models, `store` wraps a `torch.distributed.Store`.
        """
        super().__init__(system)
        self._lockstep: AnyLockstep
        if isinstance(store, Voter):
            self._lockstep = Lockstep(system.ranks, store, rules)
        else:
            self._lockstep = FailoverLockstep() if isinstance(system, Failover) else JobLockstep(system.ranks, store)
        self._store = (store.target if isinstance(store, Voter) else store).name

    def take(self, option: Option) -> None:
        before = self.state
        super().take(option)
        if wrong := _difference(self._lockstep, (before, option.action, option.after)):
            wrong = f"{entry_of(self.system).narrate(self.trace).line(-1)}: {wrong}"
            self.failure = Failure(self.trace, "the library differs from the model", wrong, store=self._store)

    def close(self) -> None:
        self._lockstep.close()


def _difference(lockstep: AnyLockstep, step: Step) -> str:
    """Let the library take the step, and return how it differs from the model; empty if it does not.

    StoreUnreachableError is passed on, since an unreachable store is no fault of the library.
    """
    try:
        lockstep.step(*step)
    except StoreUnreachableError:
        raise
    except Exception as error:  # noqa: BLE001  (whatever the library raises, the model has not)
        return (str(error) if isinstance(error, Mismatch) else "") or repr(error)
    return ""
