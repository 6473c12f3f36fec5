"""In the process of a rank: notes the points that it passes, or lets a fault strike at one of them."""

import os
import signal
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import torch

from coxless.runtime import fault_injection
from coxless.runtime.crew import Crew
from coxless.savepoints.rank.client.client import Client
from coxless_traces.testkit.differential.points import Point, parse

KINDS = ("kill", "error", "sigterm", "kill_all")


class InjectedError(RuntimeError):
    """What the fault "error" raises."""


class Trial(NamedTuple):
    """One fault."""

    point: Point
    kind: str

    def __str__(self) -> str:
        return f"{self.kind} at {self.point}"

    @property
    def is_possible(self) -> bool:
        """An exception needs a line."""
        return self.kind != "error" or self.point.line is not None


def passed(folder: Path, rank: int) -> list[Point]:
    """The points that a rank of an undisturbed job has passed, in their order."""
    return [parse(name) for name in dict.fromkeys((folder / f"passed{rank}").read_text().splitlines())]


def has_struck(folder: Path) -> bool:
    """Whether the fault of the job with this folder has struck."""
    return (folder / "struck").exists()


def prepare(file: str, trial: Trial | None, folder: Path) -> None:
    """Make this process ready for its job.

    Args:
        file: The one whose lines are points.
        trial: The fault; None: the points are noted.
        folder: That of the job.
    """
    _seed_anew()
    rank = int(os.environ["RANK"])
    if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
        return
    if trial is None:
        notes = os.open(folder / f"passed{rank}", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

        def note(site: str, number: int) -> None:
            os.write(notes, f"{Point(rank, site, number)}\n".encode())  # no buffer: a process may end by os._exit

        _watch_library(note)
        _watch_lines(file, note)
    elif trial.point.rank == rank and trial.point.line is None:
        fault_injection.planned.append((trial.point.in_rank, partial(_strike, trial, folder)))
    elif trial.point.rank == rank:
        _watch_lines(file, lambda *at: _strike(trial, folder) if Point(rank, *at) == trial.point else None)


def _seed_anew() -> None:
    """Forks have the seeds of their server. A script that forgets to seed would look deterministic."""
    torch.default_generator.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()


def _strike(trial: Trial, folder: Path) -> None:
    if has_struck(folder):  # a process may have several crews or trainers, each with this point
        return
    (folder / "struck").touch()
    if trial.kind == "error":
        raise InjectedError(f"the test raises this at {trial.point}")
    # For "kill_all" it stands still until the test has killed them all.
    os.kill(os.getpid(), {"kill": signal.SIGKILL, "sigterm": signal.SIGTERM, "kill_all": signal.SIGSTOP}[trial.kind])


def _watch_lines(file: str, at: Callable[[str, int], None]) -> None:
    """Call `at` before each line of the file that the main thread executes, from the join on."""
    name, process, joining = Path(file).name, os.getpid(), (Crew.__init__.__code__, Client.__init__.__code__)
    executions: Counter[int] = Counter()
    joined = False

    def called(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal joined
        joined = joined or frame.f_code in joining
        return stepped if frame.f_code.co_filename == file else None

    def stepped(frame: FrameType, event: str, argument: object) -> Any:
        if event == "line" and joined and os.getpid() == process:  # not in the workers of a DataLoader
            executions[frame.f_lineno] += 1
            at(f"{name}:{frame.f_lineno}", executions[frame.f_lineno])
        return stepped

    sys.settrace(called)


def _watch_library(at: Callable[[str, int], None]) -> None:
    """Call `at` at each step of the protocol and each event, with its iteration."""

    def step(state: Any, operation: Any, reply: object) -> None:
        if operation.step in fault_injection.STEPS:
            at(operation.step, max(0, state.record.iteration))

    def event(name: str, iteration: Any, details: Any) -> None:
        if name in fault_injection.EVENTS:
            at(name, iteration.number)

    _add_observer("observers_of_crew", step)
    fault_injection.watching.append(event)


def _add_observer(function: str, observer: Callable[..., None]) -> None:
    """`planned` takes only points that are known before. So extend the function, in each module that imported it."""
    original = vars(fault_injection)[function]

    def extended(*given: object, **named: object) -> list[Callable[..., None]]:
        return [*original(*given, **named), observer]

    for name, module in list(sys.modules.items()):
        if name.startswith("coxless.") and vars(module).get(function) is original:
            setattr(module, function, extended)
