"""A standby process as the supervisor sees it, and the ranks that it forks."""

import contextlib
import ctypes
import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from coxless.launcher.output import OutputForwarder
from coxless.launcher.rank_process import with_parent_death_signal
from coxless.launcher.standby.hook import hooked
from coxless.launcher.standby.journal import changes
from coxless.launcher.standby.server import LONGEST_MESSAGE

_FORK_WITHIN = 3.0
"""Seconds. A fork takes some milliseconds."""
_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37


class Fork:
    """A child of this process that the standby has made. It has what `RankProcess` uses of a Popen."""

    def __init__(self, pid: int, stdout: IO[bytes], stderr: IO[bytes]) -> None:
        self.pid = pid
        self.stdout: IO[bytes] | None = stdout
        self.stderr: IO[bytes] | None = stderr

    def wait(self) -> int:
        """Reap it, and return its exit code, or minus the signal."""
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])


class StandbyProcess:
    """Its methods raise OSError if the process has ended or does not answer."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], folder: Path, **role: object) -> None:
        """Start it. `role` has the other arguments of `serve`."""
        self.last_line = ""
        """Of its output, which nobody else sees: the ranks have printed the same."""
        self._environment = environment
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, contextlib.ExitStack() as on_error:
            on_error.enter_context(self._channel)
            self._process = subprocess.Popen(
                with_parent_death_signal(command),
                env=hooked(environment, folder, {"channel": theirs.fileno(), "folder": str(folder), **role}),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
            on_error.pop_all()
        self._channel.setblocking(False)
        self.pid = self._process.pid
        assert self._process.stdout is not None
        self._output = OutputForwarder(lambda rank, stream, line: setattr(self, "last_line", line or self.last_line))
        self._output.follow(0, "stdout", self._process.stdout)

    def hashes_as(self, environment: Mapping[str, str]) -> bool:
        """Whether it has the hash seed of these variables. A fork cannot take another."""
        return "PYTHONHASHSEED" not in changes(self._environment, environment)

    def learn(self, *, named: bool) -> None:
        """Have it import what is new in the journals, and the `named` modules. `answer` tells when it has."""
        self._channel.send(json.dumps({"named": named}).encode())

    def answer(self) -> dict[str, Any] | None:
        """The answer to `learn`, if it has come since the last call."""
        try:
            message = self._channel.recv(LONGEST_MESSAGE)
        except BlockingIOError:
            return None
        if not message:
            raise ConnectionResetError("it has ended")
        return dict(json.loads(message))

    def fork(self, environment: Mapping[str, str], journal: str | None) -> Fork:
        """Start a rank with these variables. It writes its further imports to `journal`."""
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with ours, contextlib.ExitStack() as on_error, _adopting_orphans():
            with theirs, contextlib.ExitStack() as sent:
                readers, writers = [], []
                for _ in ("stdout", "stderr"):
                    reader, writer = os.pipe()
                    sent.callback(os.close, writer)
                    writers.append(writer)
                    readers.append(on_error.enter_context(open(reader, "rb", buffering=0)))
                message = json.dumps({"variables": changes(self._environment, environment), "journal": journal})
                socket.send_fds(self._channel, [message.encode()], [theirs.fileno(), *writers])
            ours.settimeout(_FORK_WITHIN)
            if not (pid := ours.recv(32)):
                raise ConnectionResetError("its fork has ended")
            with contextlib.suppress(OSError):  # if it was killed just now, that is the death of a rank
                ours.send(b"!")
            on_error.pop_all()
        return Fork(int(pid), *readers)

    def close(self) -> int:
        """Kill it, and what its imports have started. Returns its exit code, or minus the signal."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)
        code = self._process.wait()
        self._channel.close()
        self._output.close()
        return code


@contextlib.contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Only for a moment: otherwise this process would have to reap whatever a rank leaves behind."""
    prctl, before = ctypes.CDLL(None).prctl, ctypes.c_int()
    prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(before))
    prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(before.value))
