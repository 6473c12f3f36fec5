"""Keeps a standby for the supervisor: starts it, has it follow the imports of the ranks, and replaces or drops it."""

import contextlib
import json
import math
import os
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from coxless.launcher.events import Kind
from coxless.launcher.host_memory import room
from coxless.launcher.standby.decisions import LEAST_ROOM, LOAD_WINDOW, Facts, Phase, why_cold, why_not_started
from coxless.launcher.standby.files import first_changed
from coxless.launcher.standby.hook import hooked
from coxless.launcher.standby.load import RankLoad
from coxless.launcher.standby.process import Fork, StandbyProcess
from coxless.launcher.standby.server import COMPLAINT, JOURNALS, STAMPS
from coxless.protocol.variables import variable
from coxless.runtime.config import STATE
from coxless.stores.blocking_calls import Attempt

_LOOK_EVERY = 0.1
"""Seconds between two looks at the journals; ten times as many once the standby is ready."""
_CHECK_WITHIN = 5.0
"""Seconds for the look at the standby's files before a restart."""
_SETTLED = 0.5
"""Seconds without a new import in any rank, after which the ranks count as started."""
_KEEP_UP_EVERY = 1.0
"""Seconds."""
_WORTH_WAITING = 2.0
"""Seconds for which a restart waits while a standby that has done some imports adds more."""
_MOST_STARTS = 8
"""Of standby processes in one run."""
_MOST_DEATHS = 3
_OBSERVED_FORKS = 8
"""So many forks write a journal too: a rank that returns may import what no other has."""
_NO_HOOK = re.compile(r"-[bBdiOPqRsuvx]*[EIS]")
"""The options with which Python does not import `sitecustomize` from PYTHONPATH."""


@dataclass(frozen=True)
class Standby:
    """Restart ranks as forks of a process that has imported the installed modules which the ranks have imported.

    Raises:
        ValueError: a name is not that of a module, or is both imported and excluded.
    """

    imports: Sequence[str] = ()
    """Modules to import as well. They may be the user's own."""
    exclude: Sequence[str] = ()
    """Modules and packages not to import. Those that import them are left out too."""
    automatic: bool = False
    """Behave as `coxless run` does by default: serve only a job with savepoints, once it has trained a while, and
    leave to the ranks each import that could turn out otherwise than in a new Python. Nothing raises if a standby
    cannot run the command: restarts are cold then."""

    def __post_init__(self) -> None:
        for names in (self.imports, self.exclude):
            if isinstance(names, str):
                raise ValueError(f"the standby takes a list of modules: give [{names!r}]")
            for name in names:
                if not all(part.isidentifier() for part in name.split(".")):
                    raise ValueError(f"{name!r} is not the name of a module: give one such as torch._dynamo")
        for name in self.imports:
            if any(f"{name}.".startswith(f"{excluded}.") for excluded in self.exclude):
                raise ValueError(f"the standby is to import {name!r} and to exclude it: give only one of the two")


def check_command(command: Sequence[str]) -> None:
    """Raise ValueError unless a standby can run the command."""
    if not sys.platform.startswith("linux"):
        raise ValueError(f"a standby needs Linux, and this is {sys.platform}: run without one")
    program = Path(shutil.which(command[0]) or command[0]).absolute()
    if not (
        program.exists() and program.samefile(sys.executable) and program.parent.samefile(Path(sys.executable).parent)
    ):
        raise ValueError(f"a standby needs a command that begins with {sys.executable}, not {command[0]!r}")
    words = iter(command[1:])
    for word in words:
        if not word.startswith("-") or word.startswith(("-m", "-c")):
            break
        if word == "-":
            raise ValueError("a standby cannot read the program from stdin: put it into a file, or run without one")
        if _NO_HOOK.match(word):
            raise ValueError(f"a standby cannot start with Python's option {word}: run without one of the two")
        if word in ("-W", "-X"):
            next(words, None)


def is_own_python(command: Sequence[str]) -> bool:
    """Whether the command is this Python. A shell script may run several programs, which must not draw the same."""
    try:
        check_command(command)
    except ValueError:
        return False
    return True


class _Progress(NamedTuple):
    """Of the ranks' imports."""

    written: int
    """Bytes in the journals."""
    settled: bool


class _Report(Protocol):
    def __call__(self, kind: Kind, *, pid: int | None = None, detail: str = "") -> None: ...


class Keeper:
    """Its methods must be called by the supervisor's thread. None of them raises for a fault of the standby."""

    def __init__(
        self,
        wanted: Standby,
        command: Sequence[str],
        folder: Path,
        environments: Callable[[], Sequence[Mapping[str, str]]],
        report: _Report,
        on_terminal: Sequence[str] = (),
    ) -> None:
        """environments: gives variables with which ranks start. The standby gets those that are the same in all."""
        self._wanted, self._command, self._folder = wanted, command, folder
        self._environments, self._report, self._on_terminal = environments, report, on_terminal
        self._process: StandbyProcess | None = None
        self._unfit: dict[str, str] = {}
        self._starts = self._deaths = self._forks = 0
        self._dropped = ""
        self._trained, self._checked_at, self._has_room = 0.0, time.monotonic(), True
        self._load, self._has_restarted = RankLoad(), False
        self._stamps: dict[tuple[str, str], None] = {}
        self._cold: str | None = None
        """The decision for the ranks that start before the next `check`."""
        self._written = 0
        self._learned: _Progress | None = None
        """When the standby was last told to read the journals."""
        self._looked_at = self._grew_at = self._last_asked_at = -math.inf
        self._asked_at: float | None = None
        """While the standby imports."""
        self._answer: dict[str, Any] | None = None
        self._announced = False
        try:
            check_command(command)
        except ValueError:
            self._dropped = "a standby needs a script or module that the launcher's Python runs"

    def check(self, pids: Sequence[int], *, trains: bool) -> None:
        """Do what is due. Does not block. pids: of the ranks. trains: all are in their tracked loops."""
        now, self._cold = time.monotonic(), None
        self._trained, self._checked_at = self._trained + (now - self._checked_at) * trains, now
        if self._dropped:
            return
        if trains and self._process is None:
            self._load.sample(pids, now, LOAD_WINDOW)
        if self._process is None and why_not_started(self._facts._replace(has_room=True)):  # `_learn` measures that
            return
        try:
            if self._process is not None and (answer := self._process.answer()) is not None:
                self._take(answer)
            if now - self._looked_at >= _LOOK_EVERY * (10 if self._announced else 1):
                self._looked_at = now
                self._follow_ranks(now, trains=trains)
        except OSError as error:
            self._lose(error)

    def _take(self, answer: dict[str, Any]) -> None:
        self._asked_at, self._answer, self._unfit = None, answer, answer["unfit"]
        if why := answer.get("skipped", {}).get("torch"):
            self._drop(f"torch is not imported ahead, since {why}. If that does no harm, add --standby")
        elif answer["spoiled"]:
            self.close()
        elif self._wanted.automatic:
            self._stamps = dict.fromkeys(map(tuple, json.loads((self._folder / STAMPS).read_bytes())))

    @property
    def _facts(self) -> Facts:
        is_ready = self._answer is not None and self._asked_at is None
        phase = Phase.ABSENT if self._process is None else Phase.READY if is_ready else Phase.IMPORTING
        facts = Facts(phase, self._wanted.automatic, self._dropped, self._trained, self._has_room)
        age = 0.0 if self._process is None else time.monotonic() - self._process.started
        return facts._replace(idle_cores=self._load.idle_cores, has_restarted=self._has_restarted, age=age)

    def _follow_ranks(self, now: float, *, trains: bool) -> None:
        with contextlib.suppress(FileNotFoundError):
            if complaint := (self._folder / COMPLAINT).read_text(encoding="utf-8", errors="replace"):
                self._drop(complaint)
                return
        if (written := sum(file.stat().st_size for file in self._folder.glob(JOURNALS))) != self._written:
            self._written, self._grew_at = written, now
        if self._asked_at is not None or not written:
            return
        if self._wanted.automatic and not trains:  # the preambles may be incomplete, and the ranks need the cores
            return
        progress = _Progress(written, settled=now - self._grew_at >= _SETTLED)
        if progress != self._learned:
            # Beside ranks that are starting, it keeps up. Beside ranks that train, it takes their news in one go.
            keeps_up = not (self._announced or self._wanted.automatic)
            if progress.settled or (keeps_up and now - self._last_asked_at >= _KEEP_UP_EVERY):
                self._learn(progress, now)
        elif progress.settled and self._process is not None and self._answer is not None and not self._announced:
            self._announced = True
            detail = f"{self._answer['modules']} modules{_left_out(self._answer.get('skipped', {}) | self._unfit)}"
            self._report(Kind.STANDBY_READY, pid=self._process.pid, detail=detail)

    def _learn(self, progress: _Progress, now: float) -> None:
        if self._process is None and self._wanted.automatic:
            self._has_room = room() >= LEAST_ROOM
            if why_not_started(self._facts):
                self._looked_at += 10 * _LOOK_EVERY * (not self._has_room)
                return
        if self._process is None and self._starts >= _MOST_STARTS:
            self._drop(f"it had to be started {self._starts} times{_left_out(self._unfit)}")
            return
        self._process = self._process or self._start()
        self._process.learn(named=progress.settled)  # not before the script has set its variables
        self._learned, self._asked_at, self._last_asked_at = progress, now, now

    def _start(self) -> StandbyProcess:
        self._starts += 1
        environments = self._environments()
        common = dict(set.intersection(*(set(each.items()) for each in environments)))
        return StandbyProcess(
            self._command,
            common,
            self._folder,
            self._on_terminal,
            imports=list(self._wanted.imports),
            exclude=list(self._wanted.exclude),
            varying=sorted({name for each in environments for name in each} - common.keys()),
            unfit=self._unfit,
            automatic=self._wanted.automatic,
            explicit=_is_explicit(common),
        )

    @property
    def worth_waiting(self) -> bool:
        """Whether a restart should wait for a moment."""
        asked = self._asked_at
        return self._answer is not None and asked is not None and time.monotonic() - asked < _WORTH_WAITING

    def fork(self, environment: Mapping[str, str], descriptors: Sequence[int]) -> Fork | str:
        """Start a rank from the standby, or say why not. Of ranks that start together, only the first gets a reason."""
        if self._cold:
            return ""
        if self._cold is None:
            self._cold = self._decide(environment)
        if self._cold:
            return self._cold
        assert self._process is not None
        if not self._process.hashes_as(environment):
            return "this rank has another hash seed than the standby"
        try:
            self._forks += 1
            return self._process.fork(
                environment, descriptors, self._new_journal() if self._forks <= _OBSERVED_FORKS else None
            )
        except OSError as error:
            self._lose(error)
            self._cold = why_cold(self._facts)
            return self._cold

    def _decide(self, environment: Mapping[str, str]) -> str:
        facts = self._facts._replace(stale=self._why_stale(environment))
        self._has_restarted = self._trained > 0
        if facts.stale:
            self.close()
        if self._wanted.automatic and self._process is None:  # the next standby learns from the new ranks alone
            self._unfit, self._starts, self._forks, self._written = {}, 0, 0, 0
            with contextlib.suppress(OSError):
                for journal in self._folder.glob(JOURNALS):
                    journal.unlink()
        return why_cold(facts)

    def _why_stale(self, environment: Mapping[str, str]) -> str:
        if self._process is not None and not self._process.hashes_as(environment):
            return "the job has another hash seed than the standby"
        if not self._stamps:
            return ""
        if not (look := Attempt(partial(first_changed, self._stamps))).ended(_CHECK_WITHIN):
            return f"the standby's files could not be checked within {_CHECK_WITHIN:g} s"
        return look.result() and f"{look.result()} has changed"

    def observed(self, environment: Mapping[str, str]) -> Mapping[str, str]:
        """The variables for a rank that starts cold: with them it writes a journal."""
        marks = "nothing"
        if self._wanted.automatic:
            marks = "up to torch" if _is_explicit(environment) else "preamble"
        if not self._dropped and (journal := self._new_journal()):
            with contextlib.suppress(OSError):
                return hooked(environment, self._folder, {"journal": journal, "marks": marks})
        return environment

    def _new_journal(self) -> str | None:
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            descriptor, journal = tempfile.mkstemp(suffix=JOURNALS.lstrip("*"), dir=self._folder)
        except OSError:  # a full disk must not keep a rank from starting
            return None
        os.close(descriptor)
        return journal

    def _lose(self, error: OSError) -> None:
        """Replace a standby that has been ready. One that dies in its imports would do so again."""
        process, was_ready = self._process, self._announced and self._asked_at is None
        why = "it does not answer" if isinstance(error, TimeoutError) else str(error)
        if (code := self.close()) is not None and isinstance(error, ConnectionError):
            why = f"it ended by signal {-code}" if code < 0 else f"it ended with code {code}"
            why += "" if was_ready else " in its imports"
            why += f" ({process.last_line[:200]})" if process and process.last_line and code > 0 else ""
        self._deaths += 1
        if was_ready and self._deaths < _MOST_DEATHS:
            self._report(Kind.STANDBY_LOST, detail=f"{why}; another one is started")
        else:
            self._drop(why)

    def _drop(self, why: str) -> None:
        self._dropped = why
        self.close()
        self._report(Kind.STANDBY_LOST, detail=f"{why}; restarts are cold from now on")

    def close(self) -> int | None:
        """End the standby process, and return its exit code if there is one."""
        process, self._process, self._stamps = self._process, None, {}
        self._asked_at, self._answer, self._learned, self._announced = None, None, None, False
        return None if process is None else process.close()


def _is_explicit(environment: Mapping[str, str]) -> bool:
    return variable(STATE, environment) == "explicit"


def _left_out(unfit: Mapping[str, str]) -> str:
    """Names, for each reason, the outermost module."""
    outermost: dict[str, str] = {}
    for name in sorted(unfit, key=lambda name: (name.count("."), name)):
        outermost.setdefault(unfit[name], name)
    return "".join(f"; without {name} ({why})" for why, name in outermost.items())
