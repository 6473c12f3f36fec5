"""Holds a launcher's state and its memory, and performs the effects that do not block."""

import logging
import os
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from coxless.errors import CorruptStateError
from coxless.metrics.catalogue import HANGS
from coxless.metrics.counts import COUNTS
from coxless.protocol.text import printable
from coxless.savepoints import messages
from coxless.savepoints.images import Held, Image
from coxless.savepoints.launcher.drivers.cluster.news import News
from coxless.savepoints.launcher.drivers.fingerprints import Fingerprints
from coxless.savepoints.launcher.drivers.health.board import Board
from coxless.savepoints.launcher.drivers.history import History, Taken
from coxless.savepoints.launcher.drivers.job import Job
from coxless.savepoints.launcher.drivers.journal import Journal
from coxless.savepoints.launcher.drivers.memory import Memory
from coxless.savepoints.launcher.drivers.phases import Phases
from coxless.savepoints.launcher.drivers.server import Start
from coxless.savepoints.launcher.drivers.wakeup import Wakeup
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle import rounds
from coxless.savepoints.launcher.lifecycle.state import Launcher
from coxless.savepoints.launcher.lifecycle.transition import is_idle, transition
from coxless.savepoints.machine import Saved
from coxless.savepoints.progress import Meter
from coxless.savepoints.records import Part

logger = logging.getLogger(__name__)

WriteEffect = do.Adopted | do.BeginWrite | do.TellWrite | do.TellRescue | do.DiscardBackup
_FOR_THE_CALLER = do.ProcessEffect | do.CrewTask | do.ControlTask
_IDLE_POLL = 1.0
"""Seconds. The supervisor's own polls find a task that the time makes due, and end that wait."""


class Driver:
    """Any thread may `dispatch`. The attributes need the `lock`, except for the immutable `state`."""

    def __init__(self, job: Job, clock: Callable[[], float] | None = None) -> None:
        folder = job.settings.checkpoint()
        local = [folder] if isinstance(folder, Path) else []
        self.job, self.clock, self.journal = job, clock or time.monotonic, Journal(job)
        self.lock, self.wakeup = threading.Condition(), Wakeup()
        self.state = Launcher.new(job.ranks, messages.new_name(), self.clock())
        self.start = Start.new(0, job.ranks, job.world_size)
        self.memory = Memory([Path(tempfile.gettempdir()), Path("/var/tmp"), *local, Path()])
        self.history, self.fingerprints = History(job.report), Fingerprints()
        self.news, self.meter = News(job, self.history), Meter(self.clock)
        self.phases = Phases(job.record, self.clock)
        self.board = Board(job.ranks, self.phases.named)
        self.grants: dict[int, do.Granted] = {}
        """By rank, until its thread takes it."""
        self.on_write: Callable[[WriteEffect], None] = lambda effect: None
        self.loaded: Held | None = None
        """What was read from a checkpoint, until the plan is decided."""
        self._held: dict[int, Held] = {}
        """The bytes of `state.copies`, by the number of their savepoint."""
        self._writing: dict[int, tuple[int, int]] = {}
        """By rank: the index of the slot that the rank was last granted, and the number of that savepoint."""
        self._written: dict[tuple[int, int], Image] = {}
        """The opened slots by rank and slot index, kept until all ranks have written the savepoint."""
        self._is_idle = False
        self._publish_due()

    def dispatch(self, event: on.Event) -> list[Any]:
        """Make a transition. Returns the effects on processes and the tasks, which are the caller's to perform."""
        with self.lock:
            before, start = self.sample(), self.start
            self.journal.event(event)
            self.state, effects = transition(before, event)
            after = self.state
            self.phases.follow(after)
            if after.group.fault is not None and after.group.fault.hung and before.group.fault is None:
                COUNTS.add(HANGS, None, [1])
            pinning = {each.number for each in after.checkpoints.writes if each.pinned is not None}
            for write in before.checkpoints.writes:
                if write.pinned is not None and write.number not in pinning:
                    self.journal("release", write=write.number)
            if any(isinstance(each, do.SendReport) for each in effects):
                self.journal("report")
            answers = [self._perform(each) for each in effects if not isinstance(each, _FOR_THE_CALLER)]
            if after.copies is not before.copies:
                self._free_dropped()
            if after.rounds is not before.rounds or self.start is not start:
                self._publish_due()
            was_idle, self._is_idle = self._is_idle, is_idle(after)
            if effects or (was_idle and not self._is_idle) or _awaited(after) != _awaited(before):
                self.lock.notify_all()
            if after.fatal != before.fatal or after.training.halt != before.training.halt:
                self.wakeup.set()
            for answer in answers:
                if answer is not None:
                    self.dispatch(answer)
            return [each for each in effects if isinstance(each, _FOR_THE_CALLER)]

    def await_task(self, seconds: float) -> None:
        """Wait so long for a change of the state, or longer while the launcher is idle. The caller has the lock."""
        self.lock.wait(_IDLE_POLL if self._is_idle else seconds)

    def sample(self) -> Launcher:
        """Give the state the time and the numbers on the page. The caller has the lock."""
        start = self.start
        ranks = tuple(
            on.RankStatus._make((*messages.STATUS(row), rank in start.attached, rank in start.running))
            for rank, row in enumerate(start.rows)
        )
        self.state, _ = transition(self.state, on.Sampled(self.clock(), ranks))
        return self.state

    def _publish_due(self) -> None:
        for row, tick in zip(self.start.rows, rounds.due_ticks(self.state), strict=True):
            row[messages.DUE] = tick

    def _perform(self, effect: do.Effect) -> on.Event | None:
        match effect:
            case do.Granted(rank):
                self.grants[rank] = effect
                if effect.slot is not None:
                    self._writing[rank], tick = (effect.slot, effect.number), self.state.ranks[rank].tick
                    self._written.pop((rank, effect.slot), None)
                    self.journal("grant", rank=rank, slot=effect.slot, number=effect.number, tick=tick)
            case do.OpenSlots(saved, part, slot):
                self.journal("whole", saved=saved)
                self.keep(saved, part, [self._written.pop((rank, slot)) for rank in range(part.stop - part.first)])
            case do.DetachSlots():
                self.journal("detach")
                self._written.clear()
                self.memory.close()
            case do.Recount(old, new):
                for row in self.start.rows:  # a rank may never ask again, and must not seem to have unsaved steps
                    if row[messages.STEP] == old:
                        row[messages.STEP] = new
            case do.BeginStart(plan, part):
                self.journal("start", part=part, saved=self.state.latest)
                self.board.clear()
                self.start.ranks, self.start.world_size = range(*part), plan.past.size
                self.start.restarted = plan.pause is not None or (self.job.alone and self.start.number > 0)
            case do.RetireStart():
                self._retire(effect)
            case do.Committed(saved, at, size, pause):
                self.journal("commit", saved=saved)
                self.history.committed(Taken(saved.step, at, size), pause)
            case do.NotCommitted(step, reason):
                self.journal("drop")
                self.history.failed(step, reason)
            case do.Adopted():
                self._adopt(effect)
            case do.TellPlan(plan, first):
                self.news.tell(plan, self.state.starts.step, self.state.starts.idle_since, first=first)
            case do.MeasureRoom(number, size):
                return on.RoomMeasured(number, size <= self.memory.free())
            case do.Warn(text):
                logger.warning("%s", printable(text))
            case _:
                assert isinstance(effect, WriteEffect)
                self.on_write(effect)
        return None

    def _retire(self, effect: do.RetireStart) -> None:
        ended = self.start
        self.journal("ended")
        for rank, slot in effect.writers:
            self.memory.put(rank, slot, None)
        self.start = Start.new(ended.number + 1, ended.ranks, ended.world_size)
        self.grants.clear()
        self.board.clear()
        self.meter.reads.clear()
        os.close(ended.page)

    def _adopt(self, effect: do.Adopted) -> None:
        saved, loaded, self.loaded = effect.saved, self.loaded, None
        if effect.loaded and loaded is not None:
            self._held[loaded.saved.number] = loaded
        size = sum(slot.total for slots in self.held(saved).parts.values() for slot in slots) if saved else 0
        self.history.adopted(saved and Taken(saved.step, self.clock(), size))
        if effect.loaded:
            self.on_write(effect)

    # --- The copies

    def open_written(self, rank: int) -> str:
        """Open the slot that a rank has just written. Returns the reason for a failure, or "" on success.

        The slot is opened this early so that an unreadable one can still fail the savepoint.
        """
        index, number = self._writing[rank]
        if (slot := self.memory.get(rank, index)) is None:
            return "its slot is gone"
        try:
            self._written[rank, index] = Image.of_file(os.dup(slot.descriptor), number, self.memory.bases.get)
        except (OSError, CorruptStateError) as error:
            return f"its slot cannot be read: {error}"
        return ""

    def held(self, saved: Saved) -> Held:
        """The slots of a savepoint that are here."""
        return self.find(saved.number) or Held(saved, {})

    def find(self, number: int) -> Held | None:
        """The same by its number; None if there are none."""
        return self._held.get(number)

    def keep(self, saved: Saved, part: Part, images: list[Image]) -> None:
        """Add a part. It stays for as long as `state.copies` has it."""
        self._held[saved.number] = Held(saved, self.held(saved).parts | {range(*part): images})

    def _free_dropped(self) -> None:
        self._held = {
            saved.number: Held(saved, {range(*each): self.held(saved).parts[range(*each)] for each in parts})
            for saved, parts, _ in self.state.copies
        }
        self.journal("holds", copies=[[each.saved.number, each.parts] for each in self.state.copies])

    def allocate(self, size: int) -> int:
        """The descriptor of a new file for a slot that is fetched or loaded. Raises OSError."""
        with self.lock:
            return self.memory.detached(size)

    def status(self) -> dict[str, Any]:
        """What `coxless status` shows. It updates the metrics, too."""
        with self.lock:
            state, complete = self.sample(), self.state.checkpoints.complete
            interval = None if state.config.every else round(rounds.chosen_interval(state), 3)
            return self.history.sample([each.step for each in state.ranks], interval, self.job.ranks.start) | {
                "every": state.config.every,
                "pause": round(rounds.usual_pause(state.costs), 6),
                "in_files": self.memory.in_files,
                "checkpoint": complete and complete.step,
            }

    def close(self) -> None:
        """Free all memory."""
        with self.lock:
            self.state, self._held, self.loaded = self.state._replace(copies=()), {}, None
            self._written.clear()
            self.memory.close()
            os.close(self.start.page)
            self.phases.close()


def _awaited(state: Launcher) -> tuple[object, ...]:
    """What other threads wait for. The steps of the ranks wake nobody."""
    group = state.group.phase, state.group.loads, state.group.loads_passed
    return state.rounds, state.ring, state.control, state.checkpoints, state.stop, state.fatal, group
