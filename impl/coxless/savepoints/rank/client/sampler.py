"""A thread in each rank that samples the training thread. That one runs no code for it, and no device is asked.

Patches:
    - A thread that `threading` does not list, and a handler of `SIGRTMIN+8`: they sample the training thread, to find a
      rank that hangs or is slow.
"""

import _thread
import atexit
import faulthandler
import json
import linecache
import os
import re
import threading
import time
from collections import deque
from collections.abc import Sequence

from coxless._internal.stacks import SAMPLE_SIGNAL
from coxless.runtime.config import Settings
from coxless.savepoints import messages
from coxless.savepoints._internal.introspection.sampling import Frame, sample_stack
from coxless.savepoints._internal.observers import observing
from coxless.savepoints._internal.pytorch.collectives import (
    BACKWARD,
    DISPATCHERS,
    NcclStatus,
    sequence_numbers,
    uses_gpu,
)
from coxless.savepoints.messages import INSPECTED, RUNS_AHEAD, SAMPLES, WAITED
from coxless.savepoints.vitals import Activity, Snapshot

SAMPLING = "sample the training thread for hangs and stragglers"
INTERVAL = 0.1
"""The mean time between two samples, in seconds."""
_GOLDEN = 0.6180339887498949
"""Varies the intervals, so that the samples do not keep time with the steps."""
_BUDGET = 0.005
"""The part of a core that the samples may take."""
_PER_SNAPSHOT = 5
_TOP, _WHOLE = 8, 200
"""The frames that tell the activity, and those of a snapshot."""
_COLLECTIVES = ("torch.distributed.", "torch.nn.parallel.distributed")
_NEUTRAL = ("threading", "queue", "socket", *DISPATCHERS)
_WAIT = re.compile(r"\.wait\(|\.wait_tensor\b")
"""`Work.wait` and `Future.wait` have no Python frame."""


def activity_of(stack: Sequence[Frame], *, on_nccl: bool, reads_source: bool = True) -> Activity:
    """What a sleeping thread with this stack waits for. With a GPU it sleeps through each backward pass."""
    frame = next((each for each in stack if each.module not in _NEUTRAL), None)
    if frame is None:
        return Activity.OWN_CODE
    if frame.module == messages.__name__:
        return Activity.LAUNCHER
    if frame.module.startswith(_COLLECTIVES) or (frame[:2] == BACKWARD and not on_nccl):
        return Activity.COLLECTIVE
    is_native = frame is stack[0] or stack[0].module in DISPATCHERS
    waits = is_native and reads_source and _WAIT.search(linecache.getline(frame.file, frame.line))
    return Activity.COLLECTIVE if waits else Activity.OWN_CODE


class Sampler:
    """Samples the thread that has called `follow` last, until `close` or the end of the script."""

    def __init__(self, row: memoryview, snapshots: int, dumps: int) -> None:
        """It owns the two descriptors. See `calls.Watch`."""
        self._row, self._snapshots, self._dumps = row, snapshots, dumps
        self._nccl, self._pid, self._closed = NcclStatus(), os.getpid(), threading.Event()
        self._reads_source = not Settings().explicit_state()
        self.follow()
        faulthandler.register(SAMPLE_SIGNAL, file=dumps, all_threads=False)
        atexit.register(self.close)
        row[SAMPLES] = 1
        self._has_ended = threading.Event()
        try:  # `threading` must not list it: a script may join all threads that it finds there
            _thread.start_new_thread(self._run, ())
        except RuntimeError:  # no thread is left. Samples that stand still would look like a frozen rank.
            row[SAMPLES] = -1
            atexit.unregister(self.close)
            raise

    def follow(self) -> None:
        """Sample the calling thread from now on."""
        self._ident, self._stat = threading.get_ident(), f"/proc/self/task/{threading.get_native_id()}/stat"

    @observing(SAMPLING)
    def _run(self) -> None:
        row, cost, recent = self._row, 0.0, deque[Activity](maxlen=_PER_SNAPSHOT)
        try:
            while not self._closed.wait(pause := max(INTERVAL, cost / _BUDGET) * (0.5 + row[SAMPLES] * _GOLDEN % 1)):
                began = time.thread_time()
                recent.append(self._activity())
                cost += (min(time.thread_time() - began, _BUDGET) - cost) / 20
                # Not the time that has passed: whatever has kept the GIL from this thread was no wait.
                row[WAITED] += round(1e6 * pause) * (recent[-1] is Activity.COLLECTIVE)
                row[RUNS_AHEAD] = uses_gpu() and not self._nccl.has_start_events
                row[SAMPLES] += 1
                if row[INSPECTED] and row[SAMPLES] % _PER_SNAPSHOT == 0:
                    self._write_snapshot(max(Activity, key=recent.count))
        finally:
            row[SAMPLES] = -1
            self._has_ended.set()

    def _activity(self) -> Activity:
        if pending := self._nccl.is_pending():
            return Activity.COLLECTIVE
        if not self._sleeps():
            return Activity.OWN_CODE
        return activity_of(
            sample_stack(self._ident, _TOP), on_nccl=pending is not None, reads_source=self._reads_source
        )

    def _sleeps(self) -> bool:
        """The read frees the GIL, so a thread that has only waited for that counts as running."""
        try:
            descriptor = os.open(self._stat, os.O_RDONLY)
            try:
                return os.read(descriptor, 256).rpartition(b") ")[2].startswith(b"S")
            finally:
                os.close(descriptor)
        except OSError:  # without /proc, the stack alone decides
            return True

    def _write_snapshot(self, activity: Activity) -> None:
        stack = sample_stack(self._ident, _WHOLE)
        snapshot = Snapshot(activity, tuple(sequence_numbers().items()), tuple(map(str, stack)))
        os.pwrite(self._snapshots, json.dumps(snapshot).encode() + b"\n", 0)

    def close(self) -> None:
        """End the thread. In a fork it does nothing."""
        if os.getpid() != self._pid or self._closed.is_set():
            return
        self._closed.set()
        self._has_ended.wait()
        atexit.unregister(self.close)
        faulthandler.unregister(SAMPLE_SIGNAL)
        os.close(self._snapshots)
        os.close(self._dumps)
