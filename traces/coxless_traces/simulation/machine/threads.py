"""What `threading` and `queue` offer, for simulated threads."""

import queue
from collections import deque
from collections.abc import Callable

from coxless_traces.simulation.machine.scheduler import Scheduler, Task


class Lock:
    """`threading.Lock`."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._owner: Task | None = None
        self._waiting: list[Task] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        scheduler = self._scheduler
        until = None if timeout < 0 else scheduler.now + timeout
        while self._owner is not None:
            left = None if until is None else until - scheduler.now
            if not blocking or (left is not None and left <= 0):
                return False
            assert scheduler.current is not None
            self._waiting.append(scheduler.current)
            scheduler.block(left)
        self._owner = scheduler.current
        return True

    def release(self) -> None:
        self._owner = None
        waiting, self._waiting = self._waiting, []
        for task in waiting:
            self._scheduler.wake(task)

    def locked(self) -> bool:
        return self._owner is not None

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()


class RLock(Lock):
    """`threading.RLock`."""

    _depth = 0

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        mine = self._owner is not None and self._owner is self._scheduler.current
        if mine or super().acquire(blocking, timeout):
            self._depth += 1
            return True
        return False

    def release(self) -> None:
        self._depth -= 1
        if self._depth == 0:
            super().release()


class Condition:
    """`threading.Condition`."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._lock = RLock(scheduler)
        self._waiting: list[Task] = []

    def wait(self, timeout: float | None = None) -> bool:
        task = self._scheduler.current
        assert task is not None
        self._waiting.append(task)
        depth, self._lock._depth = self._lock._depth, 1
        self._lock.release()
        try:
            return self._scheduler.block(timeout)
        finally:
            if task in self._waiting:
                self._waiting.remove(task)
            self._lock.acquire()
            self._lock._depth = depth

    def wait_for(self, predicate: Callable[[], object], timeout: float | None = None) -> object:
        until = None if timeout is None else self._scheduler.now + timeout
        while not (result := predicate()) and (until is None or self._scheduler.now < until):
            self.wait(None if until is None else until - self._scheduler.now)
        return result

    def notify(self, n: int = 1) -> None:
        woken, self._waiting = self._waiting[:n], self._waiting[n:]
        for task in woken:
            self._scheduler.wake(task)

    def notify_all(self) -> None:
        self.notify(len(self._waiting))

    def __enter__(self) -> bool:
        return self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()


class Event:
    """`threading.Event`."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._set = False
        self._waiting: list[Task] = []

    def is_set(self) -> bool:
        return self._set

    def set(self) -> None:
        self._set = True
        waiting, self._waiting = self._waiting, []
        for task in waiting:
            self._scheduler.wake(task)

    def clear(self) -> None:
        self._set = False

    def wait(self, timeout: float | None = None) -> bool:
        scheduler = self._scheduler
        until = None if timeout is None else scheduler.now + timeout
        while not self._set:
            left = None if until is None else until - scheduler.now
            if left is not None and left <= 0:
                return False
            assert scheduler.current is not None
            if scheduler.current not in self._waiting:
                self._waiting.append(scheduler.current)
            scheduler.block(left)
        return True


class Thread:
    """`threading.Thread`."""

    def __init__(
        self,
        scheduler: Scheduler,
        target: Callable[..., object],
        name: str = "Thread",
        args: tuple[object, ...] = (),
        daemon: bool | None = None,
    ) -> None:
        self._scheduler = scheduler
        self._target = target
        self._arguments = args
        self.name = name
        self.daemon = daemon
        self._task: Task | None = None

    def start(self) -> None:
        process = self._scheduler.running()  # after the world's end it raises, or a finalizer would wait for ever
        self._task = self._scheduler.start(process, self._run, self.name)

    def _run(self) -> None:
        try:
            self._target(*self._arguments)
        finally:
            del self._target, self._arguments  # as a real one: what they refer to may end now

    def is_alive(self) -> bool:
        return self._task is not None and not self._task.done

    def join(self, timeout: float | None = None) -> None:
        scheduler, task = self._scheduler, self._task
        until = None if timeout is None else scheduler.now + timeout
        while task is not None and not task.done:
            left = None if until is None else until - scheduler.now
            if scheduler.over or (left is not None and left <= 0):
                return
            assert scheduler.current is not None
            task.joined.append(scheduler.current)
            scheduler.block(left)


class SimpleQueue:
    """`queue.SimpleQueue`, with one reader."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._items: deque[object] = deque()
        self._filled = Event(scheduler)

    def put(self, item: object) -> None:
        self._items.append(item)
        self._filled.set()

    def empty(self) -> bool:
        return not self._items

    def get(self, timeout: float | None = None) -> object:
        if not self._filled.wait(timeout):
            raise queue.Empty
        if len(self._items) == 1:
            self._filled.clear()
        return self._items.popleft()
