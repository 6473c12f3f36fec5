"""NCCL behind the guard. After an abort its operations complete with stale numbers, on the other ranks too.

So a result counts only when each rank that had a part in it has sent a receipt: that its own work has completed
without an abort. Receipts travel over Gloo, whose results are always true. There is one for each operation, sent by
whichever thread sees it complete, so the ranks need not wait for their operations in the same order.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from coxless.protocol.variables import variable
from coxless.stores.blocking_calls import start_in_torch
from coxless.training.elastic.guard.channel import (
    POINT_TO_POINT,
    BrokenTransferError,
    Channel,
    Transfer,
    dispatching,
    outputs_of,
)
from coxless.training.group.epoch_group import EpochGroup, reason_of
from coxless.training.group.nccl import current_accelerator, make_current
from coxless.training.group.pending_work import LONGEST_NAP, poll

_Lane = tuple[str, int] | None
"""Operations that NCCL matches in their order: all collectives (None), or the sends or receives with one peer."""
_CLOSED = "the process group is closed"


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

    def __init__(self, met: EpochGroup, device: torch.device, receipts: Channel) -> None:
        self.backend = self._group = met.backend
        if isinstance(met.backend, torch._C._distributed_c10d.Backend):
            kind = dist.ProcessGroup.BackendType.NCCL
            self._group = dispatching(met.backend, kind, [device.type], met.index, met.size)
        self._met, self._device, self._receipts = met, device, receipts
        self._lanes: dict[_Lane, deque[_Confirmed]] = {}
        self._batch: list[_Confirmed] | None = None
        self._lock = threading.RLock()
        self._busy = threading.Event()
        start_in_torch(self._run, "coxless-receipts")

    def start(self, name: str, arguments: tuple[Any, ...], named: dict[str, Any]) -> Transfer:
        """As `Channel.start`."""
        if name in ("recv_anysource", "monitored_barrier"):
            raise RuntimeError(f'the backend "nccl" does not support {name}: take a group with "gloo" for it')
        if name == "barrier":
            name, arguments, named = "allreduce", ([torch.zeros(1, device=self._device)],), {}
        for options in (*arguments, *named.values()):
            if hasattr(options, "asyncOp"):
                options.asyncOp = True  # or torch returns no work, and leaves the waiting to the stream
        work = self._call(name, *arguments, **named)
        transfer = _Confirmed(self.advance, outputs_of(arguments))
        transfer.lane = (name, arguments[1]) if name in POINT_TO_POINT else None
        if self._batch is None:
            self._enqueue([transfer], work)
        else:
            self._batch.append(transfer)
        return transfer

    def begin_batch(self, device: torch.device) -> None:
        """As `Channel.begin_batch`."""
        self._call("_start_coalescing", device)
        self._batch = []

    def end_batch(self, device: torch.device) -> None:
        """As `Channel.end_batch`."""
        batch, self._batch = self._batch or [], None
        self._enqueue(batch, self._call("_end_coalescing", device))

    def close(self, pending: Sequence[Transfer], *, abort: bool) -> list[Transfer]:
        """As `Channel.close`. NCCL is always aborted: what this rank has taken as done, is done on the others."""
        with self._lock:  # first, since aborted work looks like work that has succeeded
            self.backend = self._group = None
            left = [transfer for lane in self._lanes.values() for transfer in lane]
            self._lanes.clear()
        self._busy.set()
        self._receipts.close([transfer.receipt for transfer in left if transfer.receipt is not None], abort=abort)
        self._met.close()
        for transfer in left:
            transfer.end(BrokenTransferError(_CLOSED))
        return []

    def advance(self) -> None:
        """Sends the receipts that are due, and ends the transfers that are confirmed. Any thread may call this."""
        ended: list[tuple[_Confirmed, Exception | None]] = []
        with self._lock:
            for lane in self._lanes.values():
                try:
                    self._send_receipts(lane)
                    while lane and (receipt := lane[0].receipt) is not None and receipt.is_completed():
                        receipt.wait(1.0)
                        ended.append((lane.popleft(), None))
                except RuntimeError as error:
                    ended += [(transfer, BrokenTransferError(reason_of(error))) for transfer in lane]
                    break  # they stay in their lane, for `close`
        for transfer, failure in ended:
            transfer.end(failure)

    def _send_receipts(self, lane: deque[_Confirmed]) -> None:
        for transfer in lane:
            if transfer.receipt is None:
                if not transfer.work.is_completed():
                    return
                transfer.work.wait()  # returns, or raises, at once
                name, *peer = (*transfer.lane, 0) if transfer.lane else ("allreduce",)
                transfer.receipt = self._receipts.start(str(name), ([torch.zeros(1, device="cpu")], *peer), {})
                transfer.receipt.is_completed()  # a send begins when somebody asks

    def _call(self, name: str, *arguments: Any, **named: Any) -> Any:
        if self._group is None:
            raise BrokenTransferError(_CLOSED)
        try:
            return getattr(self._group, name)(*arguments, **named)
        except RuntimeError as error:
            of_nccl = isinstance(error, dist.DistError) and "invalid argument" not in str(error).lower()
            if of_nccl or self._group is None:
                raise BrokenTransferError(reason_of(error)) from None
            raise

    def _enqueue(self, transfers: list[_Confirmed], work: Any) -> None:
        with self._lock:
            if self._group is None:
                raise BrokenTransferError(_CLOSED)
            for transfer in transfers:
                transfer.work = work
                self._lanes.setdefault(transfer.lane, deque()).append(transfer)
        self._busy.set()

    def _run(self) -> None:
        """The peers need this rank's receipts also while it waits for nothing."""
        make_current(self._device)
        while self._busy.wait() and self._group is not None:
            time.sleep(LONGEST_NAP)
            self.advance()
            with self._lock:
                if self._group is not None and not any(self._lanes.values()):
                    self._busy.clear()


class _Confirmed:
    """An operation that ends when its receipts have come."""

    def __init__(self, advance: Callable[[], None], outputs: list[torch.Tensor]) -> None:
        self.lane: _Lane = None
        self.work: Any = None
        self.receipt: Transfer | None = None
        self._advance, self._outputs = advance, outputs
        self._failures: list[Exception | None] = []  # the first counts
        self._callbacks: list[Callable[[Callable[[], Any]], object]] = []

    def end(self, failure: Exception | None) -> None:
        self._failures.append(failure)
        while True:
            try:
                callback = self._callbacks.pop()  # of two threads, only one gets it
            except IndexError:
                return
            callback(self._result)

    def wait(self, seconds: float) -> bool:
        if not poll(self, seconds):
            return False
        self._result()
        return True

    def is_completed(self) -> bool:
        if not self._failures:
            self._advance()
        return bool(self._failures)

    def when_ended(self, callback: Callable[[Callable[[], Any]], object]) -> None:
        self._callbacks.append(callback)
        if self._failures:
            self.end(None)

    def outcome(self) -> tuple[Callable[[], Any], int]:
        return partial(list, self._outputs), self.lane[1] if self.lane else -1

    def _result(self) -> list[torch.Tensor]:
        if (failure := self._failures[0]) is not None:
            raise BrokenTransferError(str(failure))
        return self._outputs
