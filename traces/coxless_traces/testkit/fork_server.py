"""Starts processes that need no time for their imports.

Importing torch takes seconds. So one process, the server, does it once, and forks for every process that a test wants.
It does nothing else, and so a fork of it is as good as a new Python.
"""

import contextlib
import ctypes
import gc
import os
import pickle
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from subprocess import DEVNULL, Popen
from typing import Any, NamedTuple

_PR_SET_PDEATHSIG = 1
"""Asks the kernel to send a signal to this process when its parent has died."""
_BEGIN = "import sys; sys.path[:] = {!r}; from coxless_traces.testkit.fork_server import serve; serve({})"
_IMPORTS = (
    "coxless.savepoints.inferred_state.plugin",
    "coxless.runtime.crew",
    "coxless.savepoints.rank.track",
    "torch._dynamo",  # the first optimizer of a process imports it, which takes a second
)


class Wanted(NamedTuple):
    """A request for a new process."""

    function: Callable[..., object]
    arguments: tuple[object, ...]
    environment: Mapping[str, str]
    folder: str
    imports: Sequence[str]
    """The modules that the server imports first."""
    new_session: bool = True
    orphan: bool = False
    """Its parent is not the server, but the nearest subreaper above that. Only on Linux."""
    dies_with: int | None = None
    """The parent whose death kills an orphan. Other processes die with the server."""


class ForkServer:
    """Starts, signals and reaps processes. The server starts with the first, and ends with `close` or this process."""

    def __init__(self, preload: Sequence[str] = ()) -> None:
        """`preload`: the modules that the server imports beside torch and coxless."""
        self._preload = tuple(preload)
        self._others: dict[frozenset[str], ForkServer] = {}
        self._path: Sequence[str] = ()
        """Where the server finds its modules, if not on the `sys.path` at its start."""
        self._socket: socket.socket | None = None
        self._server: Popen[bytes] | None = None
        self._running: set[int] = set()

    def preloading(self, modules: str | Sequence[str]) -> ForkServer:
        """The server that has imported these modules as well. It is another one, since an import changes a process.

        It ends with this one.
        """
        modules = [modules] if isinstance(modules, str) else modules
        return self._others.setdefault(frozenset(modules), ForkServer([*self._preload, *modules])) if modules else self

    def start(
        self,
        function: Callable[..., object],
        *arguments: object,
        environment: Mapping[str, str],
        output: Path | None,
        cwd: Path | None = None,
    ) -> int:
        """Call the function in a new process, in a session of its own.

        Args:
            function: At the top level of a module.
            arguments: What it gets. They are pickled.
            environment: All variables of the process.
            output: Where it writes, with the suffixes `.stdout` and `.stderr`; None: nowhere.
            cwd: Its working directory; None: that of this process.

        Returns:
            The process id.
        """
        folder = cwd or Path.cwd()
        wanted = Wanted(_call, (function, *arguments), dict(environment), str(folder), (*_IMPORTS, *self._preload))
        paths = [os.devnull if output is None else f"{output}{suffix}" for suffix in (".stdout", ".stderr")]
        with contextlib.ExitStack() as stack:
            files = [stack.enter_context(open(Path(folder, each), "a+b")) for each in (os.devnull, *paths)]
            pid: int = self._ask(wanted, [each.fileno() for each in files])
        self._running.add(pid)
        return pid

    def ended(self) -> dict[int, int]:
        """The processes that have ended since the last call, with exit code, or minus the signal.

        What they had started is killed.
        """
        ended: dict[int, int] = self._ask(None) if self._running else {}
        self._running -= ended.keys()
        return ended

    def signal(self, pid: int, number: int) -> None:
        """Send a signal to a process, unless it has ended. SIGKILL also reaches what it has started."""
        if pid in self._running:  # otherwise the number may belong to another program
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, number)
            if number == signal.SIGKILL:
                _kill_group(pid)

    def kill(self, pid: int) -> None:
        """Kill a process and what it has started, and wait until it has ended."""
        self.signal(pid, signal.SIGKILL)
        while pid in self._running:
            self.ended()

    def close(self) -> None:
        """Kill every process, and the server."""
        for other in self._others.values():
            other.close()
        for pid in self._running:
            self.signal(pid, signal.SIGKILL)
        self._running = set()
        if self._socket is not None:
            self._socket.close()
        if self._server is not None:
            self._server.kill()
            self._server.wait()
        self._socket = self._server = None

    def _ask(self, wanted: Wanted | None, streams: Sequence[int] = ()) -> Any:
        """Return the id of a new process with this stdin, stdout and stderr; for None, the codes of ended ones."""
        if self._socket is None:
            self._socket, other = socket.socketpair()
            self._socket.settimeout(None)  # whatever default a test has set
            other.settimeout(None)
            with other:
                self._server = Popen(
                    [sys.executable, "-c", _BEGIN.format([*(self._path or sys.path)], other.fileno())],
                    stdin=DEVNULL,
                    stdout=2,  # what an import prints
                    pass_fds=[other.fileno()],
                    start_new_session=True,  # Ctrl-C in the terminal reaches the tests only. These end the others
                    env={"OMP_NUM_THREADS": "1", **os.environ},  # as `coxless run` does
                )
        try:
            _send(self._socket, wanted, streams)
            return _receive(self._socket)[0]
        except BaseException as error:
            self.close()  # the answer may still come, and would be taken for that of the next request
            if isinstance(error, EOFError | ConnectionError):
                raise RuntimeError("the process that starts the ranks has ended; its stderr says why") from None
            raise


def _call(function: Callable[..., object], *arguments: object) -> None:
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(encoding="utf-8", errors="backslashreplace", write_through=True)  # type: ignore[union-attr]
    function(*arguments)


def _send(end: socket.socket, message: object, descriptors: Sequence[int] = ()) -> None:
    data = b"." + pickle.dumps(message)  # the descriptors travel with the first byte
    sent = socket.send_fds(end, [data[:1]], descriptors) if descriptors else 0
    end.sendall(data[sent:])


def _receive(end: socket.socket) -> tuple[Any, list[int]]:
    """Raises EOFError if the other side has ended."""
    _, descriptors, _, _ = socket.recv_fds(end, 1, 3)
    with end.makefile("rb") as file:  # nothing follows a message before its answer, so the buffer loses nothing
        return pickle.load(file), descriptors


# --- The server


def serve(descriptor: int) -> None:
    """Run the server on this socket. In each new process, this returns when its function has returned."""
    gc.disable()  # what the imports make stays to the end
    with socket.socket(fileno=descriptor) as end:
        while True:
            try:
                wanted, streams = _receive(end)
            except EOFError, ConnectionError:  # the tests are gone
                os._exit(0)
            answer = _ended() if wanted is None else _fork(wanted)
            if answer == 0:
                break
            for each in streams:
                os.close(each)
            with contextlib.suppress(ConnectionError):
                _send(end, answer)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.environ.clear()
    os.environ.update(wanted.environment)
    os.chdir(wanted.folder)
    gc.enable()
    skip_static_destructors()
    wanted.function(*wanted.arguments)


def _fork(wanted: Wanted) -> int:
    """Return the new process's id, and 0 in that process."""
    for module in wanted.imports:
        import_module(module)
    sys.stdout.flush()  # or each fork would print it again
    gc.freeze()  # or each fork would copy these objects' pages to look for garbage, at the latest as it ends
    parent = wanted.dies_with if wanted.orphan else os.getpid()
    if pid := _fork_an_orphan() if wanted.orphan else os.fork():
        return pid
    if wanted.new_session:
        os.setsid()
    if parent is not None and sys.platform.startswith("linux"):
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # it has died before that
            os.kill(os.getpid(), signal.SIGKILL)
    return 0


def _fork_an_orphan() -> int:
    """As `os.fork`, through a process that ends at once."""
    reading, writing = os.pipe()
    if between := os.fork():
        os.waitpid(between, 0)
        pid = int(os.read(reading, 100))
    else:
        between = os.getpid()
        if pid := os.fork():
            os.write(writing, str(pid).encode())
            os._exit(0)
        while os.getppid() == between:  # a store server obeys only the signals of the parent that it starts with
            time.sleep(0.0001)
    os.close(reading)
    os.close(writing)
    return pid


def skip_static_destructors() -> None:
    """Let this process and its forks exit without the C++ destructors of the libraries that are loaded now.

    Those of torch unregister each operator, which takes longer than many a rank. Python still finalizes as usual.
    """
    libc = ctypes.CDLL(None) if sys.platform.startswith("linux") else None
    if libc is not None and hasattr(libc, "on_exit"):  # only glibc has it
        # The last that was registered runs first.
        libc.on_exit(libc._exit, None)
        libc["__cxa_atexit"](libc.fflush, None, None)


def _ended() -> dict[int, int]:
    ended = {}
    with contextlib.suppress(ChildProcessError):  # there is none
        while (found := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
            _kill_group(found.si_pid)  # before it is reaped: until then no other group can get its number
            _, status = os.waitpid(found.si_pid, 0)
            ended[found.si_pid] = os.waitstatus_to_exitcode(status)
    return ended


def _kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
