"""The disk of a job: real checkpoints that take simulated time or fail, and the check that no progress is lost."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from errno import ENOSPC
from pathlib import Path
from typing import Any

from coxless.training.driver import memory, storage
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.sharded.checkpoints import ShardCheckpoints
from coxless.training.state.structure import Words
from coxless_traces.simulation.machine.scheduler import Process, Scheduler
from coxless_traces.simulation.machine.standins import OfEachProcess
from coxless_traces.simulation.observer import Observer

EVERY = 4
"""So many updates may be lost when all ranks die."""
SLOWEST = 20.0
"""The time (s) that a slow disk may take. The training waits longer than that."""


class Disk:
    """All ranks share it."""

    def __init__(self, scheduler: Scheduler, observer: Observer, folder: Path, step: float) -> None:
        """folder: for the checkpoints. step: the time (s) of a step, and about that of a checkpoint."""
        self._scheduler, self._observer, self._step = scheduler, observer, step
        self.folder, self.every = folder, EVERY
        self.on_write: Callable[[], object] = lambda: None
        """Called on the thread that is about to write a checkpoint."""
        self.on_written: Callable[[Path], object] = lambda file: None
        self.slow = self.full = self.hang = False
        self.in_loop = False
        """Whether the job is in a training loop, where a SIGTERM leads to a checkpoint."""
        self.newest = 0
        """The position of the furthest checkpoint."""
        self.result: list[float] | None = None
        """The weights that the script has saved at its end."""
        self._failed = 0
        """The furthest position whose checkpoint has failed."""
        self._stamps: dict[int, list[object]] = {}
        """By position, the update that the file of each shard is from."""
        self._iteration = self._position = 0
        """The latest iteration with a known position, and that position."""
        self._floor: int | None = None
        """After the death of all ranks: the lowest position from which they may go on."""
        self._begun: dict[Process | None, int] = {}
        """The position of the last step of each process."""
        self._ending: Collection[Process | None] = ()
        """The processes that were asked to end. They may still begin a step."""

    def standins(self) -> list[tuple[object, object]]:
        """What the library has to find in place of its own."""
        return [
            (Checkpoints, type("Checkpoints", (_Checkpoints,), {"disk": self})),
            (ShardCheckpoints, type("ShardCheckpoints", (ShardCheckpoints, _Checkpoints), {"disk": self})),
            (storage._named, OfEachProcess(self._scheduler, Counter)),  # or no process would find another's rescue
            (memory._trainers, OfEachProcess(self._scheduler, Counter)),
        ]

    @property
    def has_failed_last(self) -> bool:
        """Whether the furthest write has failed or hung. A launcher is then right to fail a job that has finished."""
        return self._failed >= self.newest

    def takes_time(self) -> None:
        """Wait as long as a write takes."""
        self._scheduler.sleep(self._scheduler.random.uniform(0.0, SLOWEST if self.slow else 2 * self._step))

    def written(self, position: int, *, whole: bool) -> None:
        """Note that a checkpoint is complete, or has failed."""
        if whole:
            self.newest = max(self.newest, position)
        else:
            self._failed = max(self._failed, position)

    def shard_written(self, position: int, shard: Mapping[str, Any]) -> None:
        """Note that one file of a sharded checkpoint is complete. `shard` is its entry of that name."""
        stamps = self._stamps.setdefault(position, [None] * shard["size"])
        stamps[shard["index"]] = shard["stamp"]
        if len(set(stamps)) == 1:
            self.written(position, whole=True)

    def waits_while_it_hangs(self, position: int) -> None:
        """The training goes on without such a checkpoint, so it counts as failed until it is complete."""
        while self.hang:
            self.written(position, whole=False)
            self._scheduler.sleep(0.5)

    def all_died(self, ending: Collection[Process | None] = ()) -> None:
        """Note that nobody holds the state any more, but for processes that are about to end."""
        promised = self._position - self.every if self._failed <= self.newest else 0
        self._floor, self._ending = max(self.newest, promised), ending

    def check_saved(self, ranks: Collection[Process | None]) -> None:
        """After an undisturbed SIGTERM of these, the last step that all have begun has a checkpoint."""
        position = min(self._begun.get(each, 0) for each in ranks)
        if self.in_loop and self.newest < position and not self._observer.void:
            told = f"SIGTERM at position {position} has left no checkpoint beyond {self.newest}"
            self._observer.say(self._scheduler.now, told)

    def reached(self, iteration: int, position: int) -> None:
        """Note the position of a rank in an iteration, and check that the job has not fallen back."""
        self._begun[self._scheduler.running()] = position
        if iteration <= self._iteration:
            return
        floor = self._position if self._floor is None else self._floor
        if position < floor and not self._observer.void:
            told = f"the job falls back from position {self._position} to {position}, and may go back to {floor}"
            self._observer.say(self._scheduler.now, told)
        self._iteration, self._position, self.in_loop = iteration, position, True
        if self._scheduler.running() not in self._ending:
            self._floor = None


class _Checkpoints(Checkpoints):
    disk: Disk

    def write(self, state: Mapping[str, Any], trains: Words) -> None:
        disk = self.disk
        disk.on_write()
        disk.takes_time()
        folder, position = Path(str(self.path)), state["position"]
        is_shared = folder.is_relative_to(disk.folder)  # and not a supervisor's rescue folder
        if is_shared:
            disk.waits_while_it_hangs(position)
        if not (full := disk.full):
            super().write(state, trains)
            disk.on_written(folder / f"position-{position:09d}.pt")
        if is_shared and "shard" in state and not full:
            disk.shard_written(position, state["shard"])
        elif is_shared:
            disk.written(position, whole=not full)
        if full:
            raise OSError(ENOSPC, "No space left on device")
