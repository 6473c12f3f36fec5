"""Does the faults of a schedule to a job with savepoints. A fault's rank names a machine, and a process on it."""

import math
import signal
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from coxless.launcher.lifecycle.effects import Pull, Send, Vote
from coxless.launcher.lifecycle.state import Phase
from coxless_traces.simulation.faults import Fault
from coxless_traces.simulation.loops.savepoints.cluster import Cluster
from coxless_traces.simulation.loops.savepoints.promises import Host
from coxless_traces.simulation.network.links import RARE, Cut

_IN_A_START: dict[type, str] = {Pull: "a mirror's pull", Vote: "a vote", Send: "a commit"}
_SELDOM = {"a fetch": 0.1, "the ending": 0.03, "a recovery": 0.005}
"""The chance that a message counts as rare."""
_NEVER_REPLACED = 20.0
"""In a job that can shrink, a machine that is lost for more seconds stays away, unless it is the first."""
_EVERYBODY = frozenset(range(1 << 12))


class Strikes:
    """Goes through the schedule. It counts only the messages of a launcher that is in some `_phase`."""

    def __init__(self, cluster: Cluster, faults: Sequence[Fault], tell: Callable[[str, Fault], object]) -> None:
        """tell: called with "done" or "left out", and the fault."""
        self.done: Counter[str] = Counter()
        self._cluster, self._tell, self._promises = cluster, tell, cluster.promises
        self._scheduler, self._network = cluster.scheduler, cluster.world.network
        self._emptied = -1.0
        """When the store last came back without its data."""
        self._latest: tuple[str, ...] = ()
        for fault in faults:
            self._scheduler.call_at(fault.at * cluster.stretch, partial(self._aim, fault, fault.message))

    def situation(self) -> tuple[str, ...]:
        """The kinds of the last two faults, unless all are over."""
        return self._latest if self._scheduler.now < self._promises.calm + 1.0 else ()

    def _host(self, fault: Fault, after: int = 0) -> Host | None:
        place = (fault.rank // self._cluster.ranks + after) % self._cluster.places
        return next((each for each in reversed(self._cluster.running) if each.place == place), None)

    def _aim(self, fault: Fault, messages: int) -> None:
        promises, now = self._promises, self._scheduler.now
        if (host := self._host(fault)) is None and messages == RARE:
            self._scheduler.call_at(now + 0.1, partial(self._aim, fault, messages))
            return
        if host is None or not self._allows(fault):
            self._tell("left out", fault)
            return
        phase = _phase(host)
        if messages == RARE:
            phase = "a fetch" if phase in _SELDOM and "a fetch" in map(_phase, self._cluster.running) else phase
            waits = self._scheduler.random.random() >= _SELDOM.get(phase, 0.0)
        else:
            waits = (messages := messages - bool(phase)) > 0
        if waits:
            self._network.at_message(host.launcher, 1, partial(self._aim, fault, messages))
            return
        self.done[fault.kind] += 1
        self._tell("done", fault)
        group, self._latest = promises.group, (*self._latest[-1:], fault.kind)
        trains = len(group.resumed) == group.size > 0 and all(each.code is None for each in group.members)
        steady = trains and promises.calm < group.began and not any(each.broken or each.stopped for each in group.hosts)
        group.faults.append(fault.kind if steady or group.faults else "one of several")
        promises.reached[f"fault in {phase or 'the training'}"] += 1
        promises.calm = max(promises.calm, now)
        for undo in self._do(fault, host, now + fault.lasts):
            promises.calm = max(promises.calm, now + fault.lasts)
            self._scheduler.call_at(now + fault.lasts, undo)

    def _allows(self, fault: Fault) -> bool:
        cluster, promises, group = self._cluster, self._promises, self._promises.group
        if promises.is_over or not (cluster.flags.declared or group.size):
            return False
        others = {each for each in group.members if each.code is None} - cluster.script.hung
        if fault.kind == "hang" and len(others) < 2:  # only a rank that waits notices it
            return False
        if promises.committed_at < self._emptied:  # the store-loss clause, and so is the next
            return fault.kind in ("kill", "hang", "lose calls")
        if fault.kind == "lose store":
            staying = {each for each in cluster.running if not (each.stopped or each.broken)}
            return bool(group.commits) and not promises.harmed and staying == set(group.hosts)
        if fault.kind in ("bug", "break host"):
            return not promises.has_bug and not any(each.broken for each in cluster.running)
        return True

    def _do(self, fault: Fault, host: Host, over: float) -> Iterator[Callable[[], object]]:
        """Do the fault, and yield what ends it."""
        cluster, scheduler, network, server = self._cluster, self._scheduler, self._network, self._cluster.world.server
        rank, neighbour = host.ranks.get(fault.rank % cluster.ranks), self._host(fault, 1)
        pair = [host, neighbour] if neighbour else [host]
        match fault.kind:
            case "kill" if rank:
                scheduler.kill(rank)
            case "hang" if rank:
                cluster.script.hung.add(rank)
            case "bug":
                cluster.script.plant_bug(fault.rank if fault.lasts < 3.0 else None)
            case "finish":
                cluster.script.finish()
            case "break host":
                host.broken, host.replaced_after = True, fault.lasts
            case "kill supervisor" | "lose host" | "notice":
                self._end([host], fault)
            case "kill neighbours":
                self._end(pair, fault)
            case "kill all" | "preempt":
                self._end(cluster.running, fault)
            case "freeze supervisor" | "freeze host":
                host.harmed = max(host.harmed, over)
                for each in [host.launcher, *(host.ranks.values() if fault.kind == "freeze host" else ())]:
                    scheduler.freeze(each)
                    yield partial(scheduler.thaw, each)
                if fault.kind == "freeze host":
                    scheduler.call_at(scheduler.now + fault.lasts / 2, partial(cluster.start, host.place))
            case "cut host" | "cut pair":
                self._cut(host, pair[1:] if fault.kind == "cut pair" else None, over)
                yield bool
            case "partition":
                network.cut_off[host.launcher] = max(over, network.cut_off.get(host.launcher, 0.0))
                self._cut(host, None, over)
                yield bool
            case "cut":
                for link in cluster.world.links_of(host.launcher):
                    link.close()
            case "slow disk":
                cluster.files.slow = True
                yield partial(setattr, cluster.files, "slow", False)
            case "lose calls":
                cluster.sockets.lossy[network.ranks[host.launcher]] = over
                yield bool
            case "slow network":
                network.delay = 0.02
                yield partial(setattr, network, "delay", 0.0)
            case "hang store":
                server.stop()
                yield server.resume
            case "lose leader":
                server.lose_leader(over)
                yield bool
            case "lose store":
                self._emptied, self._promises.announced = over, False
                server.kill()
                yield server.restart

    def _end(self, hosts: list[Host], fault: Fault) -> None:
        for host in hosts:
            stays_away = self._cluster.flags.elastic and fault.lasts > _NEVER_REPLACED and host.place > 0
            host.replaced_after = math.inf if stays_away else fault.lasts
            if fault.kind == "lose host":
                self._network.cut_off.update(dict.fromkeys([host.launcher, *host.ranks.values()], math.inf))
                self._cluster.sockets.expire()
            if fault.kind not in ("notice", "preempt"):
                host.harmed = self._scheduler.now
                self._scheduler.kill(host.launcher)
            elif not host.stopped:
                host.stopped = True
                self._scheduler.send_signal(host.launcher, signal.SIGTERM)
                if (size := self._cluster.size) is not None and len(self._promises.group.hosts) > 1:
                    self._scheduler.call_at(self._scheduler.now + size.grace, partial(self._end_grace, host))

    def _end_grace(self, host: Host) -> None:
        """SIGKILL follows a notice that has come alone. Several need more time than the grace has."""
        if host.runs and self._promises.group.faults == ["notice"] and not self._promises.group.finished:
            self._promises.reached["kill at the end of the grace"] += 1
            host.harmed = self._scheduler.now
            self._scheduler.kill(host.launcher)

    def _cut(self, host: Host, others: list[Host] | None, over: float) -> None:
        numbers = self._network.ranks
        these = frozenset({numbers[host.launcher]})
        those = _EVERYBODY - these if others is None else frozenset(numbers[each.launcher] for each in others)
        self._network.cuts.append(Cut(these, those, over, self._scheduler.random.random() < 0.5))
        self._cluster.sockets.expire()
        host.harmed = max(host.harmed, over)
        for each in (host, *(others or ())):
            each.cut = max(each.cut, over)


def _phase(host: Host) -> str:
    """What the launcher is busy with, if anything."""
    if (state := host.state()) is None:
        return ""
    if state.ring.phase in (Phase.WRITING, Phase.SECURING):
        return "the ending"
    if state.ring.phase in (Phase.REPORTING, Phase.PREPARING, Phase.WAITING):
        return "a fetch" if isinstance(state.ring.task, Pull) else "a recovery"
    return _IN_A_START.get(type(state.ring.task), "a fence" * (state.rounds.fenced_at is not None))
