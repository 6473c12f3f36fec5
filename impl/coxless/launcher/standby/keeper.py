"""Keeps a standby for the supervisor: starts it, has it repeat the imports of the ranks, and replaces or drops it."""

import contextlib
import math
import re
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any

from coxless.launcher.events import Kind, Report
from coxless.launcher.host_memory import room
from coxless.launcher.standby import decisions
from coxless.launcher.standby.decisions import Facts, Phase
from coxless.launcher.standby.files import first_changed
from coxless.launcher.standby.hook import hooked
from coxless.launcher.standby.imports import MODULES, Import, is_within, merged, parsed
from coxless.launcher.standby.load import RankLoad
from coxless.launcher.standby.process import Fork, StandbyProcess
from coxless.stores.blocking_calls import Attempt

_LOOK_EVERY = 0.1
"""Seconds between two looks at the ranks' notes; ten times as many once the standby is ready."""
_CHECK_WITHIN = 5.0
"""Seconds for the look at the standby's files before a restart."""
_SETTLED = 0.5
"""Seconds without a new note, after which the ranks count as started."""
_WORTH_WAITING = 2.0
"""Seconds for which a restart waits while a standby that has done some imports adds more."""
_MOST_DEATHS = 3
_NO_HOOK = re.compile(r"-[bBdiOPqRsuvx]*[EIS]")
"""The options with which Python does not import `sitecustomize` from PYTHONPATH."""


@dataclass(frozen=True)
class Standby:
    """Restart ranks as forks of a process that has imported torch and coxless.

    Raises:
        ValueError: a name is not that of a module, or is both imported and excluded.
    """

    imports: Sequence[str] = ()
    """Modules to import as well, once a rank has. They may be the user's own."""
    exclude: Sequence[str] = ()
    """Modules and packages not to import. If another one imports them, restarts are cold."""
    automatic: bool = False
    """Behave as `coxless run` does by default: start it only once the job has trained a while, and if the machine has
    memory to spare. Nothing raises if a standby cannot run the command: restarts are cold then."""

    def __post_init__(self) -> None:
        for names in (self.imports, self.exclude):
            if isinstance(names, str):
                raise ValueError(f"the standby takes a list of modules: give [{names!r}]")
            for name in names:
                if not all(part.isidentifier() for part in name.split(".")):
                    raise ValueError(f"{name!r} is not the name of a module: give one such as torch._dynamo")
        for name in self.imports:
            if is_within(name, self.exclude):
                raise ValueError(f"the standby is to import {name!r} and to exclude it: give only one of the two")


def check_command(command: Sequence[str]) -> None:
    """Raise ValueError unless a standby can run the command."""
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


class Keeper:
    """Its methods must be called by the supervisor's thread. None of them raises for a fault of the standby."""

    def __init__(
        self,
        wanted: Standby,
        command: Sequence[str],
        modules: Sequence[str],
        folder: Path,
        environments: Callable[[], Sequence[Mapping[str, str]]],
        report: Report,
        on_terminal: Sequence[str] = (),
    ) -> None:
        """Start no process yet.

        Args:
            wanted: the user's choices.
            command: that of a rank.
            modules: further ones of coxless to preload.
            folder: for its files.
            environments: gives variables with which ranks start. The standby gets those that are the same in all.
            report: called with each event of the standby.
            on_terminal: the ranks' output streams that are terminals.
        """
        self._wanted, self._command, self._folder, self._notes = wanted, command, folder, folder / "imports"
        named = [each for name in wanted.imports for each in accumulate(name.split("."), "{}.{}".format)]  # and parents
        self._modules = [each for each in (*MODULES, *modules, *named) if not is_within(each, wanted.exclude)]
        self._environments, self._report, self._on_terminal = environments, report, on_terminal
        self._process: StandbyProcess | None = None
        self._deaths = 0
        self._dropped = "" if is_own_python(command) else "a standby needs a script that the launcher's Python runs"
        self._trained, self._checked_at, self._has_room = 0.0, time.monotonic(), True
        self._load, self._has_restarted = RankLoad(), False
        self._cold: str | None = None
        """The decision for the ranks that start before the next `check`."""
        self._text = b""
        """Of the notes."""
        self._imports: list[Import] = []
        self._asked: list[Import] = []
        """Those that the standby was told to make."""
        self._looked_at = self._grew_at = -math.inf
        self._asked_at: float | None = None
        """While the standby imports."""
        self._answer: dict[str, Any] | None = None
        self._announced = False

    def check(self, pids: Sequence[int], *, trains: bool) -> None:
        """Do what is due. Does not block. pids: of the ranks. trains: all are in their tracked loops, or in a crew."""
        now, self._cold = time.monotonic(), None
        self._trained, self._checked_at = self._trained + (now - self._checked_at) * trains, now
        if self._dropped:
            return
        if self._process is None and self._wanted.automatic:
            if not trains:  # the ranks need the cores
                return
            self._load.sample(pids, now, decisions.LOAD_WINDOW)
            if decisions.why_not_started(self._facts._replace(has_room=True)):  # `_ask` measures that
                return
        try:
            if self._process is not None and (answer := self._process.answer()) is not None:
                self._take(answer)
            if now - self._looked_at >= _LOOK_EVERY * (10 if self._announced or not self._has_room else 1):
                self._looked_at = now
                self._read_notes(now)
                self._follow_ranks(now)
        except OSError as error:
            self._lose(error)

    def _take(self, answer: dict[str, Any]) -> None:
        self._asked_at, self._answer = None, answer
        if name := answer.get("unfit"):
            remedy = "Leave out its --standby-import" if name in self._wanted.imports else "Try --standby-exclude"
            self._drop(f"the import of {name} {answer['why']}. {remedy}")

    @property
    def _facts(self) -> Facts:
        is_ready = self._answer is not None and self._asked_at is None
        phase = Phase.ABSENT if self._process is None else Phase.READY if is_ready else Phase.IMPORTING
        facts = Facts(phase, self._wanted.automatic, self._dropped, self._trained, self._has_room)
        age = 0.0 if self._process is None else time.monotonic() - self._process.started
        return facts._replace(idle_cores=self._load.idle_cores, has_restarted=self._has_restarted, age=age)

    def _read_notes(self, now: float) -> None:
        """Take in what the ranks have imported since, and end a standby that has imported it otherwise."""
        try:
            if self._dropped or (text := self._notes.read_bytes()) == self._text:
                return
            self._text, self._imports, self._grew_at = text, merged(parsed(text)), now
        except FileNotFoundError:  # there are none yet, or something has cleaned up the temporary folder
            return
        except OSError, ValueError:
            self._drop("the ranks' notes on their imports are damaged")
            return
        if why := decisions.why_unfit(self._imports):
            self._drop(why)
        elif self._imports[: len(self._asked)] != self._asked:
            self.close()

    def _follow_ranks(self, now: float) -> None:
        if self._dropped or self._asked_at is not None:
            return
        if self._imports != self._asked:
            self._ask(now)
        elif self._process and self._answer and not self._announced and now - self._grew_at >= _SETTLED:
            self._announced = True
            unused = sorted({*self._wanted.imports} - {each.name for each in self._asked})
            without = "".join(f"; without {name} (no rank has imported it yet)" for name in unused)
            self._report(
                Kind.STANDBY_READY, pid=self._process.pid, detail=f"{self._answer['modules']} modules{without}"
            )

    def _ask(self, now: float) -> None:
        if self._process is None:
            self._has_room = not self._wanted.automatic or room() >= decisions.LEAST_ROOM
            if not self._has_room:
                return
            self._process = self._start()
        self._process.preload(self._imports[len(self._asked) :])
        self._asked, self._asked_at = self._imports, now

    def _start(self) -> StandbyProcess:
        environments = self._environments()
        common = dict(set.intersection(*(set(each.items()) for each in environments)))
        varying = sorted({name for each in environments for name in each} - common.keys())
        role = {"exclude": list(self._wanted.exclude), "varying": varying, "notes_file": str(self._notes)}
        return StandbyProcess(self._command, common, self._folder, self._on_terminal, **role)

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
            return self._process.fork(environment, descriptors)
        except OSError as error:
            self._lose(error)
            self._cold = decisions.why_cold(self._facts)
            return self._cold

    def _decide(self, environment: Mapping[str, str]) -> str:
        self._read_notes(time.monotonic())
        facts = self._facts._replace(stale=self._why_stale(environment))
        self._has_restarted = self._trained > 0
        if facts.stale:
            self.close()
        return decisions.why_cold(facts)

    def _why_stale(self, environment: Mapping[str, str]) -> str:
        if self._process is not None and not self._process.hashes_as(environment):
            return "the job has another hash seed than the standby"
        if self._answer is None:
            return ""
        if not (look := Attempt(partial(first_changed, self._answer["stamps"].items()))).ended(_CHECK_WITHIN):
            return f"the standby's files could not be checked within {_CHECK_WITHIN:g} s"
        return look.result() and f"{look.result()} has changed"

    def observed(self, environment: Mapping[str, str]) -> Mapping[str, str]:
        """The variables for a rank that starts cold: with them it notes its imports."""
        role = {"notes": str(self._notes), "modules": self._modules, "automatic": self._wanted.automatic}
        if not self._dropped:
            with contextlib.suppress(OSError):  # a full disk must not keep a rank from starting
                return hooked(environment, self._folder, role)
        return environment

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
        process, self._process = self._process, None
        self._asked, self._asked_at, self._answer, self._announced = [], None, None, False
        return None if process is None else process.close()
