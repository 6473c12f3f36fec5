"""Redirects the standard library to the simulation, for simulated threads only.

`machine/standins.py` replaces names in coxless's own modules. A user's code may reach a clock or a lock through any
library, so here the functions themselves are replaced. Python builds `Event`, `Timer`, `Queue` and the rest on these.
"""

import _thread
import _threading_local
import asyncio
import atexit
import concurrent.futures.thread
import contextlib
import ctypes
import gc
import importlib
import logging
import multiprocessing.pool
import multiprocessing.process
import os
import queue
import random
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from types import MethodType, ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import patch
from weakref import WeakKeyDictionary

import torch.distributed

import coxless.runtime.crew  # noqa: F401  (`simulated` finds only the modules that are imported)
from coxless.metrics.counts import COUNTS, Counts
from coxless.runtime.launchers import meet_launcher
from coxless.stores import blocking_calls
from coxless.stores.watchdog import watchdog
from coxless_traces.simulation.machine.scheduler import Task
from coxless_traces.simulation.machine.standins import EPOCH, OfEachProcess, simulated
from coxless_traces.simulation.machine.threads import Lock, Thread
from coxless_traces.simulation.own_code.computer import Computer
from coxless_traces.simulation.own_code.folder import Folder

Replacement = Callable[..., Any]
"""A simulated version of a function. It takes the `Computer`, and then the arguments of the call."""


class Present:
    """A proxy for the `Computer` of the latest run. It saves patching for each run, which is as slow as a run."""

    def __init__(self) -> None:
        self.computer: Computer | None = None
        self.random = random.Random()

    def become(self, computer: Computer) -> None:
        self.computer = computer
        self.random.seed(0)

    @property
    def now(self) -> float:
        assert self.computer is not None
        return self.computer.time.shown()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.computer, name)


PRESENT: Any = Present()


class Redirected:
    """A wrapper that calls `instead` in a simulated thread, and the real function in any other."""

    def __init__(self, real: Any, instead: Replacement) -> None:
        self.__wrapped__, self._instead, self.__name__ = real, instead, getattr(real, "__name__", "")

    def __call__(self, /, *arguments: Any, **named: Any) -> Any:
        if (computer := PRESENT.computer) and computer.current and computer.real_thread == _thread.get_ident():
            return self._instead(computer, *arguments, **named)
        return self.__wrapped__(*arguments, **named)

    def __get__(self, instance: object, _: object = None) -> Any:
        binds = instance is not None and hasattr(self.__wrapped__, "__get__")
        return MethodType(self, instance) if binds else self

    # `threading.Lock` is a class.

    def __or__(self, other: Any) -> Any:
        return self.__wrapped__ | other

    def __ror__(self, other: Any) -> Any:
        return other | self.__wrapped__

    def __instancecheck__(self, instance: object) -> bool:
        return isinstance(instance, self.__wrapped__) or type(instance) is self._instead


@contextlib.contextmanager
def outside(computer: Computer) -> Iterator[None]:
    """Suspend the redirection during the block, so that a simulated thread calls the real functions."""
    task, computer.current = computer.current, None
    try:
        yield
    finally:
        computer.current = task


class _Lock(Lock):
    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if timeout != -1 and (timeout < 0 or not blocking):
            raise ValueError("timeout value must be positive" if blocking else "a non-blocking call takes no timeout")
        return super().acquire(blocking, timeout)

    def release(self) -> None:
        if not self.locked() and not self._scheduler.over:
            raise RuntimeError("release unlocked lock")
        super().release()


def _thread_of(computer: Computer, task: Task) -> threading.Thread:
    if task not in computer.threads:
        with outside(computer):
            computer.threads[task] = threading.Thread(name=task.name, daemon=task is not task.process.tasks[0])
        vars(computer.threads[task])["_ident"] = task.ident
    return computer.threads[task]


def _threads(computer: Computer) -> list[threading.Thread]:
    return [_thread_of(computer, each) for each in computer.running().tasks if not each.done]


def finalize(computer: Computer) -> None:
    """Do what Python does after the main thread: join the threads that are no daemons, and run `atexit`'s handlers."""
    for thread in _threads(computer)[1:]:
        if not thread.daemon and thread not in concurrent.futures.thread._threads_queues:
            thread.join()
    for handler in computer.own[computer.running()].at_exit[::-1]:
        handler()


def _at_exit(computer: Computer, function: Any, /, *arguments: Any, **named: Any) -> Any:
    computer.own[computer.running()].at_exit.append(partial(function, *arguments, **named))
    return function


def _start(computer: Computer, thread: Any) -> None:
    if "_simulated" in vars(thread):
        raise RuntimeError("threads can only be started once")
    thread._simulated = Thread(computer, thread.run, thread.name)
    thread._simulated.start()
    task = computer.running().tasks[-1]
    computer.threads[task], thread._ident = thread, task.ident


def _join(_: Computer, thread: Any, timeout: float | None = None) -> None:
    if "_simulated" not in vars(thread):
        raise RuntimeError("cannot join thread before it is started")
    thread._simulated.join(timeout)


def _is_alive(_: Computer, thread: Any) -> bool:
    return bool(thread._simulated.is_alive() if "_simulated" in vars(thread) else thread.name == "MainThread")


def _numbered(init: Callable[..., None], computer: Computer, thing: Any, /, *arguments: Any, **named: Any) -> None:
    thing._simulated_hash = computer.random.getrandbits(32)
    init(thing, *arguments, **named)


def _hash(thing: object) -> int:
    return vars(thing).get("_simulated_hash") or object.__hash__(thing)


def _import(owns: Callable[[str], bool], real: Any, computer: Computer, name: str, *more: Any) -> Any:
    """Import a user's module into the simulated process, and any other module once into the real process."""
    with outside(computer):
        if not owns(name):
            return real(name, *more)
    module = computer.own[computer.running()].modules[name] = real(name, *more)
    return module


def _draw(name: str, computer: Computer, /, *arguments: Any, **named: Any) -> Any:
    return getattr(computer.own[computer.running()].random, name)(*arguments, **named)


def _seed(real: Any, computer: Computer, generator: random.Random, a: Any = None, version: int = 2) -> None:
    real(generator, computer.running().random.getrandbits(64) if a is None else a, version)


def _refused(what: str) -> Replacement:
    return lambda computer, /, *_, **__: computer.host.refuse(what)


def _pool(computer: Computer, pool: Any, /, *_: object, **__: object) -> None:
    pool._state = None  # its finalizer reads that
    computer.host.refuse("makes a pool of `multiprocessing`: use ThreadPoolExecutor")


def _kill(computer: Computer, pid: int, number: int) -> None:
    if (pid, number) != (computer.running().pid, signal.SIGKILL):
        computer.host.refuse("sends a signal. Only a SIGKILL to itself is simulated: use that, or an exception")
    computer.host.exit_at_once(-number)


def _select(computer: Computer, read: Any, write: Any, error: Any, timeout: float | None = None) -> Any:
    if read or write or error or timeout is None:
        computer.host.refuse("waits in `select`. Only the store is simulated: wait on that, or on a `threading.Event`")
    computer.sleep(timeout)
    return [], [], []


def _of_now(real: Any, computer: Computer, seconds: float | None = None) -> Any:
    return real(EPOCH + computer.clock() if seconds is None else seconds)


def _clock_of(computer: Computer, clock: int) -> float:
    return computer.clock() + EPOCH * (clock == time.CLOCK_REALTIME)


def _writing(folder: Folder, real: Any, paths: slice, computer: Computer, /, *arguments: Any, **named: Any) -> Any:
    """Call a function that may change files. paths: which of its positional arguments name them."""
    mode = arguments[1] if len(arguments) > 1 else named.get("mode", named.get("flags", "r"))
    reads = real.__name__ == "open" and not (set(mode) & set("wax+") if isinstance(mode, str) else mode & os.O_ACCMODE)
    if not reads and named.get("dir_fd") is None:
        with outside(computer):
            for each in (*arguments[paths], *(named.get(name) for name in ("file", "path", "f", "src", "dst"))):
                folder.before_writing(each, only_its_entry=real.__name__ in ("mkdir", "rename", "replace", "unlink"))
    return real(*arguments, **named)


def _set_on_datetime(name: str, method: object) -> None:
    """Edit the dictionary of `datetime`: the type is immutable, and a subclass in its place would break `pickle`."""
    gc.get_referents(vars(datetime))[0][name] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(datetime))


@contextlib.contextmanager
def intercepted(owns: Callable[[str], bool], folder: Folder) -> Iterator[None]:
    """Redirect clocks, threads, locks, random numbers and files to the simulation during the block.

    owns: returns whether a module name is one of the user's.
    """
    bootstrap, dist = vars(importlib)["_bootstrap"], torch.distributed
    collective = _refused("makes a process group. Only the store is simulated: put a sleep in place of the collectives")
    process = _refused("starts or signals a process. Only threads are simulated: use one, or leave this out")
    timer = _refused("uses a signal. Signals are not simulated: use a `threading.Timer`")
    strftime, asctime = time.strftime, time.asctime
    writers = [(open, 0, 1), (torch.save, 1, 2), (shutil.rmtree, 0, 1), (os.rename, 0, 2), (os.replace, 0, 2)]
    writers += [(each, 0, 1) for each in (os.open, os.mkdir, os.rmdir, os.remove, os.unlink, os.truncate)]
    # These are also replaced in each module that has imported them by name.
    everywhere: dict[object, Replacement] = {
        time.sleep: lambda c, seconds: c.sleep(seconds),
        time.time: lambda c: EPOCH + c.clock(),
        time.time_ns: lambda c: round((EPOCH + c.clock()) * 1e9),
        **dict.fromkeys((time.monotonic, time.perf_counter), lambda c: c.clock()),
        **dict.fromkeys((time.monotonic_ns, time.perf_counter_ns), lambda c: round(c.clock() * 1e9)),
        time.clock_gettime: _clock_of,
        time.clock_gettime_ns: lambda c, clock: round(_clock_of(c, clock) * 1e9),
        **{each: partial(_of_now, each) for each in (time.localtime, time.gmtime, time.ctime)},
        strftime: lambda _, form, at=None: strftime(form, at or time.localtime()),
        asctime: lambda _, at=None: asctime(at or time.localtime()),
        select.select: _select,
        **{each: partial(_writing, folder, each, slice(first, end)) for each, first, end in writers},
        os._exit: lambda c, status: c.host.exit_at_once(status),
        os.abort: lambda c: c.host.exit_at_once(-signal.SIGABRT),
        os.kill: _kill,
        threading.enumerate: _threads,
        threading.active_count: lambda c: len(_threads(c)),
        os.urandom: lambda c, size: c.running().random.randbytes(size),
        uuid.uuid1: lambda *_, **__: uuid.uuid4(),
        threading.current_thread: lambda c: _thread_of(c, c.current),
        threading.main_thread: lambda c: _thread_of(c, c.running().tasks[0]),
        dist.init_process_group: collective,
    }
    in_place: list[tuple[object, str, Replacement]] = [
        *((threading, name, _Lock) for name in ("Lock", "_allocate_lock")),
        (threading, "RLock", lambda _: vars(threading)["_PyRLock"]()),
        (threading, "get_ident", lambda c: c.current.ident),
        (threading.Thread, "start", _start),
        (threading.Thread, "join", _join),
        (threading.Thread, "is_alive", _is_alive),
        *((random, name, partial(_draw, name)) for name in random.__all__ if name.islower()),
        (random.Random, "seed", partial(_seed, random.Random.seed)),
        (os, "getpid", lambda c: c.running().pid),
        (bootstrap, "_find_and_load", partial(_import, owns, bootstrap._find_and_load)),
        (atexit, "register", _at_exit),
        (logging.Logger, "addHandler", lambda *_, **__: None),
        (signal, "signal", lambda *_: signal.SIG_DFL),
        *((os, name, process) for name in ("fork", "killpg", "system", "posix_spawn", "execv", "execve")),
        *((signal, name, timer) for name in ("alarm", "setitimer", "pause", "pthread_kill", "raise_signal")),
        (multiprocessing.process.BaseProcess, "start", process),
        (multiprocessing.pool.Pool, "__init__", _pool),
        (_thread, "start_new_thread", _refused("starts a thread with `_thread`: use `threading`")),
        (subprocess.Popen, "__init__", process),
        (dist.ProcessGroupGloo, "__init__", collective),
        *(
            (kind, "__init__", _refused(f"opens a {kind.__name__}. Use the store that it is given, or `store.clone()`"))
            for kind in (dist.TCPStore, dist.FileStore, dist.HashStore)
        ),
        (socket.socket, "connect", _refused("opens a connection. Only the store is simulated: leave this out")),
        (asyncio.BaseEventLoop, "run_until_complete", _refused("runs asyncio. Only threads are simulated: use those")),
    ]
    of_datetime: dict[str, Replacement] = {
        "now": lambda c, tz=None: datetime.fromtimestamp(EPOCH + c.clock(), tz),
        "utcnow": lambda _: datetime.now(UTC).replace(tzinfo=None),
    }
    of_coxless = [
        (watchdog, SimpleNamespace(watch=id, forget=id)),  # this store always answers
        (meet_launcher, lambda **_: None),
        (COUNTS, OfEachProcess(PRESENT, Counts)),
        (blocking_calls._threads, WeakKeyDictionary()),
    ]
    by_id: dict[int, object] = {id(real): Redirected(real, instead) for real, instead in everywhere.items()}
    by_id[id(queue.SimpleQueue)] = vars(queue)["_PySimpleQueue"]
    with contextlib.ExitStack() as stack:
        for module in [each for each in sys.modules.values() if type(each) is ModuleType]:
            for name, value in [each for each in vars(module).items() if id(each[1]) in by_id]:
                stack.callback(setattr, module, name, value)
                setattr(module, name, by_id[id(value)])
        for owner, name, instead in in_place:
            real = vars(owner).get(name) or getattr(owner, name)
            stack.enter_context(patch.object(owner, name, Redirected(real, instead)))
        for name, instead in of_datetime.items():
            stack.callback(_set_on_datetime, name, vars(datetime)[name])
            _set_on_datetime(name, Redirected(getattr(datetime, name), instead))
        for kind in (threading.Thread, concurrent.futures.Future):  # pools keep them in sets, whose order must repeat
            init = Redirected(kind.__init__, partial(_numbered, kind.__init__))
            stack.enter_context(patch.multiple(kind, __init__=init, __hash__=_hash))
        stack.enter_context(patch.object(threading, "local", _threading_local.local))
        # The real exit must not join simulated threads.
        stack.enter_context(patch.object(concurrent.futures.thread, "_threads_queues", WeakKeyDictionary()))
        stack.enter_context(simulated(PRESENT, of_coxless))
        yield
