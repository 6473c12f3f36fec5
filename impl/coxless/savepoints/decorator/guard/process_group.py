"""The process group that the script sees. Torch calls its methods from Python and from C++."""

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any, NoReturn, cast

import torch
import torch.distributed as dist

from coxless._internal.pytorch.c10d import store_of
from coxless.savepoints.decorator.guard.channel import POINT_TO_POINT, BrokenTransferError, Channel, first_tensor
from coxless.savepoints.decorator.guard.nccl import NcclChannel
from coxless.savepoints.decorator.guard.stream_ordered import StreamOrderedWork, only_orders_stream
from coxless.savepoints.decorator.guard.supervisor import Supervisor
from coxless.savepoints.decorator.guard.work import BatchWork, GuardedWork
from coxless.savepoints.decorator.unwinding import Reenter

LAST_CONFIRMATION = timedelta(seconds=10)
"""For so long a group that is destroyed while an exception is handled waits for the gradients that are on their way."""


def _operation(name: str) -> Callable[..., dist.Work]:
    def launch(self: GuardedGroup, *arguments: Any, **named: Any) -> dist.Work:
        return self._launch(name, arguments, named)

    return launch


def _own_timeout(*arguments: object) -> float:
    """The seconds that the script has given a barrier, or 0."""
    given = [getattr(argument, "timeout", argument) for argument in arguments]
    return max((each.total_seconds() for each in given if isinstance(each, timedelta)), default=0.0)


class GuardedGroup(dist.ProcessGroup):  # type: ignore[misc]  # torch's types are not followed
    """Hands each operation to the channel for the device of its tensors."""

    def __init__(
        self, supervisor: Supervisor, rank: int, size: int, channels: Mapping[str, Channel], kind: str, timeout: float
    ) -> None:
        """channels: by the type of device. kind: the name of the main backend. timeout: in seconds."""
        super().__init__(rank, size)
        self._supervisor, self._channels, self._kind, self._timeout = supervisor, dict(channels), kind, timeout
        self._name = self._description = ""
        self._destroyed = False
        self._batch: list[GuardedWork] | None = None
        self._expected = 0  # operations until the batch is complete

    allgather = _operation("allgather")
    allgather_coalesced = _operation("allgather_coalesced")
    all_gather_single = _allgather_base = _operation("all_gather_single")
    all_gather_single_coalesced = allgather_into_tensor_coalesced = _operation("all_gather_single_coalesced")
    allreduce = _operation("allreduce")
    allreduce_coalesced = _operation("allreduce_coalesced")
    alltoall = _operation("alltoall")
    all_to_all_single = alltoall_base = _operation("all_to_all_single")
    barrier = _operation("barrier")
    broadcast = _operation("broadcast")
    gather = _operation("gather")
    gather_single = gather_into_tensor = _operation("gather_single")  # not in torch 2.13
    recv = _operation("recv")
    recv_anysource = _operation("recv_anysource")
    reduce = _operation("reduce")
    reduce_scatter = _operation("reduce_scatter")
    reduce_scatter_single = _reduce_scatter_base = _operation("reduce_scatter_single")
    reduce_scatter_single_coalesced = reduce_scatter_tensor_coalesced = _operation("reduce_scatter_single_coalesced")
    scatter = _operation("scatter")
    send = _operation("send")

    def monitored_barrier(self, *arguments: Any, **named: Any) -> None:
        """As Gloo's. A rank that does not come in time is a failure of the entry."""
        self._launch("monitored_barrier", arguments, named).wait()

    def expect_batch(self, device: torch.device, count: int) -> None:
        """The next operations are those of `batch_isend_irecv`. Launched one by one, they would deadlock in NCCL."""
        if self._channel(device.type).stream_ordered:
            self._start_coalescing(device)
            self._expected = count

    def shutdown(self) -> None:
        """For `destroy_process_group`. It raises nothing, since scripts call that in a `finally`."""
        supervisor, channels = self._supervisor, set(self._channels.values())
        self._destroyed = True
        if supervisor.forked:
            return
        with suppress(Reenter, RuntimeError):
            for work in list(supervisor.pending):
                if isinstance(work, GuardedWork) and work.channel in channels:
                    if sys.exc_info()[1] is None:  # as torch does, it completes what was started
                        work.wait()
                    elif work is supervisor.unconfirmed.get(work.channel):  # the script may yet return
                        work.wait(LAST_CONFIRMATION)
        for channel in channels:
            supervisor.close(channel)

    def abort(self) -> None:
        """Gives up the entry."""
        self._destroyed = True
        self._supervisor.fail("the script has aborted a process group")

    def set_timeout(self, timeout: timedelta) -> None:
        """For the operations that start from now on."""
        self._timeout = timeout.total_seconds()
        for channel in self._channels.values():
            if not channel.stream_ordered and channel.backend is not None:
                channel.backend.set_timeout(timeout)

    def get_group_store(self) -> dist.Store:
        """Keys that last for this entry."""
        return store_of(self)

    def split_group(self, *arguments: object, **named: object) -> NoReturn:
        """Raises RuntimeError: the new group would have no guard."""
        raise RuntimeError("split_group is not available in an elastic function: use new_group")

    def name(self) -> str:
        """The name of the backend."""
        return self._kind

    _get_backend_name = name

    def getBackendName(self) -> str:
        """For the real name, the logger of DistributedDataParallel would look for Gloo's C++ object in this one."""
        return "coxless"

    def getGroupName(self) -> str:
        """The name by which functional collectives find the group."""
        return self._name

    def setGroupName(self, name: str) -> None:
        """Sets the name."""
        self._name = name

    def getGroupDesc(self) -> str:
        """The description."""
        return self._description

    def setGroupDesc(self, description: str) -> None:
        """Sets the description."""
        self._description = description

    @property
    def _device_types(self) -> list[torch.device]:
        return [torch.device(kind) for kind in self._channels]

    def _get_backend(self, device: torch.device) -> Any:
        return self._channel(torch.device(device).type).backend

    get_backend = _get_backend

    def _has_hooks(self) -> bool:
        return False

    def _start_coalescing(self, device: torch.device) -> None:
        self._supervisor.check()
        self._supervisor.confirm()
        channel = self._channel(device.type)
        with self._supervisor.launching(channel, self._timeout):
            channel.begin_batch(device)
        self._batch = []

    def _end_coalescing(self, device: torch.device) -> BatchWork:
        works, self._batch, self._expected = self._batch or [], None, 0
        channel = self._channel(device.type)
        with self._supervisor.launching(channel, self._timeout):
            channel.end_batch(device)
        return BatchWork(works)

    def _channel(self, device: str) -> Channel:
        if device not in self._channels:
            raise RuntimeError(f"No backend type associated with device type {device}")
        return self._channels[device]

    def _launch(self, name: str, arguments: tuple[Any, ...], named: dict[str, Any]) -> dist.Work:
        supervisor = self._supervisor
        supervisor.before(name)
        if self._destroyed:
            raise RuntimeError(f"{name} was called on a process group that has been destroyed")
        tensor = first_tensor(arguments)
        if tensor is None:
            channel = self._channels.get("cpu") or next(iter(self._channels.values()))
        else:
            channel = self._channel("cpu" if tensor.is_cpu else tensor.device.type)
        is_collective = name not in POINT_TO_POINT
        on_nccl = isinstance(channel, NcclChannel) and is_collective and self._batch is None
        if on_nccl and tensor is not None and only_orders_stream(tensor):
            return self._launch_on_stream(cast("NcclChannel", channel), name, arguments, named)
        if supervisor.unconfirmed:  # its inputs may stem from them. Its own receipt covers those of its channel.
            supervisor.confirm(but=channel if is_collective else None)
        try:
            if channel.stream_ordered:
                with supervisor.launching(channel, self._timeout):
                    transfer = channel.start(name, arguments, named)
            else:
                transfer = channel.start(name, arguments, named)
        except BrokenTransferError as error:
            supervisor.abandon(str(error))
        except Exception:
            if self._expected and tensor is not None:  # or all that follows would join this batch
                self._end_coalescing(tensor.device)
            raise
        device = tensor.device if tensor is not None and not tensor.is_cpu else None
        timeout = self._timeout if tensor is not None else max(self._timeout, _own_timeout(*arguments, *named.values()))
        work = GuardedWork(supervisor, channel, transfer, timeout, device)
        if not is_collective and not channel.stream_ordered:
            supervisor.post(work)
        else:
            supervisor.pending[work] = None
        if self._batch is not None:
            self._batch.append(work)
            if tensor is not None and len(self._batch) == self._expected:
                self._end_coalescing(tensor.device)
        return work

    def _launch_on_stream(
        self, channel: NcclChannel, name: str, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> StreamOrderedWork:
        supervisor = self._supervisor
        with supervisor.launching(channel, self._timeout):
            work, operation = channel.start_on_stream(name, arguments, named)
        confirmation = GuardedWork(supervisor, channel, operation, self._timeout, None)
        supervisor.pending[confirmation] = None
        supervisor.confirm_later(channel, confirmation)
        return StreamOrderedWork(supervisor, work, operation, confirmation)
