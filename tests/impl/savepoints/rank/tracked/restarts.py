"""A job of one rank within the test's process. The launcher is the real one, and each start is a call of the script.

Between two starts, what the loops have changed outside the script is put back, as a new process would find it.
"""

import logging
import os
import signal
import socket
import threading
import traceback
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from itertools import takewhile
from pathlib import Path
from tempfile import TemporaryDirectory

import torch.distributed as dist

from coxless._internal.introspection import frames
from coxless._internal.patching import replaced
from coxless.errors import CoxlessError
from coxless.events import happened
from coxless.protocol.variables import set_within
from coxless.savepoints._internal.pytorch.switches import switches
from coxless.savepoints.calls import Failed, Finished
from coxless.savepoints.inferred_state.variables.carrier import Carrier
from coxless.savepoints.inferred_state.variables.watched import Watched
from coxless.savepoints.messages import ADDRESS
from coxless.savepoints.rank import session
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.process import described
from coxless.stores.listening import bind, listen
from coxless_traces.testkit.savepoints import Savepoints

logger = logging.getLogger("coxless.launcher")
_groups = []
"""If a DDP drops the last reference to one, Gloo joins its threads with the GIL held, and may deadlock."""


class _Client(Client):
    def reached(self, *, wanted, **named):
        """With a savepoint at each step, take one at the other boundaries too: a real job may, by its clock."""
        return super().reached(wanted=wanted or self._every == 1, **named)


class _Launcher(Savepoints):
    def __init__(self, store, folder):
        super().__init__(1, store, dict(os.environ), folder, self._signal)
        self.running = None
        """The client of the script, until that has told how it ends."""
        self.started(0, os.getpid())
        self._has_decided, self._leaves = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        try:
            while not (self._leaves.wait(0.002) or self.is_over):
                if self.protects:
                    self.check(1000, self._restart, lambda *_: None)
        finally:
            self._has_decided.set()

    def _signal(self, _pid, number):
        if number == signal.SIGKILL and (client := self.running) is not None:
            self.running = None
            client._socket.shutdown(socket.SHUT_RDWR)  # its next call fails

    def _restart(self, rank):
        self.started(rank, os.getpid())
        self._has_decided.set()

    def restarts(self, code):
        """The process ends with this code. Returns whether it is started again."""
        self.ended(0, code)
        assert self._has_decided.wait(60)
        self._has_decided.clear()
        return not self.is_over

    def leave(self, *, finished):
        self._leaves.set()
        self._thread.join()
        self.close(finished=finished)
        self._keeper.say_last_words()

    def _tell(self, name, rank, detail, **fields):
        level = logging.WARNING if name in ("rank_failed", "savepoint_resumed") else logging.INFO
        happened(name, logger, level, "%s", detail, rank=rank, **fields)


def run(function, variables, max_attempts):
    """Return what the function returns in the end. Raises its error after so many at one step."""
    server, failures, finished = listen(bind("127.0.0.1", 0), "127.0.0.1"), Counter(), False
    with TemporaryDirectory() as folder, ExitStack() as stack:
        own = {"RANK": "0", "WORLD_SIZE": "1", "COXLESS_MEMBER_FILE": f"{folder}/members"}
        own |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0", "GLOO_SOCKET_IFNAME": "lo"}
        stack.enter_context(set_within(os.environ, variables | own))
        launcher = _Launcher(f"127.0.0.1:{server.port}", Path(folder))
        stack.callback(lambda: launcher.leave(finished=finished))
        while True:
            with set_within(os.environ, {ADDRESS: launcher.environment()[ADDRESS]}), _process() as started:
                client = launcher.running = started.client
                result, error = _outcome(function, started)
                is_killed, launcher.running = launcher.running is None, None
                if error is not None:
                    failures[client.step] += 1
                    told = described(error, "".join(traceback.format_exception(error)))
                    if not is_killed:  # the launcher would end the job at the second error with one place and step
                        client.call(Failed(told._replace(place=f"{told.place} ({failures.total()})")))
                    started.close()  # first, so that the loops which are dropped with the frames count for nothing
                    traceback.clear_frames(error.__traceback__)
                    started.undo()
            is_over = not launcher.restarts(-signal.SIGKILL if is_killed else int(error is not None))
            if is_over and launcher.failure:
                raise CoxlessError(launcher.failure) from error
            if error is None:
                finished = True
                return result
            if is_over or failures[client.step] >= max_attempts:
                raise error


def _outcome(function, started):
    """Returns the result and the error of one start. The script's frames end here."""
    try:
        result = function()
        started.check_end()
        started.save_last_weights()
        started.client.call(Finished())
    except Exception as error:  # noqa: BLE001
        return None, error
    return result, None


@contextmanager
def _process():
    """Yields the session of a start. Its `undo` puts back what the loops have changed."""
    complete, outer = Carrier.complete, []
    torch_switches = {each: each.value for each in switches().values()}

    def noting(carrier, *arguments, **named):
        complete(carrier, *arguments, **named)
        for each in carrier.baseline.watched.values():
            if each.outlives:
                outer.append(Watched(each.path, each.value, outlives=True, ignored=each.ignored))
                outer[-1].keep_copy()

    def undo():
        for each in reversed(outer):
            if each.has_changed():
                each.rewind()
        for switch, value in torch_switches.items():
            switch.value = value

    def callers_from(frame, original=frames.callers_from):
        return takewhile(lambda each: each.f_code is not _outcome.__code__, original(frame))

    with (
        closing(_Client()) as client,
        closing(session.Session(client)) as started,
        replaced(session, "_current", [started]),
        replaced(Carrier, "complete", noting),
        replaced(frames, "callers_from", callers_from),
    ):
        started.undo = undo
        yield started
    outer.clear()
    if dist.is_initialized():
        _groups.append(dist.group.WORLD)
        dist.destroy_process_group()
