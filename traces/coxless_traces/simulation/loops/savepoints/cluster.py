"""The machines of a job with savepoints, each with the library's supervisor, and whoever replaces them."""

import contextlib
import logging
import math
import random
import resource
import signal
import tempfile
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self
from unittest.mock import patch

from coxless.errors import CoxlessError, StoreUnreachableError
from coxless.launcher import supervisor as supervising
from coxless.launcher.drivers.job import Job
from coxless.launcher.drivers.keeper import Keeper
from coxless.launcher.events import Event, RestartPolicy
from coxless.launcher.rank_process import RankProcess
from coxless.runtime import config
from coxless.savepoints.records import Outcome
from coxless_traces.recordings.files import RecordedLines
from coxless_traces.simulation.loops.savepoints import system
from coxless_traces.simulation.loops.savepoints.promises import Host, Promises
from coxless_traces.simulation.loops.savepoints.script import Script
from coxless_traces.simulation.loops.savepoints.sizes import STRETCH, Size, slow_storage
from coxless_traces.simulation.loops.savepoints.sockets import Sockets
from coxless_traces.simulation.machine.scheduler import Scheduler
from coxless_traces.simulation.world import RUN, SimulatedRank, World
from coxless_traces.validate.jobs.lines import record_to
from coxless_traces.validate.jobs.together import check_journals

logger = logging.getLogger("coxless.simulation")

STANDS_STILL = 120.0
"""Seconds after the last fault in which all machines have to commit again, and the job has to end."""
_TO_LEAVE = 20.0
"""Seconds for a machine that comes back after the end."""
_TICK = 0.1
"""Seconds between two polls of a supervisor. At its own rate they would take most of a run."""


class Flags(NamedTuple):
    """What a seed draws about the job."""

    step: float
    every: int | None
    checkpoints: bool
    elastic: bool
    short: int | None
    """The machine with fewer inputs."""
    declared: bool
    """The first launchers have --savepoints. Later ones always do."""

    @classmethod
    def of(cls, seed: int) -> Self:
        choice = random.Random(f"flags {seed}").choice
        ways = (
            (0.1, 0.4, 1.0),
            (None, None, 1, 3),
            (True, False),
            (True, False),
            (None, None, None, 0, 1),
            (True, False),
        )
        drawn: list[Any] = [choice(each) for each in ways]
        return cls(*drawn)


class Cluster:
    """It uses the store and the network of a world."""

    def __init__(self, world: World, flags: Flags, size: Size | None = None) -> None:
        self.world, self.flags, self.scheduler = world, flags, world.scheduler
        self.size, self.stretch = size, STRETCH if size else 1
        self._journals = Journals(self.scheduler)
        self.places = world.setup.hosts or world.setup.ranks
        self.ranks = world.setup.ranks // self.places
        """Of each machine."""
        self.hosts: list[Host] = []
        self.promises = Promises(self.scheduler, self.hosts, checkpoints=flags.checkpoints)
        self.reached = self.promises.reached
        self.script = Script(world.network, self.promises, flags.step, flags.short, size)
        self.files = system.Files(self.scheduler, size.seconds_per_byte(self.ranks) if size else 0.0)
        self.sockets = Sockets(world.network, self.files.dup)
        self.standins = [
            *system.standins(self.files, self.sockets, size),
            (RankProcess, self._start_rank),
            (Keeper, self._journals.keeper),
        ]

    def _start_rank(self, rank: int, command: object, environment: Mapping[str, str], *_: object) -> "ScriptRank":
        numbers = self.world.network.ranks
        host = self.hosts[numbers[self.scheduler.running()]]
        started = ScriptRank(self.scheduler, rank, partial(self.script.main, host), environment)
        host.ranks[rank % self.ranks], numbers[started.process] = started.process, numbers[host.launcher]
        return started

    @contextlib.contextmanager
    def resources(self) -> Iterator[None]:
        storage = slow_storage(self.size, self.ranks, self.scheduler) if self.size else contextlib.nullcontext()
        with resources(self.files), storage:
            yield

    @property
    def running(self) -> list[Host]:
        return [each for each in self.hosts if each.runs]

    def watch(self) -> list[str]:
        """Run the job to its end, or until something is wrong."""
        scheduler, promises = self.scheduler, self.promises
        logger.info("%s, %s", self.flags, self.size or "a tiny state")
        patience = STANDS_STILL + (5 * self.size.upload if self.size else 0.0)
        promises.reached.update(["real size"] * (self.size is not None))
        for place in range(self.places):
            self.start(place)
        # A replacement that comes too late cannot tell the end of a job from its beginning.
        while not promises.is_over or any(each.runs and each not in promises.harmed for each in promises.group.hosts):
            scheduler.run(scheduler.now + 1.0)
            if wrong := self.world.errors() + promises.wrong:
                return wrong
            calm, group = max(self.world.ends * self.stretch, promises.calm), promises.group
            if promises.committed_at > calm and group.commits > 1 and set(group.hosts) == set(self.running):
                self.script.finish()
            if scheduler.now > calm + patience:
                return [
                    f"the job does not end: {group.size} ranks have last committed at {promises.committed_at:.0f} s"
                ]
        promises.check_the_end()
        if promises.reached["finish"] and (late := [each for each in self.running if each.knows_a_commit]):
            scheduler.run(max(scheduler.now, promises.calm) + _TO_LEAVE)
            for each in late:
                if each.runs or each in set(promises.group.hosts) - set(group.hosts):
                    promises.say(f"{each.launcher.name} has missed the end of the job, and goes on")
        promises.wrong += self._journals.flaws()
        return self.world.errors() + promises.wrong

    def start(self, place: int) -> None:
        """Start a machine, unless the place has one that answers."""
        if self.promises.is_over or any(each.place == place and not each.launcher.frozen for each in self.running):
            return
        number = len(self.hosts)
        launcher = self.scheduler.process(f"machine{place}.{number}", lambda: self._supervise(self.hosts[number]), {})
        self.world.network.ranks[launcher] = number
        self.hosts.append(host := Host(place, launcher))
        launcher.at_end.append(partial(self._replace, host))

    def _replace(self, host: Host) -> None:
        if host.replaced_after < math.inf and not self.promises.is_over:
            at = self.scheduler.now + host.replaced_after
            self.promises.calm = max(self.promises.calm, at)
            self.scheduler.call_at(at, partial(self.start, host.place))

    def _supervise(self, host: Host) -> None:
        flags = self.flags
        variables = {
            config.JOIN_TIMEOUT: 15,
            config.REJOIN_TIMEOUT: 4,
            config.SAVEPOINT_EVERY: flags.every,
            config.MIN_RANKS: flags.elastic and self.ranks,
            config.CHECKPOINT: flags.checkpoints and Path(tempfile.gettempdir(), "checkpoints"),
            supervising._USES_SAVEPOINTS: int(flags.declared or len(self.hosts) > self.places),
        }

        def hear(event: Event) -> None:
            logger.info("%s", event)
            state: Any = supervisor._savepoints and supervisor._savepoints.driver.state
            if event.name == "savepoint_committed":  # at the end of a job the round stays open
                self.promises.committed(host, (state.rounds.facts.saved if state.end.together else state.latest).number)
            elif event.name == "savepoint_failed":
                self.promises.failed(host)
            elif event.name == "checkpoint_saved" and state.checkpoints.complete:
                self.promises.archived(state.checkpoints.complete.number)

        supervisor = supervising.Supervisor(
            ["train.py"],
            ranks=self.ranks,
            first_rank=host.place * self.ranks,
            world_size=self.places * self.ranks,
            store=self.world.address,
            run_id=RUN,
            restart=RestartPolicy(1 << 20, lambda _: timedelta(seconds=0.1)),
            on_event=hear,
            grace=timedelta(seconds=self.size.grace if self.size else 10.0),
            environment={name: str(value) for name, value in variables.items() if value},
        )
        host.state = lambda: supervisor._savepoints.driver.state if supervisor._savepoints else None
        host.launcher.handlers[signal.SIGTERM] = lambda *_: supervisor.request_stop()
        try:
            code = supervisor.run()
        except CoxlessError as error:
            if not isinstance(error, StoreUnreachableError) and "is running already" not in str(error):
                raise
            raise SystemExit(2) from None
        self.promises.rescued |= supervisor._savepoints is not None and supervisor._savepoints.rescued
        self.promises.ended(host, code, supervisor._group.reason if supervisor._group else "")
        result = supervisor._savepoints.driver.state.end.result if supervisor._savepoints else None
        self.promises.is_over |= result is not None and result.outcome is Outcome.FINISHED  # despite a SIGTERM
        raise SystemExit(code)


@contextlib.contextmanager
def resources(files: system.Files) -> Iterator[None]:
    """One real process has the files of all."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="coxless-simulate-"))
        stack.enter_context(patch.object(tempfile, "tempdir", folder))
        stack.enter_context(patch.object(supervising, "_TICK", _TICK))
        stack.enter_context(patch.object(supervising, "first_entropy", lambda _: ()))  # these ranks draw nothing
        stack.callback(files.close_all)
        yield


class Journals:
    """Keeps the journal of each launcher, and checks them as `coxless validate` does."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._files: list[RecordedLines] = []

    def keeper(self, job: Job) -> Keeper:
        self._files.append(file := RecordedLines(self._scheduler.running().name, "supervisor", -1, 0, []))
        return Keeper(job._replace(record=partial(record_to, file)))

    def flaws(self) -> list[str]:
        flaws = check_journals(self._files).flaws
        return [f"{each.file}, line {each.line} of its journal: {each.what}" for each in flaws]


class ScriptRank(SimulatedRank):
    """A rank of the calling launcher. It is no member of the crew."""

    def __init__(
        self, scheduler: Scheduler, rank: int, main: Callable[[], None], environment: Mapping[str, str]
    ) -> None:
        launcher = scheduler.running()
        self.rank, self.origin, self.started, self.returncode = rank, "", scheduler.now, None
        self._send_signal = scheduler.send_signal
        self.process = self._process = scheduler.process(f"rank{rank} on {launcher.name}", main, dict(environment))
        launcher.at_end.append(partial(scheduler.kill, self.process))

    def signal_main_thread(self, number: int) -> None:
        """It has no stack to print."""

    def leftovers(self) -> tuple[int, ...]:
        return ()

    def tokens(self) -> list[str]:
        return []

    def forget(self) -> None:
        """It has no file."""
