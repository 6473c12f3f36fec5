"""What the launchers of a test's job do for its ranks: they give them variables, and mark the dead ones."""

from collections.abc import Sequence
from contextlib import ExitStack

from coxless.launcher.dead_marks import DeadMarker
from coxless.launcher.rank_process import rank_environment
from coxless.launcher.replica import replica_environment
from coxless_traces.testkit.fork_server import ForkServer
from coxless_traces.testkit.store_process import StoreProcess

RUN = "test"


def check_replicas(ranks: int, replica_size: int | None) -> None:
    """Raise ValueError if so many ranks are no whole replicas."""
    if replica_size is not None and (type(replica_size) is not int or replica_size < 1 or ranks % replica_size):
        raise ValueError(f"replica_size is {replica_size!r}: expected a number that divides the {ranks} ranks")


class Machines:
    """The stores of a job. With `replica_size`, each machine has one more, as under `coxless run --sharded`."""

    def __init__(
        self, stack: ExitStack, processes: ForkServer, ranks: int, replica_size: int | None, *, plain: bool
    ) -> None:
        """All ends with the stack. `plain`: as under torchrun, where all machines share the one store."""
        self._ranks, self._size = ranks, replica_size or ranks
        self._sharded = replica_size is not None and not plain
        self.store = stack.enter_context(StoreProcess(processes))
        """That of the whole job."""
        machines = range(ranks // self._size)
        self._runs = [f"replica{machine}" if self._sharded else RUN for machine in machines]
        self._stores = [stack.enter_context(StoreProcess(processes)) if self._sharded else self.store for _ in machines]
        self._markers = []
        for store, run in zip(self._stores, self._runs, strict=True):
            self._markers.append(marker := DeadMarker(store.address, lambda rank, members: None, run_id=run))
            stack.callback(marker.close, write=False)

    def environment(self, rank: int, restarts: int, max_restarts: int) -> dict[str, str]:
        """The variables of a rank's process."""
        machine, local = divmod(rank, self._size)
        variables = rank_environment(
            rank=local if self._sharded else rank,
            local_rank=local,
            ranks=self._size,
            world_size=self._size if self._sharded else self._ranks,
            restarts=restarts,
            max_restarts=max_restarts,
            store=self._stores[machine].address,
            run_id=self._runs[machine],
        )
        if self._sharded:
            replicas, address = len(self._stores), self.store.address
            variables |= replica_environment(rank=rank, ranks=self._size, replicas=replicas, store=address, run_id=RUN)
        return variables

    def mark(self, rank: int, members: Sequence[str]) -> None:
        """Say that the process with these members has ended."""
        self._markers[rank // self._size].mark(rank % self._size, members)

    def abandon(self, rank: int) -> None:
        """Say that the rank is not started again."""
        self._markers[rank // self._size].abandon(rank % self._size)
