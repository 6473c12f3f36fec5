"""Each launcher follows its ranks, and the first one examines those of all machines for stalls and stragglers."""

import threading
import time
from collections import deque
from contextlib import suppress

from coxless.metrics.catalogue import WAITING
from coxless.metrics.counts import COUNTS
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.drivers.health import stalls, stragglers
from coxless.savepoints.launcher.drivers.health.network import GetStack, GetVitals, Network, Post, Reply, hosts_of
from coxless.savepoints.launcher.drivers.health.sensors import Sensor
from coxless.savepoints.launcher.drivers.server import Start
from coxless.savepoints.launcher.lifecycle.state import GroupPhase, Launcher, Phase
from coxless.savepoints.vitals import UNMEASURED, Activity, Finding, Kind, Vitals

INTERVAL = 1.0
"""Seconds between two readings of the sensors."""
_PER_EXAMINATION = 5
_TO_DUMP = 0.5
"""Seconds that a rank gets to write its stack."""
_STEP_TIMES = 15


class Monitor:
    """Its thread runs from the first rank's `watch` until the launcher has left."""

    def __init__(self, driver: Driver, network: Network) -> None:
        self._driver, self._network = driver, network
        network.handlers |= {GetVitals: self._vitals, GetStack: self._stack}
        self._start: Start | None = None
        self._sensors: list[Sensor] = []
        self._thread: threading.Thread | None = None
        self._step_times: deque[float] = deque(maxlen=_STEP_TIMES)
        self._last_step: Vitals | None = None
        self._watch, self._watched = stragglers.Watch(), ""

    def watch(self, rank: int, pid: int) -> list[int]:
        """Answer `calls.Watch` of a local rank. The caller has the driver's lock."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="coxless-health", daemon=True)
            self._thread.start()
        return self._present()[rank].attach(pid, self._driver.clock())

    def _present(self) -> list[Sensor]:
        start, now = self._driver.start, self._driver.clock()
        if start is not self._start:
            self._start, self._last_step = start, None
            self._sensors = [Sensor(rank, row, now) for rank, row in zip(start.ranks, start.rows, strict=True)]
        return self._sensors

    def _run(self) -> None:
        readings = 0
        while (state := self._driver.state).ring.phase is not Phase.LEFT:
            readings += 1
            if readings % _PER_EXAMINATION == 0 and state.ring.place == 0 and _runs(state):
                with suppress(OSError):  # the crew names a machine that does not answer
                    self._examine(state)
            else:
                self._vitals(GetVitals())
            time.sleep(INTERVAL)
        self._start, self._sensors = None, []

    def _vitals(self, _: GetVitals) -> Reply:
        driver = self._driver
        with driver.lock:
            if not _runs(driver.state):
                return Reply()
            sensors = self._present()
            for label, sensor in zip(driver.job.ranks, sensors, strict=False):
                waited = sensor.vitals.waited
                sensor.update(driver.clock())
                if UNMEASURED not in (waited, sensor.vitals.waited):
                    COUNTS.add(WAITING, label, [sensor.vitals.waited - waited])
            self._time_step(sensors[0].vitals)
            return Reply(vitals=tuple(each.vitals for each in sensors if not each.has_ended))

    def _time_step(self, now: Vitals) -> None:
        """The first step of a start is left out, since it may compile."""
        last = self._last_step
        if now.step > (last.step if last else self._driver.history.resumed_at):
            if last is not None:
                self._step_times.append((now.at - last.at) / (now.step - last.step))
            self._last_step = now

    def _stack(self, question: GetStack) -> Reply:
        with self._driver.lock:
            sensors = [each for each in self._sensors if each.vitals.rank == question.rank]
            is_dumping = any(each.request_dump() for each in sensors)
        time.sleep(_TO_DUMP * is_dumping)
        return Reply(stack=sensors[0].stack() if sensors else ())

    def _examine(self, state: Launcher) -> None:
        ranks, host_of = sorted(self._network.ask(state, GetVitals()).vitals), hosts_of(state)
        if self._watched != state.ring.name:
            self._watch, self._watched = stragglers.Watch(), state.ring.name
        unpaused = self._driver.clock() - state.group.paused_at
        if unpaused < _PER_EXAMINATION * INTERVAL:  # a rank that is stepped through in a debugger is no straggler
            self._watch = stragglers.Watch()
        ranks = [each._replace(still=min(each.still, unpaused)) for each in ranks]
        self._watch = stragglers.observed(self._watch, ranks)
        self._post(state, Kind.STRAGGLER, stragglers.find(self._watch, host_of))
        stall = stalls.find(ranks, stalls.limit(tuple(self._step_times)), host_of)
        self._post(state, Kind.HUNG, stall and stall._replace(stack=self._stack_of(state, stall.ranks[0], ranks)))

    def _stack_of(self, state: Launcher, rank: int, ranks: list[Vitals]) -> tuple[str, ...]:
        known = self._driver.board.get(0, Kind.HUNG)
        needs_signal = any(each.rank == rank and each.activity is Activity.UNRESPONSIVE for each in ranks)
        if needs_signal and known and known.ranks[0] == rank and known.stack:
            return known.stack
        return self._network.ask(state, GetStack(rank), [rank]).stack

    def _post(self, state: Launcher, kind: Kind, finding: Finding | None) -> None:
        if finding != self._driver.board.get(0, kind) and _runs(self._driver.state):
            self._network.ask(state, Post(0, kind, finding))


def _runs(state: Launcher) -> bool:
    has_ranks = state.group.planned and state.group.phase in (GroupPhase.RUNNING, GroupPhase.FINISHED)
    return has_ranks and state.ring.phase is Phase.TRAINING and state.training.halt is None
