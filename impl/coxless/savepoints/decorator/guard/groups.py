"""Has every process group that torch makes within one entry guarded."""

import logging
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from coxless._internal.pytorch import c10d, compiled
from coxless._internal.pytorch.error_texts import reason_of
from coxless.errors import CollectiveError
from coxless.protocol.variables import set_within, variable
from coxless.savepoints.decorator.guard.channel import Channel
from coxless.savepoints.decorator.guard.entry_store import EntryStore
from coxless.savepoints.decorator.guard.gloo import GlooChannel
from coxless.savepoints.decorator.guard.leftovers import leftovers
from coxless.savepoints.decorator.guard.nccl import NcclChannel, device_for
from coxless.savepoints.decorator.guard.process_group import GuardedGroup
from coxless.savepoints.decorator.guard.stream_ordered import StreamOrderedWork, before_torch_save
from coxless.savepoints.decorator.guard.supervisor import Supervisor
from coxless.savepoints.decorator.guard.work import BatchWork, GuardedFuture, GuardedWork
from coxless.savepoints.decorator.unwinding import Reenter
from coxless.stores.blocking_calls import Attempt, leak_in_forks
from coxless.training.group.epoch_group import (
    BACKENDS,
    EpochGroup,
    MakeBackend,
    Watch,
    make_gloo,
    open_group,
    prefix_of_meeting,
)
from coxless.training.group.nccl import ALIASES, abortable, current_accelerator, make_current

logger = logging.getLogger(__name__)

LONGEST_TIMEOUT = timedelta(days=20)
"""Sockets count milliseconds in 31 bits, and Lightning asks for 10,000 days."""
PATIENCE = 0.5
"""Seconds for which a new default group waits until the backends before it are gone."""
SYNCHRONIZE_WITHIN = 30.0
"""Seconds after a fault in which the device has to finish its kernels, the aborted ones among them."""


class Groups:
    """A context manager around one entry. Within it, `torch.distributed` makes guarded groups of these ranks.

    When an operation fails, all groups are closed, and whoever waits for one or starts one gets `Reenter`.
    """

    def __init__(
        self,
        store: dist.Store,
        name: str,
        rank: int,
        size: int,
        *,
        watch: Watch,
        lookout: Watch | None = None,
        timeout: timedelta = timedelta(minutes=30),
        on_collective: Callable[[str], object] | None = None,
    ) -> None:
        """Nothing is connected until the script makes a group.

        Args:
            store: Where the ranks meet. Only clones of it are used.
            name: Of this entry: the same on all its ranks, and never used again.
            rank: Of this process in the default group.
            size: Of the default group.
            watch: Says why a wait cannot end well, or None. Called by this thread only.
            lookout: As `watch`, for one other thread, while work is pending and this thread is elsewhere.
            timeout: Of the groups for which the script leaves torch's default.
            on_collective: Called with its name before each operation. A CollectiveError that it raises is a failure.
        """
        self.is_stuck = False
        """Whether the device has failed, or is still busy, after the exit. Then only a new process can go on."""
        self._store, self._name, self._rank, self._size, self._timeout = store, f"{name}:torch", rank, size, timeout
        self.longest_timeout = timeout
        """Of all groups so far."""
        self._supervisor = Supervisor(watch, lookout, on_collective, size)
        self._entry_store = EntryStore(store, f"{prefix_of_meeting(self._name)}/store/", self._supervisor)
        self._meetings: Counter[tuple[str, tuple[int, ...]]] = Counter()
        self._background = leftovers().background
        self._inits = 0
        self._device: torch.device | None = None
        self._nccl_devices: set[torch.device] = set()
        self._excepthook = sys.excepthook
        self._undo = ExitStack()

    @property
    def failure(self) -> str | None:
        """The first reason for which the groups were given up, or None."""
        return self._supervisor.failure

    def settle(self) -> None:
        """Raises CollectiveError unless all results so far are true.

        It is no collective. With Gloo it waits for nothing. With NCCL it waits for the collectives that have only
        ordered the stream, and for their receipts, which the peers send whatever their scripts do meanwhile.
        """
        if self.failure is None and self._supervisor.unconfirmed:
            with suppress(Reenter):
                self._supervisor.confirm()
        if self._supervisor.pending and (reason := self._supervisor.reap()) is not None:
            self._supervisor.fail(reason)
        if self.failure is not None:
            raise CollectiveError(self.failure)

    def __enter__(self) -> Groups:
        """Raises RuntimeError if there is a process group already, or if this version of torch does not fit."""
        c10d.check_torch()
        if dist.is_initialized():
            raise RuntimeError(
                "init_process_group was called outside of the elastic function, and that group would not survive the "
                "loss of a rank: move the call, or what makes it (TrainingArguments, Accelerator), into the function"
            )
        compiled.never_trace(GuardedGroup, GuardedWork, StreamOrderedWork, BatchWork, GuardedFuture, EntryStore, Groups)
        c10d.forget_groups()
        c10d.forget_code_compiled_elsewhere(self._rank, self._size)
        self._background.start()
        self._undo.enter_context(set_within(os.environ, {"RANK": str(self._rank), "WORLD_SIZE": str(self._size)}))
        self._undo.enter_context(c10d.replaced_factories(self._rendezvous, self._make, _announcing_batches))
        self._undo.enter_context(compiled.rerouted())
        return self

    def __exit__(self, *exception: object) -> None:
        """Closes all groups without waiting for a peer, and leaves `torch.distributed` as if never initialised.

        After a fault it also waits for the device, whose kernels may write to tensors that the next entry restores.
        """
        if self._supervisor.forked:
            return
        was_cut_off = (
            any(each is not None for each in exception)
            or self.failure is not None
            or bool(self._supervisor.unconfirmed)
        )
        with self._undo:
            self._supervisor.end()
            if c10d.is_torchs_excepthook(sys.excepthook):
                sys.excepthook = self._excepthook
            if self._inits:
                self._background.call(self._entry_store.close)
                leftovers().delete_keys(self._store, f"{prefix_of_meeting(self._name)}/")
            c10d.forget_groups()
        if was_cut_off:
            devices = self._nccl_devices or {current_accelerator()}
            self.is_stuck = not all(_synchronize(device) for device in devices if device and device.type != "cpu")

    def _confirm_for_file(self) -> None:
        if self._supervisor.on_training_thread:  # Reenter would end no other thread well
            self._supervisor.confirm()

    def _rendezvous(
        self, url: str, rank: int = -1, world_size: int = -1, **options: object
    ) -> Iterator[tuple[dist.Store, int, int]]:
        """Whatever address the script names, the ranks meet in the crew's store."""
        yield self._entry_store, self._rank if rank == -1 else rank, self._size if world_size == -1 else world_size

    def _make(
        self,
        size: int,
        rank: int,
        ranks: list[int],
        backend: str,
        store: dist.Store,
        name: str,
        *,
        timeout: timedelta,
        pg_tag: str | None = None,
        device_id: torch.device | None = None,
        group_desc: str | None = None,
        **options: object,
    ) -> tuple[Any, dist.Store | None]:
        """Stands in for torch's `_new_process_group_helper`. ranks: empty for the default group."""
        self._supervisor.check()
        named = dist.BackendConfig(backend).get_device_backend_map()
        kinds = {device: ALIASES.get(kind, kind) for device, kind in named.items()}
        if unknown := set(kinds.values()) - set(BACKENDS):
            raise ValueError(f'coxless.elastic cannot guard the backend {min(unknown)!r}: take "gloo" or "nccl"')
        if not dist.is_initialized():
            self._begin(rank, size)
            self._device = device_id
        elif self._rank not in ranks:
            return dist.GroupMember.NON_GROUP_MEMBER, None
        if (known := c10d.tagged(pg_tag, ranks)) is not None:
            return known
        timeout = min(self._timeout if timeout == c10d.default_timeout(backend) else timeout, LONGEST_TIMEOUT)
        self._meetings[name, tuple(ranks)] += 1
        where = f"{self._name}/{name}.{min(ranks, default=0)}.{self._meetings[name, tuple(ranks)]}"
        self.longest_timeout = max(self.longest_timeout, timeout)
        meeting = _Meeting(where, rank, size, timeout)
        channels: dict[str, Channel] = {}
        for kind in sorted(set(kinds.values())):
            devices = [device for device in kinds if kinds[device] == kind]
            if kind == "gloo":
                channel = self._gloo(meeting, devices)
            else:
                bound = device_id or self._device
                channel = self._nccl(meeting, device_for(devices[0], bound), eager=bound is not None)
            self._supervisor.adopt(channel)
            channels |= dict.fromkeys(devices, channel)
        group = GuardedGroup(self._supervisor, rank, size, channels, str(max(kinds.values())), timeout.total_seconds())
        own_store = dist.PrefixStore(f"{self._inits}/{name}/", store)
        c10d.register(group, backend, own_store, name, group_desc, pg_tag)
        return group, own_store

    def _begin(self, rank: int, size: int) -> None:
        if (told := variable("WORLD_SIZE", os.environ)) not in (None, str(self._size)) or size > self._size == 1:
            raise ValueError(
                f"the script asks for a world size of {size if size != self._size else told}, but in this call of the "
                f"elastic function it is {self._size}, so the processes would train apart. In place of mp.spawn, call "
                "the function once, read RANK and WORLD_SIZE inside it, and start it with 'coxless run --ranks N'"
            )
        if (rank, size) != (self._rank, self._size):
            raise ValueError(
                f"init_process_group got rank {rank} of {size}, but in this call of the elastic function the process "
                f"is rank {self._rank} of {self._size}: leave out rank and world_size, or read RANK and WORLD_SIZE "
                "from the environment inside the function"
            )
        self._inits += 1
        self._background.flush(PATIENCE)  # or groups could be made faster than they are destroyed
        if not c10d.is_torchs_excepthook(sys.excepthook):
            self._excepthook = sys.excepthook

    def _gloo(self, meeting: _Meeting, devices: list[str]) -> Channel:
        if meeting.size == 1:
            backend = leak_in_forks(make_gloo(dist.HashStore(), 0, 1, meeting.timeout))
        else:
            backend = self._meet(meeting, "gloo", "gloo", None).backend
        return GlooChannel(backend, devices, self._background)

    def _nccl(self, meeting: _Meeting, device: torch.device, *, eager: bool) -> Channel:
        if not self._nccl_devices:
            self._undo.enter_context(before_torch_save(self._confirm_for_file))
        self._nccl_devices.add(device)
        if meeting.size == 1:
            with abortable():
                alone = leak_in_forks(BACKENDS["nccl"](dist.HashStore(), 0, 1, meeting.timeout))
            met = EpochGroup(alone, 0, 1, watch=lambda: None, background=self._background, device=device)
        else:
            met = self._meet(meeting, "nccl", partial(_connected_nccl, device) if eager else "nccl", device)
        with ExitStack() as unless_complete:
            unless_complete.callback(met.close)
            receipts = self._gloo(meeting._replace(name=f"{meeting.name}.receipts"), ["cpu"])
            unless_complete.pop_all()
        return NcclChannel(met, device, receipts, self._supervisor.is_given_up)

    def _meet(
        self, meeting: _Meeting, kind: str, backend: str | MakeBackend, device: torch.device | None
    ) -> EpochGroup:
        try:
            return open_group(
                self._store,
                f"{meeting.name}.{kind}",
                meeting.rank,
                meeting.size,
                watch=self._supervisor.watch,
                background=self._background,
                backend=backend,
                timeout=meeting.timeout,
                device=device,
                spares=leftovers().spares,
            )
        except CollectiveError as error:
            self._supervisor.abandon(str(error))


class _Meeting(NamedTuple):
    name: str
    rank: int
    size: int
    timeout: timedelta


def _connected_nccl(device: torch.device, store: dist.Store, rank: int, size: int, timeout: timedelta) -> Any:
    """As torch makes it for a `device_id`: a send or receive then needs no communicator of its own."""
    backend = BACKENDS["nccl"](store, rank, size, timeout)
    backend.eager_connect_single_device(device)
    return backend


def _synchronize(device: torch.device) -> bool:
    """Waits for all kernels on the device, for a limited time. Says whether they have ended well."""

    def wait() -> None:
        make_current(device)
        getattr(torch, device.type).synchronize(device)

    attempt = Attempt(wait)
    if not attempt.ended(SYNCHRONIZE_WITHIN):
        logger.warning("%s is still busy %g s after its collectives were aborted", device, SYNCHRONIZE_WITHIN)
        return False
    try:
        attempt.result()
    except RuntimeError as error:
        logger.warning("%s has failed: %s", device, reason_of(error))
        return False
    return True


def _announcing_batches(check: Callable[[Any], None], operations: Any) -> None:
    """Follows the check with which `batch_isend_irecv` begins. Torch makes a batch only for its own class of groups."""
    check(operations)
    if operations and isinstance(group := operations[0].group or dist.group.WORLD, GuardedGroup):
        group.expect_batch(operations[0].tensor.device, len(operations))
