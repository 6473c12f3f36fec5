"""A backend that fails as torch's ProcessGroupNCCL does. Gloo carries its numbers."""

import ctypes
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from coxless_traces.testkit.gpu import device

_FOR_EVER = timedelta(days=1)
_ID, _ABORTED = "id", "aborted"


class FakeNccl:
    """A test backend that fails as NCCL does. Pass the class as `DataParallel`'s `backend`, with the model on `gpu()`.

    - The constructor talks to nobody. The first collective connects, and blocks its caller.
    - A tensor on the CPU, or one that is not contiguous, is a ValueError.
    - A dead peer causes no error: the work never completes.
    - A watchdog ends the process when work is older than the timeout, unless TORCH_NCCL_BLOCKING_WAIT is 1.
    - After `abort`, the work that was pending there completes without an error, on the other ranks too. Its tensor
      holds the last result of that shape, or else its own numbers.
    - `block_current_stream` of its work returns at once, and the next use of the tensor waits. `get_future` waits.
    """

    _interruption: ClassVar[Callable[[], object] | None] = None

    def __init__(self, store: Any, rank: int, size: int, timeout: timedelta) -> None:
        """As torch's backends."""
        self.aborted = False
        self._store, self._rank, self._size = store, rank, size
        self._gloo: Any = None
        self._launched = 0
        self._pending: list[_Work] = []
        self._results: dict[object, Tensor] = {}
        self._lock = threading.RLock()
        if os.environ.get("TORCH_NCCL_BLOCKING_WAIT") != "1":
            threading.Thread(target=self._watch, args=(timeout.total_seconds(),), daemon=True).start()

    @classmethod
    def abort_next_collective(cls, then: Callable[[], object] = lambda: None) -> None:
        """Aborts this process's next collective half-way, and then calls `then`, which may end the process."""
        cls._interruption = then

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Connects now."""
        self._connect()

    def allreduce(self, tensors: list[Tensor]) -> Any:
        """Launches a sum."""
        return self._launch("allreduce", tensors[0])

    def broadcast(self, tensors: list[Tensor], options: Any) -> Any:
        """Launches a broadcast."""
        return self._launch("broadcast", tensors[0], options)

    def abort(self) -> None:
        """Gives up all work. Any thread may call this."""
        with self._lock:
            if self._pending and not self.aborted:
                with suppress(RuntimeError):
                    self._store.set(_ABORTED, f"{self._pending[0].number} {self._launched}")
            self.aborted = True

    def _launch(self, name: str, tensor: Tensor, *options: Any) -> _Work:
        if tensor.device.type != device.NAME:
            raise ValueError("Tensors must be CUDA and dense")
        if not tensor.is_contiguous():
            raise ValueError("Tensors must be contiguous")
        if self._gloo is None and not self.aborted:
            self._connect()
        device.await_writers(device.numbers_of(tensor))
        with self._lock:
            if self.aborted:
                raise dist.DistBackendError(f"NCCL communicator was aborted on rank {self._rank}.")
            work = _Work(self, self._launched, tensor)
            self._launched += 1
            self._pending.append(work)
            device.running.add(work)
            then, FakeNccl._interruption = FakeNccl._interruption, None
            if then is None:
                work.carrier = getattr(self._gloo, name)([work.sent], *options)
                return work
            self.abort()
        then()
        return work

    def _connect(self) -> None:
        if self._rank == 0:
            self._store.set(_ID, "0")
        self._store.get(_ID)  # within the store's time limit, not the group's
        self._gloo = dist.ProcessGroupGloo(self._store, self._rank, self._size, _FOR_EVER)
        # Gloo's destructor would wait for the work that never completes.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._gloo))

    def _advance(self) -> None:
        """Completes the work that can be, in its order."""
        with self._lock:
            while self._pending:
                work = self._pending[0]
                kind = work.target.shape, work.target.dtype
                if not self.aborted and work.arrived():
                    self._results[kind] = work.sent
                elif self.aborted or work.number in self._aborted_elsewhere():
                    ctypes.pythonapi.Py_IncRef(ctypes.py_object((work.carrier, work.sent)))  # Gloo may still write
                else:
                    return
                work.target.copy_(self._results.get(kind, work.target))
                self._pending.pop(0).completed = True

    def _aborted_elsewhere(self) -> range:
        with suppress(RuntimeError, ValueError):  # the store is away, or the key has just been deleted
            if self._store.check([_ABORTED]):
                first, end = map(int, self._store.get(_ABORTED).split())
                return range(first, end)
        return range(0)

    def _watch(self, timeout: float) -> None:
        while not self.aborted:
            time.sleep(0.1)
            self._advance()
            if any(time.monotonic() - work.began > timeout for work in self._pending[:1]):
                print("Watchdog caught collective operation timeout", file=sys.stderr, flush=True)
                os._exit(134)


class _Work:
    def __init__(self, group: FakeNccl, number: int, tensor: Tensor) -> None:
        self._tensor, target = tensor, device.numbers_of(tensor)
        self.number, self.target, self.sent = number, target.detach(), target.detach().clone()
        self.began, self.completed = time.monotonic(), False
        self.carrier: Any = None
        self._group = group

    def arrived(self) -> bool:
        with suppress(RuntimeError):  # a dead peer, of which NCCL says nothing
            return self.carrier is not None and self.carrier.is_completed() and self.carrier.wait()
        return False

    def is_completed(self) -> bool:
        if not self.completed:
            self._group._advance()
        return self.completed

    def wait(self) -> bool:
        while not self.is_completed():
            time.sleep(0.001)
        return True

    def block_current_stream(self) -> None:
        device.block_stream(self, self.target)

    def result(self) -> list[Tensor]:
        return [self._tensor]

    def get_future(self) -> torch.futures.Future:
        self.wait()
        future = torch.futures.Future()
        future.set_result(self.result())
        return future
