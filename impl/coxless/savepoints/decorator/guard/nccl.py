"""NCCL behind the guard: launches its operations, has them confirmed (`receipts.py`), and aborts it."""

import os
import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from coxless._internal.pytorch.c10d import dispatching, is_backend
from coxless._internal.pytorch.error_texts import is_bad_argument, reason_of
from coxless._internal.threads import ThreadFailure
from coxless.protocol.variables import variable
from coxless.savepoints.decorator.guard.channel import (
    POINT_TO_POINT,
    BrokenTransferError,
    Channel,
    Transfer,
    first_tensor,
    outputs_of,
)
from coxless.savepoints.decorator.guard.receipts import Lane, Operation
from coxless.stores.blocking_calls import start_in_torch
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.group.nccl import current_accelerator, make_current
from coxless.training.group.pending_work import LONGEST_NAP

CONFIRM_EVERY = 0.1
"""Seconds between two receipts while only streams wait for the operations."""
_CLOSED = "the process group is closed"
_Direction = tuple[str, int] | None


def device_for(kind: str, chosen: torch.device | None) -> torch.device:
    """The device on which a group connects. Many scripts call `set_device(LOCAL_RANK)` only after they have made it."""
    module = getattr(torch, kind, None)
    if module is None or not module.is_available():
        raise ValueError(f'the backend "nccl" needs a {kind} device, and this process has none: take "gloo"')
    if kind == "cpu":
        return torch.device(kind)
    if chosen is not None:
        return chosen
    if (current := current_accelerator()) is not None and current.index:
        return current
    return torch.device(kind, int(variable("LOCAL_RANK", os.environ) or 0) % module.device_count())


class NcclChannel:
    """An NCCL backend, and the Gloo group of the same ranks for its receipts."""

    stream_ordered = True

    def __init__(
        self, met: EpochGroup, device: torch.device, receipts: Channel, is_given_up: Callable[[], bool]
    ) -> None:
        """is_given_up: whether any group of this rank may have been aborted. Its stale numbers can reach this one."""
        self.backend = self._group = met.backend
        if is_backend(met.backend):
            kind = dist.ProcessGroup.BackendType.NCCL
            self._group = dispatching(met.backend, kind, [device.type], met.index, met.size)
        self._met, self._device, self._receipts, self._is_given_up = met, device, receipts, is_given_up
        self._lanes: dict[_Direction, Lane] = {}
        self._batch: list[tuple[_Direction, Operation]] | None = None
        self._failure: str | None = None
        self._awaited: list[Operation] = []  # those that the host may wait for
        self._lock = threading.RLock()  # never held while the device is asked, so that it cannot hold up an abort
        self._advancing = threading.Lock()
        self._wake = threading.Event()
        start_in_torch(ThreadFailure("confirms the collectives", self._fail)(self._run), "coxless-receipts")

    def start(self, name: str, arguments: tuple[Any, ...], named: dict[str, Any]) -> Transfer:
        """As `Channel.start`."""
        if name in ("recv_anysource", "monitored_barrier"):
            raise RuntimeError(f'the backend "nccl" does not support {name}: take a group with "gloo" for it')
        if name == "barrier":
            name, arguments, named = "allreduce", ([torch.zeros(1, device=self._device)],), {}
        work = self._launch(name, arguments, named)
        direction = (name, arguments[1]) if name in POINT_TO_POINT else None
        operation = Operation(self._advance, outputs_of(arguments), direction[1] if direction else -1)
        if self._batch is None:
            self._enqueue([(direction, operation)], work)
        else:
            self._batch.append((direction, operation))
        return operation

    def start_on_stream(self, name: str, arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, Operation]:
        """Launches a collective that the host will not wait for. Returns NCCL's work, and its confirmation."""
        work, operation = self._launch(name, arguments, named), Operation(self._advance, [])
        self._enqueue([(None, operation)], work, awaited=False)
        return work, operation

    def begin_batch(self, device: torch.device) -> None:
        """As `Channel.begin_batch`."""
        self._call("_start_coalescing", device)
        self._batch = []

    def end_batch(self, device: torch.device) -> None:
        """As `Channel.end_batch`."""
        batch, self._batch = self._batch or [], None
        self._enqueue(batch, self._call("_end_coalescing", device))

    def begin_abort(self) -> None:
        """As `Channel.begin_abort`."""
        self.backend = self._group = None  # first, since aborted work looks like work that has succeeded
        self._met.abort(_CLOSED)

    def close(self, pending: Sequence[Transfer], *, abort: bool) -> list[Transfer]:
        """As `Channel.close`. NCCL is always aborted: what this rank has taken as done, is done on the others."""
        self.begin_abort()
        with self._lock:
            lanes, self._lanes, self._awaited = list(self._lanes.values()), {}, []
        self._wake.set()
        self._receipts.close([lane.receipt for lane in lanes if lane.receipt is not None], abort=abort)
        self._met.close()
        for lane in lanes:
            for operation in lane.unconfirmed:
                operation.end(_CLOSED)
        return []

    def _advance(self) -> None:
        """Sends the receipts that are due, and ends the operations that are confirmed. Any thread may call this."""
        if not self._advancing.acquire(blocking=False):
            return
        confirmed: list[Operation] = []
        try:
            if self._failure is None:
                self._exchange(confirmed)
        except RuntimeError as error:
            self._failure = reason_of(error)  # for all lanes: torch aborts the communicator when its work raises
        finally:
            self._advancing.release()
        for operation in confirmed:
            operation.end(None)
        if self._failure is not None:
            for lane in list(self._lanes.values()):
                for operation in list(lane.unconfirmed):
                    operation.end(self._failure)

    def _exchange(self, confirmed: list[Operation]) -> None:
        lanes = list(self._lanes.values())
        for lane in lanes:
            lane.poll(self._met.collect)
        with self._lock:
            if self._group is not None and not self._is_given_up():
                for lane in lanes:
                    confirmed += lane.exchange()

    def _launch(self, name: str, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self._check_device(first_tensor(arguments))
        for options in (*arguments, *named.values()):
            if hasattr(options, "asyncOp"):
                options.asyncOp = True  # or torch returns no work, and leaves the waiting to the stream
        return self._call(name, *arguments, **named)

    def _check_device(self, tensor: torch.Tensor | None) -> None:
        """Torch would make a second communicator for another GPU, and wait for ranks that keep to the first."""
        if tensor is not None and not tensor.is_cpu and tensor.device != self._device and self._met.size > 1:
            raise ValueError(
                f"a collective got a tensor on {tensor.device}, but its group has connected on {self._device}. Choose "
                "the device by LOCAL_RANK, since RANK changes when ranks are missing, or pass device_id to "
                "init_process_group"
            )

    def _call(self, name: str, *arguments: Any, **named: Any) -> Any:
        if (group := self._group) is None:
            raise BrokenTransferError(_CLOSED)
        try:
            return getattr(group, name)(*arguments, **named)
        except RuntimeError as error:
            of_nccl = isinstance(error, dist.DistError) and not is_bad_argument(str(error))
            if of_nccl or self._group is None:
                raise BrokenTransferError(reason_of(error)) from None
            raise

    def _enqueue(self, operations: list[tuple[_Direction, Operation]], work: Any, *, awaited: bool = True) -> None:
        with self._lock:
            if self._group is None:
                raise BrokenTransferError(_CLOSED)
            for direction, operation in operations:
                if direction not in self._lanes:
                    self._lanes[direction] = Lane(self._receipts, direction)
                self._lanes[direction].add(operation, work)
            if awaited:
                self._awaited += [operation for _, operation in operations]
                self._wake.set()

    def _fail(self, error: Exception) -> None:
        self._failure = self._failure or str(error)
        self._advance()

    def _run(self) -> None:
        """The peers need this rank's receipts also while it waits for nothing."""
        make_current(self._device)
        while self._group is not None:
            self._wake.wait(LONGEST_NAP if self._awaited else CONFIRM_EVERY)
            self._wake.clear()
            self._advance()
            with self._lock:
                self._awaited = [operation for operation in self._awaited if not operation.is_completed()]
