"""Does the faults of a schedule to the launchers. A fault's rank names a machine, and a process on it."""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from coxless.savepoints.launcher.lifecycle.effects import Pull, Send, Vote
from coxless.savepoints.launcher.lifecycle.state import Phase
from coxless_traces.savepoints.simulation.observer import Job, Launcher
from coxless_traces.savepoints.simulation.promises import Promises
from coxless_traces.savepoints.simulation.site import BOUND, PORT, Site
from coxless_traces.savepoints.simulation.system import keeper_of
from coxless_traces.simulation.faults import OF_THE_FOLDER, Fault
from coxless_traces.simulation.network.links import RARE

LOOKUP = 0.4
"""Seconds for an answer of a slow name server."""
_UNNOTICED = 30.0
"""Seconds for which a launcher that has handed its state over may outlive the one that took it."""
FOR_GOOD = 10 * BOUND
"""The job has to train during a fault that lasts so long, if enough machines are left."""
_OF_A_MACHINE = ("kill supervisor", "lose host", "reuse address", "notice", "freeze host", "cut host", "cut one way")
_AT_ONCE = ("kill", "hang", "bug", "finish", "cut", "break host")
_ENDS = ("kill supervisor", "lose host", "reuse address", "kill neighbours", "kill all", "notice", "preempt")
_IN_A_START: dict[type, str] = {Pull: "a mirror's pull", Vote: "a vote", Send: "a commit"}
_SELDOM = {"a fetch": 0.1, "the ending": 0.03, "a recovery": 0.005}
"""The chance that a message counts as rare."""
_NEVER_REPLACED = 20.0
"""If a job on an outside store can shrink, a machine that is lost for more seconds stays away, but for the first."""


class Strikes:
    """Goes through the schedule."""

    def __init__(self, site: Site, faults: Sequence[Fault], tell: Callable[[str, Fault], object]) -> None:
        """tell: called with "done" or "left out", and the fault."""
        self.done: Counter[str] = Counter()
        self._site, self._tell, self._promises = site, tell, site.promises
        self._scheduler, self._lan, self._observer = site.scheduler, site.lan, site.observer
        self._latest: tuple[str, ...] = ()
        self._emptied = -1.0
        """When the outside store last came back without its data."""
        for fault in faults:
            self._scheduler.call_at(fault.at * site.line.stretch, partial(self._aim, fault, fault.message))

    def situation(self) -> tuple[str, ...]:
        """The kinds of the last two faults, unless all are over."""
        return self._latest if self._scheduler.now < self._observer.calm + 1.0 else ()

    def _at(self, place: int) -> Launcher | None:
        running = reversed(self._site.running(self._site.job))
        return next((each for each in running if each.place == place % self._site.nodes), None)

    def _aim(self, fault: Fault, messages: int) -> None:
        """Strike after so many calls between launchers."""
        site, target = self._site, self._at(fault.rank // self._site.ranks)
        if self._promises is not None:
            self._aim_within_the_protocol(self._promises, fault, target, messages)
        elif (target := target or next(reversed(site.running(site.job)), None)) is not None and messages > 0:
            self._lan.at_message(target.process, messages, partial(self._aim, fault, 0))
        elif self._strike(fault, target) and target is not None:
            if fault.lasts >= FOR_GOOD and fault.kind in _OF_A_MACHINE:
                site.lost_for_good.add(target.place)
            self._lasts(fault.lasts if fault.lasts < FOR_GOOD else 0.0)

    def _aim_within_the_protocol(self, promises: Promises, fault: Fault, target: Launcher | None, left: int) -> None:
        """Count only the messages of a launcher that is in some `_phase`."""
        if target is None and left == RARE:
            self._scheduler.call_at(self._scheduler.now + 0.1, partial(self._aim, fault, left))
            return
        if target is None or not self._allows(promises, fault):
            self._tell("left out", fault)
            return
        phase, is_steady = self._phase(target), promises.is_steady
        if left == RARE:
            phase = "a fetch" if phase in _SELDOM and "a fetch" in map(self._phase, self._site.running()) else phase
            waits = self._scheduler.random.random() >= _SELDOM.get(phase, 0.0)
        else:
            waits = (left := left - bool(phase)) > 0
        if waits:
            self._lan.at_message(target.process, 1, partial(self._aim, fault, left))
        elif self._strike(fault, target):
            promises.faults.append(fault.kind if is_steady or promises.faults else "one of several")
            promises.reached[f"fault in {phase or 'the training'}"] += 1
            self._lasts(0.0 if fault.kind in _AT_ONCE + _ENDS else fault.lasts)

    def _phase(self, launcher: Launcher) -> str:
        """What the launcher is busy with, if anything."""
        if (supervisor := self._site.supervisors.get(launcher)) is None or (keeper := keeper_of(supervisor)) is None:
            return ""
        state = keeper.driver.state
        if state.ring.phase in (Phase.WRITING, Phase.SECURING):
            return "the ending"
        if state.ring.phase in (Phase.REPORTING, Phase.PREPARING, Phase.WAITING):
            return "a fetch" if isinstance(state.ring.task, Pull) else "a recovery"
        return _IN_A_START.get(type(state.ring.task), "a fence" * (state.rounds.fenced_at is not None))

    def _allows(self, promises: Promises, fault: Fault) -> bool:
        """Whether the promises cover this fault now."""
        running, start = self._site.running(), promises.start
        if promises.is_over or (self._site.line.undeclared and not start.size):
            return False
        others = {each for each in start.arrived if each.code is None} - self._site.script.hung
        if fault.kind == "hang" and len(others) < 2:  # only a rank that waits notices it
            return False
        if promises.committed_at < self._emptied:  # the store-loss clause, and so is the next
            return fault.kind in ("kill", "hang", "lose calls")
        if fault.kind == "lose store":
            staying = {each for each in running if not (each.is_stopped or each.is_broken)}
            return bool(promises.commits) and not promises.harmed and staying == set(start.launchers)
        if fault.kind in ("bug", "break host"):
            return not self._site.job.has_bug and not any(each.is_broken for each in running)
        return True

    def _strike(self, fault: Fault, target: Launcher | None) -> bool:
        over = self._scheduler.now + fault.lasts
        if is_done := target is not None and not self._observer.is_over and self._do(fault, target, over):
            self.done[fault.kind] += 1
            self._latest = (*self._latest[-1:], fault.kind)
        self._tell("done" if is_done else "left out", fault)
        return is_done

    def _lasts(self, seconds: float) -> None:
        self._observer.calm = max(self._observer.calm, self._scheduler.now + seconds)

    def _do(self, fault: Fault, target: Launcher, over: float) -> bool:
        """Returns whether the fault has found something to strike."""
        site, lan, machine, server = self._site, self._lan, target.machine, self._site.world.server
        rank, neighbour = target.ranks.get(fault.rank % site.ranks), self._at(fault.rank // site.ranks + 1)
        match fault.kind:
            case "kill" if rank is not None and rank.code is None:
                self._scheduler.kill(rank)
            case "hang" if rank is not None:
                site.script.hung.add(rank)
            case "bug":
                site.job.has_bug = True
                site.script.plant_bug(fault.rank if fault.lasts < 3.0 else None)
            case "finish":
                site.script.finish()
            case "break host":
                target.is_broken = True
                site.replace(target, over)
            case kind if kind in _ENDS:
                pair = [target, neighbour] if neighbour and kind == "kill neighbours" else [target]
                for each in site.running(site.job) if kind in ("kill all", "preempt") else pair:
                    self._end(each, fault, over)
            case "freeze host" | "freeze supervisor":
                self._freeze(target, fault, over)
            case "cut host" | "cut one way":
                self._cut([target], None, over, one_way=fault.kind == "cut one way")
            case "cut pair" if neighbour is not None:
                self._cut([target], [neighbour], over)
            case "partition":
                lan.cut_off[target.process] = max(over, lan.cut_off.get(target.process, 0.0))
                self._cut([target], None, over)
            case "cut":
                for link in site.world.links_of(target.process):
                    link.close()
            case "lose calls":
                machine.lossy_until = over
            case "split":
                half = (self._at(fault.rank + each) for each in range(site.nodes // 2))
                self._cut([each for each in half if each is not None], None, over)
            case "slow network":
                self._set(lan, "delay", 0.02, 0.0, over)
            case "slow dns":
                self._set(lan, "lookup_time", LOOKUP, 0.0, over)
            case "lose dns":
                self._set(lan, "has_dns", False, True, over)
            case "stale dns":
                lan.cache_names(over, own_too=fault.rank == 0)
            case "hang store":
                server.stop()
                self._scheduler.call_at(over, server.resume)
            case "lose leader":
                server.lose_leader(over)
            case "lose store" if self._promises is not None:
                self._emptied, self._promises.announced = over, False
                server.kill()
                self._scheduler.call_at(over, server.restart)
            case "lose store":
                return self._kill_store()
            case "slow disk" if site.line.outside_store:
                self._set(site.files, "slow", True, False, over)
            case kind if kind in OF_THE_FOLDER and site.line.checkpoints:
                site.storage.strike(kind, machine if kind in ("lose folder", "stale listing") else None, over)
                self._without_folder(over)
            case "next job" | "requeue" if site.job.committed_at > site.submitted_at:
                self._resubmit(site.job if fault.kind == "requeue" else site.new_job(site.job.endpoint), target, over)
            case "second job" if site.line.checkpoints:
                first = site.new_machine()
                site.submit(site.new_job(first.name, site.job.folder), first)
            case _:
                return False
        return True

    def _set(self, part: object, name: str, value: object, usual: object, over: float) -> None:
        setattr(part, name, value)
        self._scheduler.call_at(over, partial(setattr, part, name, usual))

    def _end(self, launcher: Launcher, fault: Fault, over: float) -> None:
        site, line, machine = self._site, self._site.line, launcher.machine
        stays_away = line.outside_store and line.elastic and fault.lasts > _NEVER_REPLACED and launcher.place > 0
        site.replace(launcher, math.inf if stays_away else over, machine.address * (fault.kind == "reuse address"))
        if fault.kind in ("lose host", "reuse address"):
            machine.is_on, self._lan.cut_off[launcher.process] = False, math.inf
        if fault.kind not in ("notice", "preempt"):
            self._kill(launcher)
        elif not launcher.is_stopped:
            site.stop(launcher)
            if line.size and (promises := self._promises) and len(promises.start.launchers) > 1:
                at = self._scheduler.now + line.size.grace
                self._scheduler.call_at(at, partial(self._end_grace, promises, launcher))

    def _end_grace(self, promises: Promises, launcher: Launcher) -> None:
        """SIGKILL follows a notice that has come alone. Several need more time than the grace has."""
        if launcher.runs and promises.faults == ["notice"] and not promises.start.finished:
            promises.reached["kill at the end of the grace"] += 1
            self._kill(launcher)

    def _freeze(self, launcher: Launcher, fault: Fault, over: float) -> None:
        is_whole = fault.kind == "freeze host"
        if not self._site.line.outside_store:
            self._cut([launcher], None, over)
        elif is_whole:
            self._scheduler.call_at(over - fault.lasts / 2, partial(self._site.start_successor, launcher))
        launcher.harmed_until = max(launcher.harmed_until, over)
        self._without_folder(over)
        for process in launcher.machine.processes if is_whole else [launcher.process]:
            self._scheduler.freeze(process)
            self._scheduler.call_at(over, partial(self._scheduler.thaw, process))

    def _kill(self, launcher: Launcher) -> None:
        launcher.harmed_until = self._scheduler.now
        launcher.job.losses += 1
        launcher.holds_until = min(launcher.holds_until, self._scheduler.now + _UNNOTICED)
        self._scheduler.kill(launcher.process)
        self._site.sockets.expire()

    def _kill_store(self) -> bool:
        """Only the one at the endpoint is a process of its own."""
        for port, server in self._site.stores.servers.items():
            if server.up and port.getsockname() == (self._lan.machine_of(port.owner).address, PORT):
                server.kill()
                return True
        return False

    def _cut(self, side: list[Launcher], others: list[Launcher] | None, over: float, *, one_way: bool = False) -> None:
        rejects = self._site.line.outside_store and self._scheduler.random.random() < 0.5
        beyond = None if others is None else [each.machine for each in others]
        self._lan.drop([e.machine for e in side], beyond, over, one_way, rejects)
        for each in side:
            each.harmed_until = max(each.harmed_until, over)
        for each in (*side, *(others or ())):
            each.cut_until = max(each.cut_until, over)
        self._observer.silenced_until = max(self._observer.silenced_until, over)
        self._site.sockets.expire()

    def _without_folder(self, over: float) -> None:
        self._observer.without_folder_until = max(self._observer.without_folder_until, over)

    def _resubmit(self, job: Job, survivor: Launcher, over: float) -> None:
        """The scheduler kills the job, but for a machine that it cannot reach. The endpoint's name stays in use."""
        site, first = self._site, self._at(0)
        self._cut([survivor], None, over)
        if job is site.job:  # else its lease would keep the requeued job out
            site.storage.strike("hang disk", survivor.machine, over)
            self._without_folder(over)
        for each in site.running(site.job):
            site.replace(each, math.inf)
            if each is not survivor:
                self._kill(each)
        site.job, site.submitted_at = job, self._scheduler.now
        if first is None or first is survivor or not self._lan.has_name(first.machine):
            site.submit(job, self._lan.add(job.endpoint))
        else:
            site.submit(job, first.machine)
