"""Measures one system in one setting. One job gives the row without kills, and then the row with them.

The plain script trains while the system is held or has ended: in turns with it for the first row, and before and after
the kills for the second.

- No kill: five turns of at least 4 s, each against the plain script's steps before and after it. torchrun and DLRover
  write one checkpoint, since their best interval would be never. The interval of savepoints also runs in the plain
  script's turns.
- A kill each minute: from the return after a first kill to the return after the last. The later kills are spread evenly
  between two saves. The row needs two kills or more (`--kills`), and none is published.
- The stress: 21 kills at seeded times, or 10 with 1 GiB. *Seconds lost per failure* is the time between two kills, less
  what the same system needs undisturbed for the samples gained. A system that is not back in time is killed right after
  its first step. One that is late after most kills gets only the time of its restart, which depends heavily on the
  processor.

The intervals (Student's t, and Fieller's for ratios) cover the plain script's drift. A result is *disturbed* if that
drift exceeds 3 % and its error, or if other processes took 5 % of the machine. A system has no figure unless its
replicas end equal, its repeated steps have their first losses again, and its loss has fallen.
"""

import dataclasses
import itertools
import statistics
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from bench.goodput.analysis import between, checkpoint_cost, timeline
from bench.goodput.job import Report
from bench.goodput.launcher import Launcher, launched
from bench.goodput.machine import ForeignLoad
from bench.goodput.schedule import Schedule, aim, best_interval
from bench.goodput.settings import Setting
from bench.goodput.systems import System

TRIALS = 3
"""Checkpoints from which their cost is taken. The first only allocates."""
FEWEST = 4
"""Steps of a phase, however slow they are."""
TURNS = 5
"""Of the system, in the row without kills. A shared machine's speed drifts by more than any system costs."""


def measure(
    system: System, setting: Setting, plain: Launcher, pythons: Mapping[str, Path], log: Path
) -> dict[str, Any]:
    """The raw record. Raises RunError if the system does not get through."""
    load = ForeignLoad()
    with launched(system, setting.work, pythons, log) as running:
        tuned = _tune(running, setting.schedule) if system.saves == "checkpoints" else {}
        turns = _take_turns(running, plain, setting.calm / TURNS) if setting.calm else []
        blocks = [_steps(plain, setting.block)]
        running.job.save_at(running.position() + 1, tuned.get("every"))
        record = _follow(running, setting.schedule)
        record["exits"] = running.times_of("rank_exited")
        running.finish()
        reports, saves = running.reports(), [] if system.saves == "nothing" else running.saves()
    blocks.append(_steps(plain, setting.block))
    return record | {
        "turns": turns,
        "checkpoints": tuned,
        "saves": saves,
        "reference": blocks,
        "foreign_load": load.share(),
        "title": setting.title,
        "work": dataclasses.asdict(setting.work),
        "schedule": dataclasses.asdict(setting.schedule),
        "reports": reports,
    }


def _take_turns(running: Launcher, plain: Launcher, seconds: float) -> list[dict[str, Any]]:
    """For each turn of the system, its "span" and the steps of the "plain" script before it."""
    saves = len(running.saves()) + (running.system.saves == "checkpoints")
    running.job.save_at(running.position() + 1)  # the best interval would be never: the plain script
    return [
        {
            "plain": _steps(plain, seconds / 2, FEWEST - 1),
            # A checkpoint that is still written would slow the plain script instead.
            "span": running.train(seconds, FEWEST - 1, until=lambda: len(running.saves()) >= saves),
        }
        for _ in range(TURNS)
    ]


def _steps(running: Launcher, seconds: float, fewest: int = FEWEST) -> list[float]:
    """The seconds of each step that a held job makes in this time."""
    began, ended = running.train(seconds, fewest)
    commits = between(timeline(running.reports(), 1), began, ended)
    return [after.time - before.time for before, after in itertools.pairwise(commits)]


def _tune(running: Launcher, schedule: Schedule) -> dict[str, Any]:
    """The "seconds" of training that a checkpoint costs, those of its "write", and "every" how many steps is best."""
    restart = running.reports("committed")[0]["time"] - running.reports("imported")[0]["process_began"]
    step = statistics.median(_steps(running, 0))
    trials = [_try_a_checkpoint(running, step) for _ in range(TRIALS)][1:]
    cost, write = (statistics.fmean(each) for each in zip(*trials, strict=True))
    training = max(schedule.gap - restart, schedule.gap / 4)  # nothing is saved or undone during a restart
    every = best_interval(save=cost, step=step, between_failures=training, write=write)
    return {"seconds": cost, "write": write, "every": every}


def _try_a_checkpoint(running: Launcher, step: float) -> tuple[float, float]:
    earlier, position = len(running.saves()), running.position() + 1
    running.job.save_at(position)
    running.job.hold_at(None)
    running.wait_for("a checkpoint was written", lambda: len(running.saves()) > earlier)
    running.hold()
    return checkpoint_cost(running.reports(), position, step)


def _follow(running: Launcher, schedule: Schedule) -> dict[str, Any]:
    """Let a held job train through the kills."""
    first, earlier = running.position(), len(running.saves())
    running.job.hold_at(None)
    running.wait_for("a step", lambda: running.position() > first)
    began, kills = time.monotonic(), list[Report]()
    time.sleep(schedule.calm)
    running.wait_for("some undisturbed steps", lambda: running.position() >= first + (1 if schedule.steady else FEWEST))
    if running.system.saves == "checkpoints":
        running.wait_for("a checkpoint was written", lambda: len(running.saves()) > earlier)
    for number, (rank, gap) in enumerate(schedule.kills):
        kills.append(running.kill(rank))
        due = kills[-1]["time"] + gap
        running.wait_for(f"rank {rank} was back", running.is_whole)
        # A system that needs longer than the gap gets that time, so each failure is measured alone.
        kills[-1]["overdue"] = bool(gap) and time.monotonic() > due
        if schedule.steady and gap:
            _sleep_until(due - gap / 4)
            due = aim([each for each in running.saves() if each > kills[-1]["time"]], due, schedule.phase(number))
        _sleep_until(due)
    return {"began": began, "ended": time.monotonic(), "kills": kills}


def _sleep_until(moment: float) -> None:
    time.sleep(max(moment - time.monotonic(), 0))
