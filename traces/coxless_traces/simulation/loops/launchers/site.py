"""Jobs on a network of machines, each with the launcher of a torchrun line, and a scheduler that restarts them."""

import contextlib
import logging
import math
import queue
import random
import shutil
import signal
import tempfile
from collections.abc import Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self

from coxless._internal import processes
from coxless.errors import CoxlessError
from coxless.launcher import peers, rendezvous
from coxless.launcher import supervisor as supervising
from coxless.launcher.drivers.keeper import Keeper
from coxless.launcher.events import Event, RestartPolicy
from coxless.launcher.failover.voter import Voter
from coxless.launcher.placement.translation import place
from coxless.launcher.rank_process import RankProcess
from coxless.runtime import config
from coxless.runtime.peers import links
from coxless.stores.connect import connect
from coxless.stores.listening import bind
from coxless_traces.simulation.loops.launchers.lan import Lan, Machine
from coxless_traces.simulation.loops.launchers.observer import Job, Launcher, Observer, Start
from coxless_traces.simulation.loops.launchers.script import Script
from coxless_traces.simulation.loops.launchers.sockets import LanSockets
from coxless_traces.simulation.loops.launchers.storage import SHARED, Storage
from coxless_traces.simulation.loops.launchers.stores import Stores
from coxless_traces.simulation.loops.savepoints import system
from coxless_traces.simulation.loops.savepoints.cluster import Journals, ScriptRank, resources
from coxless_traces.simulation.machine.standins import Overlay
from coxless_traces.simulation.machine.threads import SimpleQueue
from coxless_traces.simulation.network.probes import Probes
from coxless_traces.simulation.world import World

logger = logging.getLogger("coxless.simulation")

PORT = 29400
BOUND = 120.0
"""Seconds after the last fault in which the job has to commit again, and after SIGTERM in which it has to end."""
_RESTART = 5.0
"""Seconds after which a launcher that has failed is started again."""


class Line(NamedTuple):
    """What a seed draws about the command line."""

    checkpoints: bool = True
    elastic: bool = False
    """MIN of --nnodes is half of MAX, rounded up."""
    spare: bool = False
    static: bool = False
    """It has --master-addr and --node-rank, and not --rdzv-endpoint."""
    named: bool = False
    token: bool = False

    @classmethod
    def of(cls, seed: int) -> Self:
        chance = random.Random(f"line {seed}")
        return cls(*(chance.random() < share for share in (0.7, 0.5, 0.3, 0.3, 0.2, 0.2)))


class Site:
    """Each machine has one rank."""

    def __init__(self, world: World, line: Line) -> None:
        self.world, self.line, self.scheduler, self.nodes = world, line, world.scheduler, world.setup.ranks
        self.lan = lan = Lan(self.scheduler)
        self.observer, self.storage = Observer(self.scheduler), Storage(lan)
        self.reached, self.script = self.observer.reached, Script(lan, self.observer)
        self._files, self._journals = system.Files(self.scheduler, 0.0), Journals(self.scheduler)
        self.sockets = LanSockets(lan, self._files.dup)
        self.stores = Stores(self.sockets, self.observer.written)
        self.calm = 0.0
        """When the last fault is over."""
        self.lost_for_good: set[int] = set()
        """The places whose machines do not come back."""
        self._least = math.ceil(self.nodes / 2) if line.elastic else self.nodes
        self.job: Job
        """The one that the scheduler keeps running."""
        self.submitted_at, self.is_over = 0.0, False
        self._jobs: list[Job] = []
        self._voters: dict[Launcher, Voter] = {}
        self.standins = [
            *system.standins(self._files, self.sockets, None),
            *Probes(lan).standins(),
            *self.stores.standins(),
            *self.storage.standins(),
            *((real, real) for real in (connect, bind, peers.own_address)),
            (links.own_host, lambda: lan.here.address),
            (processes.pid_namespace, lambda: f"boot-{lan.ranks[self.scheduler.running()]}"),
            (processes._start_time, lambda pid: "1" if world._state_of(pid) else ""),
            (queue, Overlay(queue, self.scheduler, SimpleQueue=partial(SimpleQueue, self.scheduler))),
            (RankProcess, self._start_rank),
            (Keeper, self._journals.keeper),
        ]

    def resources(self) -> contextlib.AbstractContextManager[None]:
        return resources(self._files)

    def running(self, job: Job | None = None) -> list[Launcher]:
        """The launchers of one job, or of all."""
        return [e for e in self.observer.launchers.values() if e.process.code is None and job in (None, e.job)]

    def new_job(self, endpoint: str, folder: Path | None = None) -> Job:
        name = f"job{len(self._jobs)}"
        own = Path(tempfile.gettempdir(), SHARED, name) if self.line.checkpoints else None
        self._jobs.append(Job(name, endpoint, folder or own))
        return self._jobs[-1]

    def submit(self, job: Job, first: Machine) -> None:
        """Start all launchers of a job. All but the first get new machines."""
        self.launch(job, 0, first)
        for number in range(1, self.nodes + self.line.spare):
            self.launch(job, number, self.lan.add(f"h{len(self.lan.machines)}"))

    def launch(self, job: Job, number: int, machine: Machine) -> None:
        launchers = self.observer.launchers
        name = f"{job.name} on {machine.name}.{len(launchers)}"
        process = self.scheduler.process(name, lambda: self._run(launchers[self.scheduler.running()]), {})
        launchers[process] = launcher = Launcher(job, number, machine, process, self.scheduler.now)
        self.lan.place(process, machine)
        process.at_end.append(lambda: self.replace(launcher, self.scheduler.now + _RESTART))

    def replace(self, old: Launcher, at: float, address: str = "") -> None:
        """Start the same line again at that time: on a new machine if the old one is off. The first call counts."""

        def start() -> None:
            if old.process.code is None:
                self.scheduler.call_at(self.scheduler.now + 1.0, start)
            elif old.job is self.job and not self.is_over and self.submitted_at <= old.began:
                machine = old.machine if old.machine.is_on else self.lan.add(old.machine.name, address)
                self.launch(old.job, old.place, machine)

        if not old.is_replaced:
            old.is_replaced = True
            self.scheduler.call_at(at, start)

    def stop(self, launcher: Launcher) -> None:
        if not launcher.is_stopped:
            launcher.is_stopped = True
            self.scheduler.send_signal(launcher.process, signal.SIGTERM)

    def watch(self) -> list[str]:
        """Run until the job trains after the last fault, and stop it. Returns what is wrong."""
        scheduler = self.scheduler
        logger.info("%s", self.line)
        Path(tempfile.gettempdir(), SHARED).mkdir()
        self.job = self.new_job("h0")
        self.submit(self.job, self.lan.add("h0"))
        while not self._training() and scheduler.now < max(self.world.ends, self.calm) + BOUND:
            if wrong := self._advance():
                return wrong
        if training := self._training():
            self.reached["training after the faults"] += 1
        elif self.nodes + self.line.spare - len(self.lost_for_good) < self._least:
            self.reached["too few machines"] += 1
        elif self._may_wait():
            self.reached["no quorum without a folder"] += 1
        else:
            return [f"the job does not train again: its last commit was at {self.job.committed_at:.0f} s"]
        self.is_over, deadline = True, scheduler.now + BOUND
        for each in self.running():
            self.stop(each)
        while left := self.running():
            if wrong := self._advance():
                return wrong
            if scheduler.now > deadline:
                return [f"{left[0].process.name} does not end after SIGTERM"]
        for start, position in training.items():
            self.observer.check_stop(start, position)
        for job in self._jobs:
            self.observer.check_folder(job)
        return self.observer.wrong + self._journals.flaws()

    def _advance(self) -> list[str]:
        self.scheduler.run(self.scheduler.now + 1.0)
        if self.job.is_lost and not any(each.position for each in self.running(self.job)):
            self._begin_again(self.job)
        return self.world.errors() + self.observer.wrong

    def _begin_again(self, job: Job) -> None:
        """Do what the error asks of the user once the job has ended: delete the incomplete checkpoints."""
        assert job.folder is not None
        logger.info("the user deletes the incomplete checkpoints")
        for each in job.folder.glob("savepoint-*"):
            shutil.rmtree(each)
        job.is_lost = False
        self.reached["loss reported"] += 1

    def _training(self) -> dict[Start, int]:
        """The start that commits with all machines, and its step. Of two jobs on one folder, either may have got it."""
        rivals = [each for each in self._jobs if each is self.job or (each.folder and each.folder == self.job.folder)]
        return {
            start: max(each.position for each in start.launchers)
            for job in rivals
            for start, committed_at in job.launches.values()
            if committed_at > max(self.world.ends, self.calm) + _RESTART
            and (job is not self.job or start.size >= min(self.nodes, len(self._peers_of(start.launchers[0]))))
        }

    def _peers_of(self, one: Launcher) -> list[Launcher]:
        return [each for each in self.running(one.job) if each.launch in (None, one.launch)]

    def _may_wait(self) -> bool:
        """Without a folder, only a majority can tell lost machines from a part that goes on."""
        only_drains = not self.job.losses and self.observer.silenced_until < 0
        if self.line.checkpoints or only_drains or not self._has_lost_majority():
            return False
        is_tie = 2 * self.job.losses == self.nodes and not self.line.elastic
        drained = sum(each.is_stopped for each in self.observer.launchers.values())
        has_shrunk = self.observer.silenced_until > 0 or drained > 0 or self.job.losses > 1
        return has_shrunk or (2 * self.job.losses >= self.nodes and not is_tie)

    def _has_lost_majority(self) -> bool:
        """Whether half or more of the voters have ended, in a term that a running launcher takes for the latest."""
        voters = [self._voters[each] for each in self.running(self.job) if each in self._voters]
        alive = {each.me.member for each in voters}
        return any(2 * len(alive & {*term.members}) <= len(term.members) for each in voters if (term := each.term))

    def _flags(self, launcher: Launcher) -> dict[str, str]:
        flags, host = {"nnodes": f"{self._least}:{self.nodes}", "nproc-per-node": "1"}, launcher.job.endpoint
        if self.line.named:
            flags["rdzv-id"] = launcher.job.name
        if self.line.static:
            return flags | {"master-addr": host, "master-port": str(PORT), "node-rank": str(launcher.place)}
        return flags | {"rdzv-backend": "c10d", "rdzv-endpoint": f"{host}:{PORT}"}

    def _run(self, launcher: Launcher) -> None:
        """As `coxless run --savepoints`."""
        placement, command = place(self._flags(launcher), {}, len), ["train.py", "--name", launcher.job.name]
        variables = {
            config.REJOIN_TIMEOUT: "4",
            config.SAVEPOINT_EVERY: "3",
            supervising._USES_SAVEPOINTS: "1",
        }
        if launcher.job.folder is not None:
            variables[config.CHECKPOINT] = str(launcher.job.folder)
        if self.line.token:
            variables["COXLESS_AUTH_TOKEN"] = launcher.job.name * 8
        if launcher.place >= self.nodes:
            self.scheduler.sleep(_RESTART)  # so the last machine is the spare
        try:
            with rendezvous.met(placement, variables, logger.info, with_spares=True, command=command) as here:
                code = here.run(partial(self._supervise, launcher, command, {**placement.defaults, **variables}))
                group = here.supervisors[-1]._group
                self.observer.ended(launcher, group.reason if group else "")
        except (CoxlessError, ValueError) as error:
            logger.info("error: %s", error)
            self.observer.ended(launcher, str(error))
            code = 2
        logger.info("exit code %d", code)
        raise SystemExit(code)

    def _supervise(
        self, launcher: Launcher, command: list[str], variables: Mapping[str, str], here: rendezvous.Place
    ) -> int:
        def hear(event: Event) -> None:
            logger.info("%s", event)
            state: Any = supervisor._savepoints and supervisor._savepoints.driver.state
            if event.name == "savepoint_committed":  # at the end of a job the round stays open
                saved = state.rounds.facts.saved if state.end.together else state.latest
                self.observer.committed(launcher, saved.number)
            elif event.name == "checkpoint_saved" and state.checkpoints.complete:
                self.observer.archived(launcher, state.checkpoints.complete.number)

        if here.failover is not None:
            self._voters[launcher] = here.failover.voter
        restart = RestartPolicy(1 << 20, lambda _: timedelta(seconds=0.1))
        supervisor = here.supervisor(command, restart=restart, on_event=hear, environment=variables)
        try:
            return supervisor.run(handle_signals=True)
        finally:
            if supervisor._savepoints is not None:
                launcher.rescue = supervisor._savepoints.driver.job.rescue

    def _start_rank(self, rank: int, command: object, environment: Mapping[str, str], *_: object) -> ScriptRank:
        launcher = self.observer.launchers[self.scheduler.running()]
        started = ScriptRank(self.scheduler, rank, partial(self.script.main, launcher), environment)
        launcher.rank, launcher.rescue = started.process, Path(environment[config.RESCUE])
        self.lan.place(started.process, launcher.machine)
        return started
