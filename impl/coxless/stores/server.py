"""A TCPStore server in a process of its own, so that the store survives the death of any rank.

torch's TCPStore looks up the names of its peers. A silent name server therefore delays a script's `init_process_group`,
as under torchrun. On such a network, set `RES_OPTIONS='timeout:1 attempts:1'`.
"""

import argparse
import contextlib
import json
import logging
import os
import queue
import resource
import signal
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Self

from coxless._internal.pytorch.native_store import import_only_tcp_store
from coxless.errors import AddressError, CoxlessError, StoreUnreachableError
from coxless.protocol.variables import set_default, without_token
from coxless.stores import resolver
from coxless.stores.address import TcpAddress
from coxless.stores.listening import bind, listen, reachable

logger = logging.getLogger(__name__)

STOP_GRACE = timedelta(seconds=5)
"""How long the server may take to end after SIGTERM, before SIGKILL."""
READY_TIMEOUT = timedelta(seconds=90)
"""How long the server may take to start. Most of it is the import of torch, which can take long from a cold disk."""
LONGEST_LOG = 4 << 20
"""Size (bytes) at which a log file is renamed."""


class RotatingFile:
    """A log file that keeps the latest output.

    When the file is full, it is renamed to NAME.1, which replaces the NAME.1 before it, and a new file is started.
    """

    def __init__(self, path: Path, limit: int = LONGEST_LOG) -> None:
        """Open the file for appending.

        Args:
            path: The file; it is created if it is missing.
            limit: Size in bytes at which it is rotated: renamed to `path` + ".1", and started anew.

        Raises:
            OSError: The file cannot be written.
        """
        self._path = path
        self._limit = limit
        self._open()

    def _open(self) -> None:
        self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        status = os.fstat(self._descriptor)
        self._size = status.st_size
        self._regular = stat.S_ISREG(status.st_mode)  # a terminal or a pipe cannot be renamed

    def write(self, data: bytes) -> None:
        """Append the data, after rotating a regular file that would outgrow its size limit. Raises OSError."""
        if self._regular and self._size and self._size + len(data) > self._limit:
            with contextlib.suppress(FileNotFoundError):  # somebody has deleted or moved it
                os.replace(self._path, f"{self._path}.1")
            full = self._descriptor
            self._open()
            os.close(full)  # last: after an error, its number could belong to a client's socket
        self._size += os.write(self._descriptor, data)

    def fill_from(self, pipe: int) -> None:
        """Copy everything from the file descriptor `pipe` to the log file until EOF, and close the descriptor.

        Data that cannot be written is dropped, so that the process at the other end of the pipe is never blocked for
        long.
        """
        with open(pipe, "rb", buffering=0) as source:  # closed after an error too, or the writer would block
            while data := source.read(1 << 16):
                with contextlib.suppress(OSError):  # for example a full disk
                    self.write(data)


def serve(host: str = "127.0.0.1", port: int = 0, *, log_file: Path | None = None) -> None:
    """Run a store server in this process until SIGTERM or SIGINT. Call it in the main thread of a process of its own.

    When the server is ready, it prints one line of JSON on stdout: {"event": "ready", "host": …, "port": …, "pid": …}.

    The C++ code of the server writes a stack trace to stderr for each client that breaks its protocol. It does so in
    its event loop. If stderr were a pipe that nobody reads, the whole store would freeze. So once the server runs, its
    stderr goes to a log file, or nowhere.

    Args:
        host: The address to listen on. 0.0.0.0 means every IPv4 address of the machine, :: every IPv6 address.
        port: The port; 0 means any free one.
        log_file: Where the server's stderr goes; None: nowhere. Its size is bounded, and older output is in NAME.1.

    Raises:
        AddressError: The server cannot listen at this address.
        CoxlessError: `log_file` cannot be opened for writing.
    """
    _serve(host, port, log_file, parent=None, all_of_torch=True)


def _serve(host: str, port: int, log_file: Path | None, parent: int | None, *, all_of_torch: bool) -> None:
    """Run a store server until SIGTERM or SIGINT.

    With `parent`, it also stops when stdin ends, which is how it notices that its parent has died. Signals from any
    process but that pid and this one are then ignored: a scheduler sends SIGTERM to all processes of a job, and the job
    needs its store to save its state. Without `all_of_torch`, only torch's TCPStore is imported, which is faster. The
    other arguments are those of `serve`.
    """
    # The signals are blocked and waited for, not handled: a handler could run at any point, also while a lock is held
    # that it needs. torch's threads inherit the mask, so the signals come to the main thread.
    signals = {signal.SIGTERM, signal.SIGINT}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    listener = bind(host, port)  # before torch is imported, so that a wrong address is reported at once
    address, port = listener.getsockname()[:2]
    set_default(os.environ, "RES_OPTIONS", resolver.SHORT_TIMEOUT)  # glibc reads it at its first lookup
    allow_many_clients()
    with _stderr_to(log_file):
        if not all_of_torch:
            import_only_tcp_store()
        store = listen(listener, address)
        print(json.dumps({"event": "ready", "host": host, "port": port, "pid": os.getpid()}), flush=True)
        if parent is None:
            signal.sigwait(signals)
        else:
            threading.Thread(target=_stop_when_stdin_ends, name="coxless-parent", daemon=True).start()
            while signal.sigwaitinfo(signals).si_pid not in (parent, os.getpid()):
                pass
        del store


def _stop_when_stdin_ends() -> None:
    with contextlib.suppress(OSError):
        while os.read(0, 4096):
            pass
    # Signal the thread: a signal to the process would merge with a pending one from another sender.
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


@contextlib.contextmanager
def _stderr_to(log_file: Path | None) -> Iterator[None]:
    """Redirect file descriptor 2 to `log_file` (None: /dev/null) during the block, and restore it afterwards."""
    drain = None
    if log_file is None:
        target = os.open(os.devnull, os.O_WRONLY)
    else:
        try:
            file = RotatingFile(log_file)
        except OSError as error:
            raise CoxlessError(f"cannot write the log file {log_file}: {error.strerror}") from None
        source, target = os.pipe()
        drain = threading.Thread(target=file.fill_from, args=(source,), name="coxless-log", daemon=True)
        drain.start()
    sys.stderr.flush()
    saved = os.dup(2)
    os.dup2(target, 2)
    os.close(target)
    try:
        yield
    finally:
        os.dup2(saved, 2)
        os.close(saved)
        if drain is not None:
            drain.join(1.0)


def allow_many_clients() -> None:
    """Raise the soft limit of open files to the hard limit, since each client of a store server takes a descriptor."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # an unlimited hard limit: then nothing changes
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


class StoreServer:
    """A store server in a child process. It stops at the end of the `with` block, or when this process dies."""

    def __init__(self, host: str = "127.0.0.1", port: int = 0, *, log_file: Path | None = None) -> None:
        """Reserve `port` (0: any free one) on `host`, without starting the server. Raises AddressError if that fails.

        `log_file` is where the server's stderr goes; None: nowhere.
        """
        # This socket is bound and never listens. While the server is down, it keeps the port from other programs and
        # from outgoing connections.
        self._reservation = bind(host, port)
        self.host = host
        self.port: int = self._reservation.getsockname()[1]
        self._log_file = log_file
        self._process: subprocess.Popen[bytes] | None = None
        self._starting: subprocess.Popen[bytes] | None = None
        self._needs_all_of_torch = False

    @property
    def address(self) -> str:
        """The address for clients on this machine, as "host:port"."""
        return str(TcpAddress(reachable(self.host) if self.host in ("0.0.0.0", "::") else self.host, self.port))

    @property
    def pid(self) -> int:
        """Process id of the server, also after it has ended. Raises RuntimeError before the first start."""
        if self._process is None:
            raise RuntimeError("the store server has not been started")
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether the server's process is alive."""
        return self._process is not None and self._process.poll() is None

    def _spawn(self) -> None:
        """Start the server's process, unless it is running or starting, and do not wait until it serves."""
        if self.running or self._starting is not None:
            return
        # -m would run the module a second time if a package's __init__ has imported it.
        command = [sys.executable, "-c", "from coxless.stores.server import main; main()"]
        command += ["--host", self._reservation.getsockname()[0], "--port", str(self.port)]
        if self._log_file is not None:
            command += ["--log-file", str(self._log_file)]
        if self._needs_all_of_torch:
            command += ["--all-of-torch"]
        # In a session of its own, so that Ctrl-C in the terminal reaches only this process, and the ranks can still use
        # the store while they end. Its stdin is a pipe, whose end tells it that this process has died. PR_SET_PDEATHSIG
        # would already act when the starting *thread* ends.
        process = subprocess.Popen(
            command,
            env=without_token(os.environ),
            start_new_session=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        self._close_pipes()
        self._process = self._starting = process

    def start(self, *, timeout: timedelta = READY_TIMEOUT) -> None:
        """Start the server unless it runs, and wait until it serves. A restarted one has the same port and is empty.

        Raises:
            AddressError: Another process has the port.
            StoreUnreachableError: The server ended while it started, or was not ready within `timeout`.
        """
        self._spawn()
        if (process := self._starting) is None:
            return
        self._starting = None
        try:
            ready = _first_line(process, timeout)
        except BaseException:
            self.kill()
            raise
        if ready is None:
            self.kill()
            raise StoreUnreachableError(
                f"the store server at {self.address} was not ready within {timeout.total_seconds():g} s"
            )
        assert process.stderr is not None
        if not ready:
            last = process.stderr.read().decode(errors="replace").strip().rpartition("\n")[2].removeprefix("coxless: ")
            code = process.wait()
            if code not in (ADDRESS_ERROR, -signal.SIGKILL) and not self._needs_all_of_torch:
                logger.debug("the store server imports all of torch, since it has ended with %d: %s", code, last)
                self._needs_all_of_torch = True
                self.start(timeout=timeout)
                return
            raise (AddressError if code == ADDRESS_ERROR else StoreUnreachableError)(
                last or f"the store server ended with {code} at its start"
            )
        process.stderr.close()  # the server does not write to it any more

    def stop(self) -> None:
        """Stop the server and wait for its end: with SIGTERM, and after `STOP_GRACE` with SIGKILL.

        A server from `spawn_server` on which `start` was never called gets SIGKILL at once.
        """
        if self.running and self._starting is None:
            assert self._process is not None
            self._process.terminate()
            self._process.send_signal(signal.SIGCONT)  # a process that was stopped would not handle SIGTERM
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(STOP_GRACE.total_seconds())
        self.kill()

    def kill(self) -> None:
        """Kill the server, like a crash. Its port stays reserved for the next `start`."""
        self._starting = None
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._close_pipes()

    def abort_start(self) -> None:
        """Kill the server's process, so that a call of `start` that is waiting in another thread fails."""
        if self._process is not None:
            self._process.kill()

    def close(self) -> None:
        """Stop the server and release its port."""
        self.stop()
        self._reservation.close()

    def _close_pipes(self) -> None:
        if self._process is not None:
            for pipe in (self._process.stdin, self._process.stdout, self._process.stderr):
                if pipe is not None:
                    with contextlib.suppress(OSError):
                        pipe.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"StoreServer({self.address}, {'running' if self.running else 'down'})"


def start_server(
    host: str = "127.0.0.1", port: int = 0, *, log_file: Path | None = None, timeout: timedelta = READY_TIMEOUT
) -> StoreServer:
    """Start a store server in a process of its own, for use in a `with` block.

    Args:
        host: The address to listen on.
        port: The port; 0 means any free one.
        log_file: Where the server's stderr goes; None: nowhere.
        timeout: How long the server may take to start.

    Raises:
        AddressError: The server cannot listen at this address.
        StoreUnreachableError: The server ended while it started, or was not ready within `timeout`.
    """
    server = StoreServer(host, port, log_file=log_file)
    try:
        server.start(timeout=timeout)
    except BaseException:
        server.close()
        raise
    return server


def spawn_server(host: str, port: int) -> StoreServer:
    """Start a store server's process, and return without waiting until it serves. Raises AddressError.

    Call `start` on the result to wait for that.
    """
    server = StoreServer(host, port)
    try:
        server._spawn()
    except BaseException:
        server.close()
        raise
    return server


def _first_line(process: subprocess.Popen[bytes], timeout: timedelta) -> bytes | None:
    """Return the first line of the process's stdout: empty if it ended without one, None at the timeout."""
    assert process.stdout is not None
    lines: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    threading.Thread(target=lambda pipe: lines.put(pipe.readline()), args=(process.stdout,), daemon=True).start()
    try:
        return lines.get(timeout=timeout.total_seconds())
    except queue.Empty:
        return None


ADDRESS_ERROR = 3
"""Exit code of the server process for an AddressError."""


def main() -> None:
    """Run the server process that `StoreServer` starts. Its exit code is `ADDRESS_ERROR` if it cannot listen."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--host", required=True)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--log-file", type=Path)
    parser.add_argument("--all-of-torch", action="store_true")
    given = parser.parse_args()
    try:
        _serve(given.host, given.port, given.log_file, os.getppid(), all_of_torch=given.all_of_torch)
    except CoxlessError as error:
        print(f"coxless: {error}", file=sys.stderr)
        sys.exit(ADDRESS_ERROR if isinstance(error, AddressError) else 1)
    os._exit(0)  # its parent waits, and tearing torch down takes half a second
