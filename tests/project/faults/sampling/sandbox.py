"""A server that imports torch once, and forks a run of pytest for each line of JSON on its input. It needs root.

A mutant may delete files, send signals and open sockets. So each run has its own network and processes, and the root
file system is read-only but for the working directory. A run reports to `events.jsonl` there.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import resource
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from multiprocessing import Pipe
from pathlib import Path
from types import CodeType, FunctionType

import psutil
import pytest

EVENTS, HITS, OUTPUT = "events.jsonl", "hits", "output.txt"
_NEW_MOUNTS, _NEW_PIDS, _NEW_NETWORK = 0x20000, 0x20000000, 0x40000000
_ISOLATE = """
mount --make-rprivate /; mount -t proc proc /proc; mount --bind "$PWD" "$PWD"; mount -o remount,bind,ro /
rm -rf "$PWD/scratch"; mkdir "$PWD/scratch"; mount --bind "$PWD/scratch" /var/tmp
mount -t tmpfs -o size=2g tmpfs /dev/shm; ip link set lo up
"""
_PRELOADED = (
    "torch._dynamo torch.distributed.checkpoint sklearn.datasets hypothesis.stateful _pytest.pytester"
    " coxless_model.hypothesis_machine rich.console click fsspec"
)
"""Nothing of the library, since any of its modules may import a mutated one."""
_OPTIONS = (
    *("-m", "not long and not processes", "--tb=line", "--assert=plain", "--timeout=0"),
    *("--disable-plugin-autoload", "-p", "no:cacheprovider", "-p", "timeout", "-p", "hypothesispytest"),
)
_MEMORY = 6 << 30
_TICK = 0.25
_UNKNOWN = 300.0
"""The limit in seconds for a test whose duration is not known."""
_COLLECTION = 30.0


def _cpu_seconds():
    """The CPU time of all processes in the namespace."""
    return sum(sum(each.info["cpu_times"][:4]) for each in psutil.process_iter(["cpu_times"]))


def _is_idle():
    for file in Path("/proc").glob("[0-9]*/task/*/stat"):
        with suppress(OSError):
            if file.parts[2] != "1" and file.read_text().rpartition(") ")[2][:1] in ("R", "D"):
                return False
    return True


class _Reporter:
    """A plug-in that runs the wanted tests in their order, and reports the start and the outcome of each."""

    def __init__(self, limits):
        self._limits, self._events, self._hits = limits, Path(EVENTS).absolute(), os.open(HITS, os.O_RDWR)

    def _tell(self, **event):
        with self._events.open("a") as file:
            print(json.dumps(event), file=file)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        if self._limits:
            by_name = {item.nodeid: item for item in items}
            items[:] = [by_name[name] for name in self._limits if name in by_name]

    def pytest_runtest_logreport(self, report):
        # A test that plants a bug of its own may not find its place in a mutant. That kills nothing.
        if report.failed and "so change the fault too" not in report.longreprtext:
            self._error = report.longreprtext[-400:] or "failed"

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        size, self._error = os.fstat(self._hits).st_size, ""
        os.pwrite(self._hits, bytes(size), 0)
        self._tell(test=item.nodeid, error="it did not end")
        cpu, began = _cpu_seconds(), time.monotonic()
        result = yield
        hits = [] if self._limits else [number for number, hit in enumerate(os.pread(self._hits, size, 0)) if hit]
        cpu, wall = _cpu_seconds() - cpu, time.monotonic() - began
        self._tell(test=item.nodeid, error=self._error, cpu=cpu, wall=wall, hits=hits)
        if self._error and self._limits:
            os._exit(1)
        return result

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self, exitstatus):
        if exitstatus == 0:
            os._exit(0)  # the namespace ends whatever is left


def _test(paths, limits):
    code = pytest.main([*_OPTIONS, *paths], [_Reporter(limits)])
    sys.stdout.flush()
    os._exit(code)


def _codes_in(code):
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield each
            yield from _codes_in(each)


class _Swapper:
    """Puts a mutant into a process that has imported the library, by replacing the code of one function.

    That saves the imports and the collection of the tests, which take longer than most tests.
    """

    def __init__(self):
        self._called, self._functions = set(), []

    @contextmanager
    def importing(self):
        sys.settrace(lambda frame, *_: self._called.add((frame.f_code.co_filename, frame.f_code.co_firstlineno)))
        try:
            yield
        finally:
            sys.settrace(None)
        # No other thread runs yet, and the library's own search may be the mutant.
        self._functions = [each for each in gc.get_objects() if type(each) is FunctionType]  # noqa: TID251

    def can_swap(self, file, line):
        """False for a function that an import has called: its results would not be the mutant's."""
        return (file, line) not in self._called

    def swap(self, file, line):
        """Give the function that begins at this line the code that the file has now. Line 0 changes nothing."""
        if not line:
            return
        codes = _codes_in(compile(Path(file).read_bytes(), file, "exec", dont_inherit=True))
        new = next(code for code in codes if code.co_firstlineno == line and not code.co_name.startswith("<"))
        for function in self._functions:
            old = function.__code__
            if (old.co_firstlineno, old.co_qualname, old.co_filename) == (line, new.co_qualname, file):
                function.__code__ = new


class _Collected:
    """A plug-in that stops after the collection, and forks a run of some tests for each request."""

    def __init__(self, channel):
        self._channel, self._swapper, self._imports = channel, _Swapper(), ExitStack()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_load_initial_conftests(self):
        self._imports.enter_context(self._swapper.importing())
        return (yield)

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_finish(self):
        self._imports.close()  # before the tests' own plug-in hides all objects from `gc`

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        self._channel.send(not session.testsfailed)
        while True:
            try:
                limits, place = self._channel.recv()
            except EOFError:
                os._exit(0)
            if not self._swapper.can_swap(*place):
                self._channel.send(None)
            elif (passed := _in_sandbox(limits, partial(self._swapper.swap, *place))) is not None:
                self._channel.send(passed)
            else:
                session.config.pluginmanager.register(reporter := _Reporter(limits))
                reporter.pytest_collection_modifyitems(session.items)
                return  # pytest runs them


def _collect(paths):
    """Fork a process that collects these tests, and return the channel to it."""
    ours, theirs = Pipe()
    if os.fork():
        theirs.close()
        return ours
    ours.close()
    os.dup2(os.open(os.devnull, os.O_RDWR), 1)
    code = pytest.main([*_OPTIONS, "--capture=no", *paths], [_Collected(theirs)])
    os._exit(code)


def _watch(child, limits):
    """Wait for the tests, or until one exceeds its limit. Time spent waiting for a core does not count."""
    size = None
    while True:
        with suppress(psutil.TimeoutExpired):
            return int(psutil.Process(child).wait(_TICK) != 0)
        for orphan in set(psutil.pids()) - {1, child}:
            with suppress(ChildProcessError):
                os.waitpid(orphan, os.WNOHANG)
        if size != (size := os.path.getsize(EVENTS)):
            began, idle, limit = _cpu_seconds(), 0.0, _UNKNOWN
            if limits:
                lines = Path(EVENTS).read_text().split("\n")[:-1]
                limit = limits[json.loads(lines[-1])["test"]] if lines else _COLLECTION
        elif _is_idle():
            idle += _TICK
        if _cpu_seconds() - began + idle > limit:
            return 1


def _in_sandbox(limits, prepare=lambda: None):
    """Fork as `os.fork` does. Returns None in the sandbox, and outside of it whether its tests have passed."""
    for name in (EVENTS, OUTPUT):
        Path(name).write_text("")
    if child := os.fork():
        return os.waitpid(child, 0)[1] == 0
    if ctypes.CDLL(None, use_errno=True).unshare(_NEW_MOUNTS | _NEW_PIDS | _NEW_NETWORK):
        raise OSError(ctypes.get_errno(), "cannot make namespaces: run this as root")
    if first := os.fork():
        os._exit(os.waitpid(first, 0)[1] != 0)
    os.setsid()
    # Only of the new namespace. A small pid is one shared object in CPython, so `is` would pass for `==`.
    Path("/proc/sys/kernel/ns_last_pid").write_text("1000")
    subprocess.run(["sh", "-ec", _ISOLATE], check=True)
    os.chdir(os.getcwd())  # into the writable mount
    for descriptor, path in enumerate((os.devnull, OUTPUT, OUTPUT)):
        os.dup2(os.open(path, os.O_RDWR | os.O_APPEND), descriptor)
    if child := os.fork():
        os._exit(_watch(child, limits))
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY, _MEMORY))
    os.environ["TMPDIR"] = tempfile.tempdir = "/var/tmp"
    prepare()
    from tests import forked

    try:
        forked.serve_this_process()  # or the first test with a process would import torch again
    except SystemExit as ending:  # of a process that a test has forked. pytest would report it as an internal error
        _exit_with(ending.code)
    return None


def _exit_with(code):
    """End this process as `sys.exit` would, without unwinding the stack."""
    threading._shutdown()
    atexit._run_exitfuncs()
    if not isinstance(code, int | None):
        print(code, file=sys.stderr)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code if isinstance(code, int) else int(code is not None))


def serve():
    """Answer each request with whether its tests have passed.

    One with `collect` prepares those with `swap`, the file and the first line of a function that has changed.
    """
    gc.disable()
    for name in _PRELOADED.split():
        importlib.import_module(name)
    assert Path(sys.modules["coxless_model"].__file__).is_relative_to(Path.cwd())
    assert "coxless" not in sys.modules, "the library would be imported before its mutation"
    gc.freeze()
    gc.enable()
    collected = None
    while line := sys.stdin.readline():
        request, passed = json.loads(line), None
        if "collect" in request:
            collected = _collect(request["collect"])
            passed = collected.recv()
        elif collected is not None and request["swap"]:
            collected.send((request["limits"], request["swap"]))
            passed = collected.recv()
        if passed is None and (passed := _in_sandbox(request["limits"])) is None:
            _test(request["paths"], request["limits"])
        print(json.dumps(passed), flush=True)


if __name__ == "__main__":
    serve()
