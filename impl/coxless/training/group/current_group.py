"""The crew's present process group, which is replaced at each rendezvous."""

import os
import weakref
from collections.abc import Iterable
from functools import partial
from typing import Any

import torch
from torch.distributed.distributed_c10d import Store

from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.variables import variable
from coxless.runtime.peers.links import INTERFACE
from coxless.stores.connection import LazyConnection, quiet_connection
from coxless.training.group.crew_interface import CrewLike, IterationLike
from coxless.training.group.epoch_group import EpochGroup, MakeBackend, open_group, prefix_of_meeting
from coxless.training.group.pending_work import Background
from coxless.training.group.spare_connections import Spares

RECONNECT_LIMIT = 5.0  # seconds


class CurrentGroup:
    """Creates and drops a crew's process groups, one at a time, and deletes their keys from the store."""

    def __init__(self, crew: CrewLike, *, backend: str | MakeBackend, suffix: str = "", **options: Any) -> None:
        """Keeps the options for the crew's process groups, without creating one yet: `meet` does that.

        `suffix` ends the name of each rendezvous, for a crew that has several groups at once. `backend` and `options`,
        such as `watch` and `timeout`, are for `open_group`.
        """
        self.group: EpochGroup | None = None
        """The present process group. None before the first `meet`, and after `close_group`."""
        self.met: IterationLike | None = None
        """The iteration of the last `meet`, even if that failed."""
        self._crew, self._backend, self._suffix, self._options = crew, backend, suffix, options
        self._background, self._spares = Background(), Spares()
        self._cleaner = Cleaner(crew.store)
        weakref.finalize(self, self._background.end, self._cleaner.close).atexit = False
        self._tried = False  # whether the backend was used once

    def meet(self, iteration: IterationLike, device: torch.device | None = None) -> EpochGroup:
        """Runs the rendezvous of an iteration's participants, and returns their new process group.

        `device` is where a backend other than Gloo takes tensors; None detects it. Raises what `open_group` does, such
        as CollectiveError if the rendezvous fails.
        """
        self.met = iteration
        # The last survivor needs no backend, and must not wait for one.
        needless, self._tried = self._tried and len(iteration.participants) == 1, True
        self.group = open_group(
            self._crew.store,
            _meeting(iteration) + self._suffix,
            iteration.index,
            len(iteration.participants),
            background=self._background,
            backend="gloo" if needless else self._backend,
            device=device,
            spares=self._spares,
            silence=self._crew.timing.heartbeat_timeout.total_seconds(),
            **self._options,
        )
        return self.group

    def close_group(self, successor: IterationLike) -> None:
        """Closes the present process group, and deletes this rank's rendezvous keys from the store in the background.

        `successor` is the crew's latest iteration. The lowest of the group's ranks that is in it also deletes the keys
        of those that are not.
        """
        if self.group is not None:
            self.group.close()
        self.group, met, self.met = None, self.met, None
        if met is None or (len(met.participants) == 1 and self._backend == "gloo"):
            return
        name, gone = _meeting(met) + self._suffix, {met.index}
        remaining = [index for index, member in enumerate(met.participants) if member in successor.participants]
        if remaining and remaining[0] == met.index:
            # The first rank that remains also deletes the keys of the ranks that have gone.
            gone |= set(range(len(met.participants))) - set(remaining)
        self._background.call(lambda: self._cleaner.delete(name, gone, backend=self._backend))

    def flush(self, timeout: float) -> None:
        """Waits up to `timeout` seconds until the store keys of closed process groups are deleted."""
        self._background.flush(timeout=timeout)


class Cleaner:
    """Deletes the store keys of dropped process groups. It runs on the background thread.

    It opens its own connection at first use, since the crew's may be blocked in a wait.
    """

    def __init__(self, store: Store) -> None:
        self._connection = LazyConnection(partial(quiet_connection, store), RECONNECT_LIMIT)

    def delete(self, epoch: str, indices: Iterable[int], *, backend: str | MakeBackend = "gloo") -> None:
        """Delete the keys that the ranks with these group indices wrote in the rendezvous named `epoch`.

        Gloo writes one address for each rank and interface. For other backends, all keys of the rendezvous are deleted.
        Nobody reads them afterwards, so the caller may ignore the CoxlessError or ConnectionBroken that this raises.
        """
        mine = list(indices)
        try:
            self._delete(epoch, mine, backend)
        except ConnectionBroken:  # a cut connection shows only when it is used
            self._delete(epoch, mine, backend)

    def close(self) -> None:
        """Close the connection, if there is one."""
        self._connection.close()

    def _delete(self, epoch: str, indices: list[int], backend: str | MakeBackend) -> None:
        connection, prefix = self._connection.get(), f"{prefix_of_meeting(epoch)}/"
        interfaces = (variable(INTERFACE, os.environ) or "").count(",") + 1
        names = [f"{prefix}{interface}/{index}" for interface in range(interfaces) for index in indices]
        for key in names if backend == "gloo" else connection.list_keys():
            if key.startswith(prefix):
                connection.delete(key)


def _meeting(iteration: IterationLike) -> str:
    """Return the name of an iteration's rendezvous in the store.

    It includes the iteration's number: another call of `DataParallel.steps` can rendezvous in the same membership
    epoch, and must not find old addresses.
    """
    return f"{iteration.epoch}:{iteration.number}"
