"""The launcher's view of one rank: its row of the page, the snapshots of its sampler, and its process."""

import json
import os
from contextlib import suppress
from pathlib import Path

from coxless._internal.codec import typed
from coxless._internal.stacks import SAMPLE_SIGNAL
from coxless.savepoints import messages
from coxless.savepoints.images import File
from coxless.savepoints.launcher.drivers.health.stalls import settling_time
from coxless.savepoints.messages import IN_LOOP, INSPECTED, RUNS_AHEAD, SAMPLES, STEP, TICK, WAITED
from coxless.savepoints.vitals import UNMEASURED, Activity, Snapshot, Vitals


class Sensor:
    """For one start. The caller holds a lock."""

    def __init__(self, rank: int, row: memoryview, now: float) -> None:
        self._row, self._pid = row, 0
        self._snapshots, self._dumps = (File(messages.memory_file("coxless-stack")) for _ in range(2))
        self._position, self._samples, self._snapshot = (0, 0), 0, Snapshot()
        self._moved_at = self._sampled_at = self._changed_at = now
        self.vitals = Vitals(rank, row[STEP], now)
        self.has_ended = False

    def attach(self, pid: int, now: float) -> list[int]:
        """A process begins to sample. Returns new descriptors for its `Sampler`."""
        self._pid, self._sampled_at = pid, now
        return [os.dup(each.descriptor) for each in (self._snapshots, self._dumps)]

    def update(self, now: float) -> None:
        """Read the rank's `vitals`."""
        row = self._row
        if (position := (row[TICK], row[IN_LOOP])) != self._position:
            self._position, self._moved_at = position, now
        if row[SAMPLES] != self._samples:
            self._samples, self._sampled_at = row[SAMPLES], now
        self.has_ended = self._samples < 0
        inspected = now - self._moved_at >= settling_time() and not self.has_ended
        if inspected and not row[INSPECTED]:
            os.ftruncate(self._snapshots.descriptor, 0)
        row[INSPECTED] = inspected
        snapshot = self._inspect(now) if inspected else Snapshot()
        if snapshot != self._snapshot or not inspected:
            self._snapshot, self._changed_at = snapshot, now
        waited = UNMEASURED if row[RUNS_AHEAD] else row[WAITED] / 1e6
        times = now, waited, now - self._moved_at, now - self._changed_at
        self.vitals = Vitals(self.vitals.rank, row[STEP], *times, *snapshot[:2], bool(row[IN_LOOP]))

    def _inspect(self, now: float) -> Snapshot:
        if not self._samples:
            return Snapshot(Activity.SET_UP)
        if now - self._sampled_at >= settling_time():
            state = self._process().get("State", "X")[0]
            self.has_ended = state in "XZ"
            return Snapshot(Activity.STOPPED if state in "Tt" else Activity.UNRESPONSIVE)
        try:
            snapshot: Snapshot = typed(Snapshot, json.loads(_text(self._snapshots).partition("\n")[0]))
        except ValueError:  # it is being written
            return self._snapshot
        return snapshot

    def _process(self) -> dict[str, str]:
        try:
            lines = Path(f"/proc/{self._pid}/status").read_text(errors="replace").splitlines()
        except OSError:
            return {}
        return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}

    def request_dump(self) -> bool:
        """If no Python code runs in the rank, have a signal handler write its stack. Returns whether it was asked."""
        if self._snapshot.activity is not Activity.UNRESPONSIVE or self._row[SAMPLES] != self._samples:
            return False
        os.ftruncate(self._dumps.descriptor, 0)
        os.lseek(self._dumps.descriptor, 0, os.SEEK_SET)
        if is_handled := bool(int(self._process().get("SigCgt", "0"), 16) >> (SAMPLE_SIGNAL - 1) & 1):
            with suppress(OSError):
                os.kill(self._pid, SAMPLE_SIGNAL)
        return is_handled

    def stack(self) -> tuple[str, ...]:
        """That of a stalled rank, the most recent call first."""
        if self._snapshot.activity is Activity.UNRESPONSIVE:
            return tuple(line.strip() for line in _text(self._dumps).splitlines()[1:])
        return self._snapshot.stack


def _text(file: File) -> str:
    return os.pread(file.descriptor, os.fstat(file.descriptor).st_size, 0).decode(errors="replace")
