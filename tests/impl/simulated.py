"""Whole ranks on the simulation's clock, store and Gloo, without a launcher. An hour of waiting takes seconds."""

import gc
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import coxless
import coxless.training  # `simulated` changes only the modules that are imported
from coxless.metrics.counts import COUNTS, Counts
from coxless.runtime.launchers import meet_launcher
from coxless.stores import blocking_calls
from coxless_traces.simulation.machine.scheduler import Process, Scheduler
from coxless_traces.simulation.machine.standins import Os, Threading, Time, simulated
from coxless_traces.simulation.network.gloo import Gloo
from coxless_traces.simulation.network.links import Network
from coxless_traces.simulation.network.probes import Probes
from coxless_traces.simulation.network.tcp_store import Server, SimulatedStore


class Line(NamedTuple):
    """A warning, which a script that has not configured logging prints to stderr."""

    rank: int
    text: str


class Site(logging.Handler):
    """A store, the ranks that a test starts, and their warnings."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.clock = Scheduler(seed=0)
        self.network, self.server = Network(self.clock), Server()
        self.probes = Probes(self.network)
        self.lines: list[Line] = []

    def start(
        self,
        rank: int,
        script: Callable[[coxless.Crew], object],
        environment: dict[str, str] | None = None,
        **options: Any,
    ) -> Process:
        """Start a process that runs `script` in a crew of three. `options` are those of `join`."""

        def main() -> None:
            store: Any = SimulatedStore(self.server, self.network)
            with coxless.join(store, rank=rank, **{"world_size": 3, "run_id": "simulated", **options}) as crew:
                script(crew)

        process = self.clock.process(str(rank), main, environment or {})
        self.network.ranks[process] = rank
        return process

    def run(self, seconds: float) -> list[Line]:
        """Let so much time pass. Returns the warnings of that time."""
        self.lines = []
        self.clock.run(self.clock.now + seconds)
        return self.lines

    def emit(self, record: logging.LogRecord) -> None:
        if self.clock.current is not None and not self.clock.over:
            self.lines.append(Line(int(self.clock.current.process.name), record.getMessage()))


class OnThisThread:
    """A simulated module that other threads see as the real one. Earlier tests leave some, such as the watchdog."""

    def __init__(self, real: object, standin: object) -> None:
        self._real, self._standin, self._thread = real, standin, threading.get_ident()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._standin if threading.get_ident() == self._thread else self._real, name)


@contextmanager
def simulated_site() -> Iterator[Site]:
    """Yields a `Site`, and ends its processes afterwards."""
    site = Site()
    modules = {time: Time, threading: Threading, os: Os}
    instead = [
        *((module, OnThisThread(module, standin(module, site.clock))) for module, standin in modules.items()),
        *Gloo(site.network).standins(),
        *site.probes.standins(),
        (meet_launcher, lambda **_: None),
        (blocking_calls._threads, WeakKeyDictionary()),
        (COUNTS, Counts()),
    ]
    logging.getLogger("coxless").addHandler(site)
    gc.freeze()  # so that the collection below does not walk through torch
    try:
        with simulated(site.clock, instead):
            try:
                yield site
            finally:
                site.clock.close()
                gc.collect()  # the library's finalizers have to find this world
    finally:
        gc.unfreeze()
        logging.getLogger("coxless").removeHandler(site)
