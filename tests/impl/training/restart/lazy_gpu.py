"""Gives the imitated GPU streams and page-locking. A copy that does not block runs as late as CUDA allows."""

import threading
from contextlib import contextmanager
from types import SimpleNamespace

import torch

from coxless_traces.testkit.gpu import gpu
from coxless_traces.testkit.gpu.device import DeviceTensor


class Stream:
    def __init__(self, machine):
        self._machine, self.queue = machine, []

    def synchronize(self):
        if self._machine.is_dead:
            self.queue.clear()
            raise RuntimeError("CUDA error: device-side assert triggered")
        while self.queue:
            self.queue.pop(0)()

    def query(self):
        return not self.queue

    def wait_stream(self, other):
        self.queue.append(other.synchronize)

    def record_event(self):
        return SimpleNamespace(synchronize=self.synchronize)


class LazyGpu:
    """It changes the device of the whole process."""

    def __init__(self, lockable):
        gpu()
        self.main, self.side, self.is_dead = Stream(self), Stream(self), False
        self.locked, self.lockers, self.overlapped = {}, set(), 0
        self._lockable, self._current, self._dispatch = lockable, self.main, DeviceTensor.__torch_dispatch__
        runtime = SimpleNamespace(cudaHostRegister=self._lock, cudaHostUnregister=self.locked.pop)
        module = torch.fakegpu
        module.cudart, module.Stream, module.stream = lambda: runtime, lambda device: self.side, self._on
        module.current_stream = lambda device=None: self._current
        DeviceTensor.__torch_dispatch__ = classmethod(lambda _, *call: self._run(*call))

    def _lock(self, address, size, flags):
        if sum(self.locked.values()) + size > self._lockable:
            return 2
        self.locked[address] = size
        self.lockers.add(threading.current_thread().name)
        return 0

    @contextmanager
    def _on(self, stream):
        before, self._current = self._current, stream
        yield
        self._current = before

    def _run(self, operator, types, arguments=(), named=None):
        target = arguments[0]
        if operator is torch.ops.aten.copy_.default and not isinstance(target, DeviceTensor) and any(arguments[2:]):
            for address, size in self.locked.items():
                if 0 <= (offset := target.data_ptr() - address) < size:
                    assert offset + target.nbytes <= size, "CUDA refuses a copy that leaves its page-locked range"
                    self._current.queue.append(lambda: target.copy_(arguments[1].numbers))
                    self.overlapped += target.nbytes * (self._current is self.side)
                    return target
        if self.is_dead or not operator.is_view:
            self.main.synchronize()
        return self._dispatch(operator, types, arguments, named)
