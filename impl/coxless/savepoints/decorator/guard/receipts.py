"""Confirms the results of NCCL, whose operations complete with stale numbers after an abort, on the other ranks too.

A result counts only when each rank that had a part in it has sent a receipt: that its own work has completed without
an abort. Receipts travel over Gloo, whose results are always true.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from coxless.savepoints.decorator.guard.channel import BrokenTransferError, Channel, Transfer
from coxless.training.group.pending_work import poll


class Operation:
    """A transfer of NCCL, which ends when it is confirmed."""

    def __init__(self, advance: Callable[[], None], outputs: list[torch.Tensor], peer: int = -1) -> None:
        """advance: sends and collects the receipts of its channel."""
        self.work: Any = None
        """NCCL's, until it has completed or its lane has dropped it. It keeps the tensors alive."""
        self.number = 0
        """Its place in its lane, from 1."""
        self.blocks_stream = False
        """Whether a stream waits for it, so that the allocator may have its tensors back."""
        self._advance, self._outputs, self._peer = advance, outputs, peer
        self._failures: list[str | None] = []  # the first counts
        self._callbacks: list[Callable[[Callable[[], Any]], object]] = []

    def end(self, failure: str | None) -> None:
        """It is confirmed, or has failed for this reason. Any thread may call this."""
        self._failures.append(failure)
        while True:
            try:
                callback = self._callbacks.pop()  # of two threads, only one gets it
            except IndexError:
                return
            callback(self._result)

    def wait(self, seconds: float) -> bool:
        """As `Transfer.wait`."""
        if not self._failures and not poll(_Advancing(self, self._advance), seconds):
            return False
        self._result()
        return True

    def is_completed(self) -> bool:
        """As `Transfer.is_completed`. It does not ask the device, which can block while another thread waits for it."""
        return bool(self._failures)

    def when_ended(self, callback: Callable[[Callable[[], Any]], object]) -> None:
        """As `Transfer.when_ended`."""
        self._callbacks.append(callback)
        if self._failures:
            self.end(None)

    def outcome(self) -> tuple[Callable[[], Any], int]:
        """As `Transfer.outcome`."""
        return partial(list, self._outputs), self._peer

    def _result(self) -> list[torch.Tensor]:
        if (failure := self._failures[0]) is not None:
            raise BrokenTransferError(failure)
        return self._outputs


class _Advancing:
    def __init__(self, operation: Operation, advance: Callable[[], None]) -> None:
        self._operation, self._advance = operation, advance

    def is_completed(self) -> bool:
        self._advance()
        return self._operation.is_completed()


class Lane:
    """Operations that NCCL matches, and completes, in their order: all collectives, or one direction with one peer.

    A receipt holds the number of operations that have completed, so one confirms any number of them. That of the
    collectives is an all-reduce to the minimum. All ranks learn the same minimum, and each joins the next round once
    it has completed more. So the rounds match, whichever operations each rank waits for, and in whatever order.

    A send has a receipt each: the sender does not learn how far the receiver is.
    """

    def __init__(self, receipts: Channel, direction: tuple[str, int] | None) -> None:
        """direction: "send" or "recv", and the peer; None for the collectives."""
        self.unconfirmed: deque[Operation] = deque()
        self.receipt: Transfer | None = None
        """The one that is on its way."""
        self._receipts, self._direction = receipts, direction
        self._running: deque[Operation] = deque()
        self._launched = self._completed = self._confirmed = 0
        self._count = torch.zeros(0, device="cpu")

    def add(self, operation: Operation, work: Any) -> None:
        """Appends an operation that was just launched."""
        # The host can be many layers ahead of the device, and must not keep all that FSDP2 has gathered. The oldest
        # work shows progress, and the latest stands for those in between.
        if len(self._running) > 1 and self._running[-1].blocks_stream:
            self._running.pop().work = None
        self._launched += 1
        operation.work, operation.number = work, self._launched
        self._running.append(operation)
        self.unconfirmed.append(operation)

    def poll(self, collect: Callable[[Any], object] = lambda work: work.wait()) -> None:
        """Asks the device how far it is, and raises NCCL's errors. It may run beside `add`, but not twice at once."""
        for operation in list(self._running):
            if (work := operation.work) is not None:
                if not work.is_completed():
                    return
                collect(work)  # returns, or raises, at once
                self._completed = operation.number

    def exchange(self) -> list[Operation]:
        """Collects and sends receipts, and returns the operations that are confirmed by that.

        Call it only if no abort had begun when `poll` returned: aborted work looks like work that has succeeded.
        """
        while self._running and self._running[0].number <= self._completed:
            self._running.popleft().work = None
        while self.receipt is None or self.receipt.is_completed():
            if self.receipt is not None:
                self.receipt.wait(1.0)
                self.receipt, self._confirmed = None, int(self._count)
            if self._completed <= self._confirmed:
                break
            self.receipt = self._send()
        confirmed = []
        while self.unconfirmed and self.unconfirmed[0].number <= self._confirmed:
            confirmed.append(self.unconfirmed.popleft())
        return confirmed

    def _send(self) -> Transfer:
        count = self._completed if self._direction is None else self._confirmed + 1
        self._count = torch.tensor([count], device="cpu")
        if self._direction is not None:
            name, peer = self._direction
            return self._receipts.start(name, ([self._count], peer, 0), {})
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.MIN
        return self._receipts.start("allreduce", ([self._count], options), {})
