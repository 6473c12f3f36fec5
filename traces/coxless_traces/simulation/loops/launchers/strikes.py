"""Does the faults of a schedule to the launchers. A fault's rank names a place in the job."""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from coxless_traces.simulation.faults import OF_THE_FOLDER, Fault
from coxless_traces.simulation.loops.launchers.lan import Machine
from coxless_traces.simulation.loops.launchers.observer import Job, Launcher
from coxless_traces.simulation.loops.launchers.site import BOUND, PORT, Site

LOOKUP = 0.4
"""Seconds for an answer of a slow name server."""
_UNNOTICED = 30.0
"""Seconds for which a launcher that has handed its state over may outlive the one that took it."""
FOR_GOOD = 10 * BOUND
"""The job has to train during a fault that lasts so long, if enough machines are left."""
_OF_A_MACHINE = ("kill supervisor", "lose host", "reuse address", "notice", "freeze host", "cut host", "cut one way")


class SiteStrikes:
    """Goes through the schedule. The messages that it counts are those of calls between launchers."""

    def __init__(self, site: Site, faults: Sequence[Fault], tell: Callable[[str, Fault], object]) -> None:
        """tell: called with "done" or "left out", and the fault."""
        self.done: Counter[str] = Counter()
        self._site, self._tell = site, tell
        self._scheduler, self._lan, self._observer = site.scheduler, site.lan, site.observer
        self._latest: tuple[str, ...] = ()
        for fault in faults:
            self._scheduler.call_at(fault.at, partial(self._aim, fault, fault.message))

    def situation(self) -> tuple[str, ...]:
        """The kinds of the last two faults, unless all are over."""
        return self._latest if self._scheduler.now < self._site.calm + 1.0 else ()

    def _at(self, place: int) -> Launcher | None:
        running = reversed(self._site.running(self._site.job))
        return next((each for each in running if each.place == place % self._site.nodes), None)

    def _aim(self, fault: Fault, messages: int) -> None:
        site, now = self._site, self._scheduler.now
        target = self._at(fault.rank) or next(reversed(site.running(site.job)), None)
        if target is not None and messages > 0:
            self._lan.at_message(target.process, messages, partial(self._aim, fault, 0))
        elif target is not None and not site.is_over and self._do(fault, target, now + fault.lasts):
            self.done[fault.kind] += 1
            self._tell("done", fault)
            self._latest = (*self._latest[-1:], fault.kind)
            if fault.lasts >= FOR_GOOD and fault.kind in _OF_A_MACHINE:
                site.lost_for_good.add(target.place)
            site.calm = max(site.calm, now + fault.lasts if fault.lasts < FOR_GOOD else now)
        else:
            self._tell("left out", fault)

    def _do(self, fault: Fault, target: Launcher, over: float) -> bool:
        """Returns whether the fault has found something to strike."""
        site, lan, machine = self._site, self._lan, target.machine
        match fault.kind:
            case "kill" if target.rank is not None and target.rank.code is None:
                self._scheduler.kill(target.rank)
            case "kill supervisor" | "lose host" | "reuse address":
                machine.is_on = fault.kind == "kill supervisor"
                site.replace(target, over, machine.address if fault.kind == "reuse address" else "")
                self._kill(target)
            case "notice" | "preempt":
                for each in [target] if fault.kind == "notice" else site.running(site.job):
                    site.replace(each, over)
                    site.stop(each)
            case "freeze host":
                self._cut([machine], None, over)
                self._without_folder(over)
                for process in machine.processes:
                    self._scheduler.freeze(process)
                    self._scheduler.call_at(over, partial(self._scheduler.thaw, process))
            case "cut host" | "cut one way":
                self._cut([machine], None, over, one_way=fault.kind == "cut one way")
            case "cut pair" if (other := self._at(fault.rank + 1)) is not None:
                self._cut([machine], [other.machine], over)
            case "split":
                half = (self._at(fault.rank + each) for each in range(site.nodes // 2))
                self._cut([each.machine for each in half if each is not None], None, over)
            case "slow network":
                self._set("delay", 0.02, 0.0, over)
            case "slow dns":
                self._set("lookup_time", LOOKUP, 0.0, over)
            case "lose dns":
                self._set("has_dns", False, True, over)
            case "stale dns":
                lan.cache_names(over, own_too=fault.rank == 0)
            case "lose store":
                return self._kill_store()
            case kind if kind in OF_THE_FOLDER and site.line.checkpoints:
                site.storage.strike(kind, machine if kind in ("lose folder", "stale listing") else None, over)
                self._without_folder(over)
            case "next job" | "requeue" if site.job.committed_at > site.submitted_at:
                self._resubmit(site.job if fault.kind == "requeue" else site.new_job(site.job.endpoint), target, over)
            case "second job" if site.line.checkpoints:
                first = lan.add(f"h{len(lan.machines)}")
                site.submit(site.new_job(first.name, site.job.folder), first)
            case _:
                return False
        return True

    def _set(self, name: str, value: object, usual: object, over: float) -> None:
        setattr(self._lan, name, value)
        self._scheduler.call_at(over, partial(setattr, self._lan, name, usual))

    def _kill(self, launcher: Launcher) -> None:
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

    def _cut(self, side: list[Machine], others: list[Machine] | None, over: float, *, one_way: bool = False) -> None:
        self._lan.drop(side, others, over, one_way=one_way)
        self._observer.silenced_until = max(self._observer.silenced_until, over)
        self._site.sockets.expire()

    def _without_folder(self, over: float) -> None:
        self._observer.without_folder_until = max(self._observer.without_folder_until, over)

    def _resubmit(self, job: Job, survivor: Launcher, over: float) -> None:
        """The scheduler kills the job, but for a machine that it cannot reach. The endpoint's name stays in use."""
        site, first = self._site, self._at(0)
        self._cut([survivor.machine], None, over)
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
