"""A standby process as the supervisor sees it, and the ranks that it forks."""

import contextlib
import ctypes
import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from coxless.launcher.affinity import bind, binding_children
from coxless.launcher.output import OutputForwarder
from coxless.launcher.rank_process import with_parent_death_signal
from coxless.launcher.standby import LONGEST_MESSAGE
from coxless.launcher.standby.hook import hooked
from coxless.launcher.standby.imports import Import, changes
from coxless.launcher.terminal.streams import Streams

_FORK_WITHIN = 3.0
"""Seconds. A fork takes some milliseconds."""
_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37


class Fork:
    """A child of this process that the standby has made. It has what `RankProcess` uses of a Popen."""

    def __init__(self, pid: int) -> None:
        self.pid = pid

    def wait(self) -> int:
        """Reap it, and return its exit code, or minus the signal."""
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])


class StandbyProcess:
    """Its methods raise OSError if the process has ended or does not answer."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        folder: Path,
        on_terminal: Sequence[str],
        **role: object,
    ) -> None:
        """Start it. `role` has the other arguments of `serve`.

        on_terminal: the ranks' output streams that are terminals. A module may ask that when it is imported.
        """
        self.last_line = ""
        """Of its output, which nobody else sees: the ranks have printed the same."""
        self._environment = environment
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, Streams(on_terminal) as streams, contextlib.ExitStack() as on_error:
            on_error.enter_context(self._channel)
            for reader in streams.readers.values():
                on_error.enter_context(reader)
            with binding_children(environment):
                self._process = subprocess.Popen(
                    with_parent_death_signal(command),
                    env=hooked(environment, folder, {"channel": theirs.fileno(), **role}),
                    stdin=streams.descriptors[0],
                    stdout=streams.descriptors[1],
                    stderr=streams.descriptors[2] if on_terminal else subprocess.STDOUT,
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,
                )
            on_error.pop_all()
        self._channel.setblocking(False)
        self.pid, self.started = self._process.pid, time.monotonic()
        self._output = OutputForwarder(lambda rank, stream, line: setattr(self, "last_line", line or self.last_line))
        for name, reader in streams.readers.items():
            self._output.follow(0, name, reader)

    def hashes_as(self, environment: Mapping[str, str]) -> bool:
        """Whether it has the hash seed of these variables. A fork cannot take another."""
        return "PYTHONHASHSEED" not in changes(self._environment, environment)

    def preload(self, imports: Sequence[Import]) -> None:
        """Have it make these imports. `answer` tells when it has."""
        self._channel.send(json.dumps(imports).encode())

    def answer(self) -> dict[str, Any] | None:
        """The answer to `preload`, if it has come since the last call."""
        try:
            message = self._channel.recv(LONGEST_MESSAGE)
        except BlockingIOError:
            return None
        if not message:
            raise ConnectionResetError("it has ended")
        return dict(json.loads(message))

    def fork(self, environment: Mapping[str, str], descriptors: Sequence[int]) -> Fork:
        """Start a rank with these variables and standard streams."""
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with ours, _adopting_orphans():
            with theirs:
                message = json.dumps(changes(self._environment, environment))
                socket.send_fds(self._channel, [message.encode()], [theirs.fileno(), *descriptors])
            ours.settimeout(_FORK_WITHIN)
            if not (pid := ours.recv(32)):
                raise ConnectionResetError("its fork has ended")
            with contextlib.suppress(OSError):  # if it was killed just now, that is the death of a rank
                bind(int(pid), environment)
                ours.send(b"!")
        return Fork(int(pid))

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
