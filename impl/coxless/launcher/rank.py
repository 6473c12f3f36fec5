"""One rank under the supervisor: it has a process, or waits for its restart, or has ended for good."""

import contextlib
import math
import re
import signal
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from coxless._internal.pytorch.error_texts import watchdog_error
from coxless._internal.stacks import STACK_SIGNAL
from coxless.launcher.dead_marks import DeadMarker
from coxless.launcher.events import NEVER_JOINED, Kind, RestartPolicy
from coxless.launcher.rank_process import RankProcess, state_of
from coxless.launcher.watch.restarts import Restarts
from coxless.protocol.notes import Members
from coxless.runtime.launchers import REFUSED, REPLACED, Ending, read_ending, read_members

_AFTER_A_PROMPT = 10.0
"""Seconds until the heartbeats of a rank show that its loop has woken."""
_READ_FILES_EVERY = 0.5
"""Seconds between two looks at what a process has told."""
_TIME_FOR_STACKS = 1.0
"""Seconds that a hung process gets to print its stacks."""
_TIME_TO_FAIL = 2.0
"""Seconds that a process gets to end by itself, with its own traceback, when its process group is broken."""

_PDB_QUITS = re.compile(r"Quit anyway\? \[y/n\] *[yY]?\s*$")
"""What the pdb of `breakpoint()` asks before it exits without a traceback, and any answer that means yes."""


class Hang(NamedTuple):
    """That a member hangs."""

    token: str
    pid: int
    """The process that is the member; it may be a descendant of the rank's process."""
    reason: str


class Rank:
    """The supervisor's thread calls its methods. The watcher's thread reads its attributes, and writes the findings."""

    def __init__(self, number: int, policy: RestartPolicy, report: Callable[..., None]) -> None:
        """report: gets the kind and the rank of each event, and its other fields by name."""
        self.number = number
        self.process: RankProcess | None = None
        self.marker: DeadMarker | None = None
        self.flush_output: Callable[[int], object] = lambda rank: None
        """Waits until `printed` has got what this rank has printed so far."""
        self.on_members: Callable[[Members], object] = lambda members: None
        """Gets the members that it is and has been, again and again, and at the end of each process."""
        self.restarts = Restarts(number)
        self.restart_at: float | None = None
        """On time.monotonic()."""
        self.ended: Kind | None = None
        self.joined = False
        """Whether any of its processes was a member of the crew."""
        self.token: str | None = None
        """The member that its process is now, with the prefix of the run."""
        self.hang: Hang | None = None
        """A finding."""
        self.taken_by = ""
        """A finding: the launcher that has claimed this rank since."""
        self.superseded: str | None = None
        """A finding: the token of a member that has a successor."""
        self.is_replaced = False
        """Whether its last process has ended because a newer one has joined in its place."""
        self.returncode: int | None = None
        """Of its last process that has ended."""
        self.last_lines: deque[str] = deque(maxlen=100)
        """Of the stderr of its latest process."""
        self._last_output = ""
        """Its last line that is not blank. On a terminal both streams count as stderr."""
        self.watchdog_line = ""
        """The first line there in which NCCL's watchdog reports an error."""
        self._reaped: RankProcess | None = None
        """Its last process, until its group is known to be empty."""
        self._pid: int | None = None
        self._ran = 0.0
        self._tokens: Sequence[str] = ()
        self._why_ended: str | None = None
        """With savepoints: what the event says at the end of its process."""
        self._policy = policy
        self._report = report
        self._end_file = Path()
        self._read_at = self._prompt_at = -math.inf
        self._signals: list[tuple[float, int]] | None = None
        """While the supervisor ends the process: which signals are still to be sent, and when."""
        self._regroups = False
        self._told_taken = False
        self._exiting: RankProcess | None = None

    def launch(self, folder: Path, start: Callable[[Path], RankProcess]) -> None:
        """Start a process. `start` gets the file in which that may say why it ends. Raises OSError."""
        self._end_file = folder / f"rank{self.number}.end"
        with contextlib.suppress(OSError):
            self._end_file.unlink()
        self._signals, self._regroups, self._why_ended = None, False, self._why_ended and ""
        self.last_lines.clear()
        self._last_output = self.watchdog_line = ""
        self.process = start(self._end_file)
        if self.restarts.count:
            self._report(Kind.RESTARTED, self.number, pid=self.process.pid, detail=self.process.origin)
        else:
            self._report(Kind.STARTED, self.number, pid=self.process.pid)

    def printed(self, stream: str, line: str) -> None:
        """Take note of a line of its "stdout" or "stderr". Any thread may call this."""
        if line.strip():
            self._last_output = line
        if stream == "stdout":
            return
        self.last_lines.append(line)
        if not self.watchdog_line and watchdog_error(line):
            self.watchdog_line = line

    def has_quit_debugger(self, code: int | None) -> bool:
        """Whether a process that has ended with this exit code was ended by pdb."""
        raised = any(each.endswith("bdb.BdbQuit") for each in list(self.last_lines))
        return code == 1 and (raised or _PDB_QUITS.search(self._last_output) is not None)

    def at_prompt(self) -> None:
        """Note that its process waits for the user, and so does not hang."""
        self._prompt_at = time.monotonic()

    def abandon(self) -> None:
        """Wait no longer for processes that have survived SIGKILL."""
        if self.process is not None:
            self.returncode = -signal.SIGKILL
            self.process.forget()
        self.process = self._reaped = None

    def check(self, grace: float, is_saving: Callable[[], bool] = bool) -> None:
        """Do what is due, except for a restart. SIGKILL follows SIGTERM after `grace` seconds, unless `is_saving()`."""
        process, now = self.process, time.monotonic()
        if self.taken_by and not self._told_taken and self.ended is None:
            self._told_taken = True
            self._report(Kind.REPLACED, self.number, pid=process.pid if process else None, detail=f"by {self.taken_by}")
        if process is None:
            if self.taken_by:
                self.give_up(f"it runs under {self.taken_by}")
        elif not self.has_ended(process):
            self._mark_if_exiting(process)
            self._read_files(process, now)
            self._follow_findings(process, now, grace)
            while self._signals and self._signals[0][0] <= now:
                if self._signals[0][1] == signal.SIGKILL and self.taken_by and is_saving():
                    break
                number = self._signals.pop(0)[1]
                process.signal(number, group=number != signal.SIGTERM)
        elif process.returncode == 0 and not self._regroups and not (self.taken_by and self._signals is not None):
            self._end(Kind.FINISHED)
            self._report(Kind.FINISHED, self.number, pid=process.pid, detail="" if self.joined else NEVER_JOINED)
        else:
            self.failed(*_exit_status(process.returncode), ran=self._ran, ending=read_ending(self._end_file))

    def _mark_if_exiting(self, process: RankProcess) -> None:
        """The others need not wait until the kernel has freed its memory."""
        if self._exiting is not process and self.marker is not None and process.is_exiting():
            self._exiting = process
            process.signal(signal.SIGKILL, group=True)  # as `poll` does: the member may be a descendant
            self.marker.mark_early(process.tokens())

    def _read_files(self, process: RankProcess, now: float) -> None:
        if now - self._read_at >= _READ_FILES_EVERY:
            self._read_at = now
            self.on_members(read_members(self._end_file))
            tokens = process.tokens()
            self.joined |= bool(tokens)
            self.token = tokens[-1] if tokens and not read_ending(self._end_file).left else None

    def _follow_findings(self, process: RankProcess, now: float, grace: float) -> None:
        if self._signals is not None:
            return
        if now - self._prompt_at < _AFTER_A_PROMPT:
            self.hang = None
        if (hang := self.hang) is not None and hang.token == self.token:
            self._report(Kind.HUNG, self.number, pid=process.pid, detail=hang.reason)
            if state_of(hang.pid) == "T":  # woken for its stacks, it would rejoin, and fail another step
                self._signals = [(now, signal.SIGKILL)]
                return
            if hang.pid == process.pid:
                process.signal(STACK_SIGNAL)
            else:
                process.signal_descendant(hang.pid, STACK_SIGNAL)
            self._signals = [(now, signal.SIGCONT), (now + _TIME_FOR_STACKS, signal.SIGKILL)]
        elif self.taken_by and (self.superseded == self.token if self.token else not process.tokens()):
            # It would replace the other launcher's process when it joins. Or it is replaced, and may not learn so.
            self._terminate(now + _TIME_TO_FAIL * bool(self.token), grace)

    def _terminate(self, at: float, grace: float) -> None:
        self._signals = [(at, signal.SIGTERM), (at, signal.SIGCONT), (at + grace, signal.SIGKILL)]

    def regroup(self, grace: float) -> None:
        """End the process, and restart the rank however that ends or has ended: all ranks have to begin anew."""
        if self.process is not None:
            self._regroups = True
            if self._signals is None:
                self._terminate(time.monotonic() + _TIME_TO_FAIL, grace)
        elif self.ended is Kind.FINISHED:
            self.ended = None
            self.failed(0, None)

    def has_ended(self, process: RankProcess) -> bool:
        """Whether the process has ended. The first time that it has, report it, and mark its members as dead.

        A process that ended with code 0 is marked as well, because it may not have left the crew.
        """
        if process.poll() is None:
            return False
        if self.process is not process:
            return True
        self.process, self.token, self._reaped = None, None, process
        code, number = _exit_status(process.returncode)
        tokens = self._tokens = process.tokens()
        self.joined |= bool(tokens)
        self.on_members(read_members(self._end_file, tokens))
        self.returncode, self._pid, self._ran = process.returncode, process.pid, time.monotonic() - process.started
        detail = self._why_ended if self._why_ended is not None else "" if tokens else NEVER_JOINED
        self._report(Kind.EXITED, self.number, pid=process.pid, code=code, signal=number, detail=detail)
        if self.marker is not None:
            self.marker.mark(self.number, tokens)
        if code or number == signal.SIGABRT:  # its last lines may name the cause, which decides on the restart
            self.flush_output(self.number)
        process.forget()
        return True

    def failed(
        self, code: int | None, number: int | None, *, ran: float = 0.0, ending: Ending | None = None, detail: str = ""
    ) -> None:
        """Plan the restart after a failure, or give the rank up."""
        now, ending = time.monotonic(), ending or Ending()
        exited = self.restarts.failed(code, number, ran, ending, now)
        delay = None
        if self.taken_by:
            detail = f"it runs under {self.taken_by}"
        elif ending.cause in (REPLACED, REFUSED):  # a restart would replace the newer process, or be refused too
            detail = ending.error
        # A rank that has never joined may have the wrong address.
        elif in_vain := self.restarts.in_vain(ending.timeout if self.joined else 0.0, now):
            detail = f"{in_vain}, last with {ending.error}"
        elif self.has_quit_debugger(code):
            detail = "its debugger was quit, or has no input"
        else:
            delay = self._policy.delay(exited)
        if delay is None:
            self.is_replaced = ending.cause == REPLACED
            self._end(Kind.GAVE_UP, abandon=not self.is_replaced)
            self._report(Kind.GAVE_UP, self.number, code=code, signal=number, detail=detail)
        else:
            self.restart_at = time.monotonic() + delay.total_seconds()
            if self.marker is not None:
                self.marker.announce_restart(self._tokens)

    def give_up(self, detail: str) -> None:
        """Cancel the restart that the rank waits for, if it does."""
        if self.restart_at is not None:
            self.restart_at = None
            self._end(Kind.GAVE_UP)
            self._report(Kind.GAVE_UP, self.number, detail=detail)

    # --- Where the ranks keep savepoints, `RankGroup` uses these in place of `check`

    def keeps_savepoints(self) -> None:
        """From now on the launcher is in the crew for this rank."""
        self.joined, self.restart_at, self._why_ended = True, None, ""

    def leftovers(self) -> tuple[int, ...]:
        """The processes that its last one has started, and that are killed but have not ended."""
        if not (found := self._reaped.leftovers() if self._reaped else ()):
            self._reaped = None
        return found

    def report_hang(self, reason: str) -> None:
        """Say that the process is about to be killed."""
        self._report(Kind.HUNG, self.number, pid=self.process.pid if self.process else None, detail=reason)

    def end_with_the_others(self, why: str) -> None:
        """Kill the process, since its start has failed."""
        if self.process is not None and not self._why_ended:
            self._why_ended = why
            self.process.signal(signal.SIGKILL, group=True)

    def charge(self) -> float | None:
        """Count a failure as this rank's. Returns the seconds until the restart; None if there is none."""
        status = _exit_status(self.returncode or 0)
        delay = self._policy.delay(self.restarts.failed(*status, self._ran, Ending(), time.monotonic()))
        return None if delay is None else delay.total_seconds()

    def end(self, how: Kind) -> None:
        """The job is over."""
        self._end(how, abandon=False)
        self._report(how, self.number, pid=self._pid)

    def _end(self, how: Kind, *, abandon: bool = True) -> None:
        """The rank has ended here for good. Unless it runs elsewhere, the others no longer wait for it."""
        self.ended = how
        if self.marker is not None and abandon and not self.taken_by:
            self.marker.abandon(self.number)


def _exit_status(returncode: int | None) -> tuple[int | None, int | None]:
    assert returncode is not None
    return (returncode, None) if returncode >= 0 else (None, -returncode)
