"""What an operation returns: work and futures that have the true result, or raise."""

import math
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from datetime import timedelta
from types import FrameType
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from coxless._internal.introspection.frames import caller_of, function_of
from coxless._internal.pytorch.private import RUNS_BACKWARD, after_backward, is_in_autograd_node, is_in_backward
from coxless._internal.reasons import Death
from coxless.savepoints.decorator.guard.channel import BrokenTransferError, Channel, Transfer
from coxless.savepoints.decorator.guard.gloo import Collective
from coxless.savepoints.decorator.guard.supervisor import Supervisor
from coxless.training.group.nccl import on_device
from coxless.training.group.sentinel import overdue
from coxless.training.group.watch_schedule import WATCH_AFTER

_futures = threading.Lock()


class GuardedWork(dist.Work):  # type: ignore[misc]  # torch's types are not followed
    """An operation of a guarded group. A wait for it raises Reenter when the entry has failed."""

    def __init__(
        self, supervisor: Supervisor, channel: Channel, transfer: Transfer, timeout: float, device: torch.device | None
    ) -> None:
        """timeout: in seconds. device: of the result, unless that is the CPU."""
        super().__init__()
        self.channel = channel
        self.transfer: Transfer | None = transfer
        """None when it has ended. Gloo's work would keep the sockets open."""
        self.began = time.monotonic()
        self._supervisor, self._timeout, self._device = supervisor, timeout, device
        self._outcome: tuple[Callable[[], Any], int] | None = None
        self._error: Exception | None = None
        self._future: GuardedFuture | None = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Waits for the result. After `timeout` it raises RuntimeError as torch does, and the operation goes on."""
        if self.transfer is not None:
            began = time.monotonic()
            self._wait(began + max(timeout.total_seconds(), WATCH_AFTER) if timeout else math.inf)
            self._supervisor.schedule.note(time.monotonic() - began)
        if self._outcome is None:
            self._raise()
        return True

    def is_completed(self) -> bool:
        """Whether `wait` would return at once. It raises for a failure, since a loop that polls may never wait."""
        transfer = self.transfer
        if transfer is not None and not transfer.is_completed():
            self._have_watched()
            self._supervisor.check()
            return False
        return self.wait()

    def is_success(self) -> bool:
        """Whether it has not failed so far."""
        return self.transfer is not None or self._outcome is not None

    def exception(self) -> Exception | None:
        """The script's error, if there was one."""
        return self._error

    def result(self) -> Any:
        """The tensors that were written."""
        self.wait()
        return self._outcome and self._outcome[0]()

    def _source_rank(self) -> int:
        self.wait()
        return self._outcome[1] if self._outcome else -1

    source_rank = _source_rank

    def synchronize(self) -> None:
        """As `wait`."""
        self.wait()

    def get_future(self) -> torch.futures.Future:
        """A future of the tensors that are written."""
        if (future := self._future) is not None:
            return future
        if isinstance(collective := self.transfer, Collective) and _is_reducer(caller_of()):
            # A future of Python's would cost each bucket a callback on Gloo's thread, and a pickling of its result.
            self._wait_after_backward()
            return collective.future()
        future = self._future = GuardedFuture(self, self._device)
        if (transfer := self.transfer) is None:
            self._complete_future(self.result)
            return future
        self._have_watched()
        transfer.when_ended(self._complete_future)
        if self.transfer is None and self._outcome is None:  # given up meanwhile
            self._complete_future(self._raise)
        if is_in_backward():
            self._wait_after_backward()
        return future

    def _wait_after_backward(self) -> None:
        """DistributedDataParallel waits for its futures inside torch, in a callback that is queued after this one."""
        after_backward(self.wait)

    def reap(self) -> str | None:
        """As `Pending.reap`."""
        transfer = self.transfer
        if transfer is None:
            self._supervisor.pending.pop(self, None)
        elif transfer.is_completed():
            self._advance(WATCH_AFTER)
        elif time.monotonic() - self.began > self._timeout:
            return overdue(self._timeout)
        return None

    def give_up(self) -> None:
        """As `Pending.give_up`."""
        self.transfer = None
        self._supervisor.pending.pop(self, None)
        self._complete_future(self._raise)

    def _have_watched(self) -> None:
        if self not in self._supervisor.pending:  # a send or receive, whose time begins now
            self.began = time.monotonic()
            self._supervisor.pending[self] = None

    def _advance(self, seconds: float) -> bool:
        """Waits at most so long, and says whether it has ended. Any thread may call this."""
        transfer = self.transfer
        if transfer is None:
            return True
        try:
            if not transfer.wait(seconds):
                return False
            self._outcome = transfer.outcome()
        except BrokenTransferError as error:
            self._fail(error)
        except Exception as error:  # noqa: BLE001  (raised by `wait`)
            self._error = error.with_traceback(None)
        self.transfer = None
        self._supervisor.pending.pop(self, None)
        self._complete_future(self._outcome[0] if self._outcome else self._raise)
        return True

    def _wait(self, limit: float) -> None:
        supervisor = self._supervisor
        for number, (seconds, early) in enumerate(supervisor.schedule.pauses()):
            if self._advance(seconds):
                return
            if number == 0:
                self._have_watched()
            elif time.monotonic() > limit:
                raise RuntimeError("Operation timed out!")
            reason = supervisor.watch()
            if early and not isinstance(reason, Death):
                continue
            if reason is None and time.monotonic() - self.began > self._timeout:
                reason = overdue(self._timeout)
            if (reason is not None or supervisor.ended) and not self._advance(0.001):
                supervisor.check()
                supervisor.abandon(reason or "")

    def _fail(self, error: BrokenTransferError) -> None:
        if self.channel.backend is not None:  # else this rank has closed it, maybe after an error of the script
            self._supervisor.fail(str(error))

    def _raise(self) -> NoReturn:
        if self._error is not None:
            raise self._error
        self._supervisor.check()
        raise RuntimeError("the process group was destroyed before this operation had completed")

    def _complete_future(self, result: Callable[[], Any]) -> None:
        if self._future is None:
            return
        with _futures:
            future, self._future = self._future, None
        if future is None:
            return
        future.work = None
        # A future records an event, and then selects the thread's former device. On a new thread that is GPU 0, where
        # every rank would so make a CUDA context: pytorch/pytorch#135273.
        with nullcontext() if self._device is None else on_device(self._device):
            self._fill(future, result)

    def _fill(self, future: GuardedFuture, result: Callable[[], Any]) -> None:
        try:
            value = result()
        except BrokenTransferError as error:
            self._fail(error)
            future.fail(self._raise)
        except BaseException as error:  # noqa: BLE001  (raised by the future)
            self._error = error if isinstance(error, Exception) else None
            future.fail(self._raise)
        else:
            future.set_result(value)


def _is_reducer(caller: FrameType | None) -> bool:
    """Whether the caller is DDP's C++ hook on a parameter, which waits for its future only after the backward pass."""
    in_torch = caller is None or function_of(caller) == RUNS_BACKWARD
    return in_torch and is_in_autograd_node()


class BatchWork(dist.Work):  # type: ignore[misc]
    """The operations of one batch."""

    def __init__(self, works: list[GuardedWork]) -> None:
        super().__init__()
        self._works = works

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Waits for each."""
        return all(work.wait(timeout) for work in self._works)

    def is_completed(self) -> bool:
        """Whether all have completed."""
        return all(work.is_completed() for work in self._works)


class GuardedFuture(torch.futures.Future):  # type: ignore[misc]
    """It can be failed while the backend's own future is still waiting for a rank that hangs."""

    def __init__(self, work: GuardedWork, device: torch.device | None) -> None:
        super().__init__(devices=[device] if device is not None and device.type == "cuda" else None)
        self.work: GuardedWork | None = work

    def wait(self) -> Any:
        """As torch's. It ends as a wait for the work does."""
        if (work := self.work) is not None:
            work.wait()
        return super().wait()

    def then(self, callback: Callable[[Any], Any]) -> Any:
        """As torch's."""
        self._keep_order()
        return super().then(callback)

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """As torch's."""
        self._keep_order()
        super().add_done_callback(callback)

    def _keep_order(self) -> None:
        """A callback may start a collective, as PowerSGD does. With NCCL it relies on being run at once."""
        if (work := self.work) is not None and work.channel.stream_ordered:
            work.wait()

    def fail(self, throw: Callable[[], NoReturn]) -> None:
        """Has each reader call `throw`."""
        # `set_exception` works for readers in Python only. Torch's C++ would take the exception for the result.
        self._set_unwrap_func(lambda _: throw())
        self.set_result(_NoResult(throw))


class _NoResult:
    """Torch's C++ finds the tensors in a Python value by pickling it. For this value that raises."""

    def __init__(self, throw: Callable[[], NoReturn]) -> None:
        self._throw = throw

    def __reduce__(self) -> NoReturn:
        self._throw()
