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
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple, cast

_PR_SET_PDEATHSIG = 1
"""Asks the kernel to send a signal to this process when its parent has died."""
_BEGIN = "import sys; sys.path[:] = {!r}; from coxless_traces.testkit.fork_server import main; main({!r})"


class _Wanted(NamedTuple):
    """What a new process is to do."""

    function: Callable[..., object]
    arguments: tuple[object, ...]
    environment: Mapping[str, str]
    folder: str
    stdout: str
    stderr: str


class ForkServer:
    """The side of the tests. The server starts with the first process, and ends with `close` or with this process."""

    def __init__(self, preload: Sequence[str] = ()) -> None:
        """`preload`: the modules that the server imports beside torch and coxless."""
        self._preload = tuple(preload)
        self._others: dict[frozenset[str], ForkServer] = {}
        self._server: subprocess.Popen[bytes] | None = None
        self._running: set[int] = set()

    def preloading(self, modules: str | Sequence[str]) -> "ForkServer":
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
        paths = [os.devnull if output is None else f"{output}{suffix}" for suffix in (".stdout", ".stderr")]
        pid = cast(int, self._ask(_Wanted(function, arguments, dict(environment), str(cwd or Path.cwd()), *paths)))
        self._running.add(pid)
        return pid

    def ended(self) -> dict[int, int]:
        """The processes that have ended since the last call, with exit code, or minus the signal.

        What they had started is killed.
        """
        ended = cast(dict[int, int], self._ask(None)) if self._running else {}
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
        if self._server is not None:
            self._server.kill()
            self._server.communicate()
            self._server = None

    def _ask(self, question: object) -> object:
        if self._server is None:
            # Ctrl-C in the terminal reaches the tests only. These end the others.
            self._server = subprocess.Popen(
                [sys.executable, "-c", _BEGIN.format(sys.path, self._preload)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,
                env={"OMP_NUM_THREADS": "1", **os.environ},  # as `coxless run` does
            )
        assert self._server.stdin is not None and self._server.stdout is not None
        try:
            pickle.dump(question, self._server.stdin)
            self._server.stdin.flush()
            return pickle.load(self._server.stdout)
        except BaseException as error:
            self.close()  # the answer may still come, and would be taken for that of the next question
            if isinstance(error, EOFError | BrokenPipeError):
                raise RuntimeError("the process that starts the ranks has ended; its stderr says why") from None
            raise


# --- The server


def main(preload: Sequence[str] = ()) -> None:
    """Run the server. In each new process, this returns when the function has returned."""
    gc.disable()  # what the imports make stays to the end
    import coxless
    import coxless.inference.plugin
    import coxless.reentry.decorator
    import coxless.runtime.crew
    import coxless.tracking.track  # noqa: F401

    import_module("torch._dynamo")  # the first optimizer of a process imports it, which takes a second
    with contextlib.redirect_stdout(sys.stderr):  # stdout is for the answers
        for module in preload:
            import_module(module)
    gc.freeze()  # or each fork would copy these objects' pages to look for garbage, at the latest as it ends
    gc.enable()
    skip_static_destructors()
    server = os.getpid()
    wanted = _serve()
    _begin(wanted, server)
    wanted.function(*wanted.arguments)


def skip_static_destructors() -> None:
    """Let this process and its forks exit without the C++ destructors of the libraries that are loaded now.

    Those of torch unregister each operator, which takes longer than many a rank. Python still finalizes as usual.
    """
    libc = ctypes.CDLL(None) if sys.platform.startswith("linux") else None
    if libc is not None and hasattr(libc, "on_exit"):  # only glibc has it
        # The last that was registered runs first.
        libc.on_exit(libc._exit, None)
        libc["__cxa_atexit"](libc.fflush, None, None)


def _serve() -> _Wanted:
    """Answer questions. Returns only in a new process, with what it is to do."""
    while True:
        try:
            question = pickle.load(sys.stdin.buffer)
        except EOFError:  # the tests are gone, and with this process its forks end
            os._exit(0)
        answer: Any = _ended() if question is None else os.fork()
        if answer == 0:
            return cast(_Wanted, question)
        pickle.dump(answer, sys.stdout.buffer)
        sys.stdout.buffer.flush()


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


def _begin(wanted: _Wanted, server: int) -> None:
    """Make a fork of the server the process that was wanted."""
    os.setsid()
    if sys.platform.startswith("linux"):
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != server:  # it has died before that
            os.kill(os.getpid(), signal.SIGKILL)
    os.environ.clear()
    os.environ.update(wanted.environment)
    os.chdir(wanted.folder)
    for descriptor, path in ((0, os.devnull), (1, wanted.stdout), (2, wanted.stderr)):
        opened = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        os.dup2(opened, descriptor)
        os.close(opened)
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(encoding="utf-8", errors="backslashreplace", write_through=True)  # type: ignore[union-attr]
