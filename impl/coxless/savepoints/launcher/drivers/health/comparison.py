"""Compares the replicas of each DDP at a savepoint. The machine with the lowest rank of its process group does that."""

import threading
from collections.abc import Mapping
from contextlib import suppress

from coxless.savepoints.calls import Written
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.drivers.health import replicas
from coxless.savepoints.launcher.drivers.health.network import GetReplicas, Network, Post, Reply, hosts_of
from coxless.savepoints.launcher.lifecycle.state import Launcher
from coxless.savepoints.messages import TICK
from coxless.savepoints.vitals import Finding, Kind, Replica

_KEPT = 64
"""So many savepoints can be asked for. The ranks train on during a comparison."""
_LONG_POLL = 0.5
_PATIENCE = 60.0
"""Seconds for which the other machines may take longer to write, beside ten times this machine's pause."""
_ABSENT = 3
"""So many answers have to miss a rank. It writes its tick to the page a moment before it asks for a slot."""


class Comparison:
    """Any thread may call its methods."""

    def __init__(self, driver: Driver, network: Network) -> None:
        self._driver, self._network = driver, network
        network.handlers[GetReplicas] = self._replicas
        self._written: dict[tuple[str, int], dict[int, tuple[str, tuple[Replica, ...]]]] = {}
        """By start and tick, the place in the script and the replicas of each local rank."""
        self._posting, self._posted = threading.Lock(), ("", -1)

    def add(self, tick: int, rank: int, written: Written) -> None:
        """A local rank has written a savepoint. The caller has the driver's lock."""
        self._written.setdefault((self._driver.state.ring.name, tick), {})[rank] = written.place, written.replicas
        for key in list(self._written)[:-_KEPT]:
            del self._written[key]
        if written.replicas:
            self._driver.lock.notify_all()

    def groups(self, tick: int) -> dict[str, tuple[int, ...]]:
        """Once all local ranks have written: the ranks of each model that this machine has to compare."""
        state = self._driver.state
        written = self._written.get((state.ring.name, tick), {})
        if len(written) < len(state.ranks):
            return {}
        return {each.model: each.group for _, own in written.values() for each in own if each.group and each.digest}

    def compare(
        self, state: Launcher, tick: int, written: Written, groups: Mapping[str, tuple[int, ...]]
    ) -> Finding | str | None:
        """Wait for the other machines, and tell all of a difference. Call it without the driver's lock.

        Returns:
            The difference; None if there is none; or why the replicas cannot be compared.
        """
        try:
            found = self._gather(state, tick, written, {rank for group in groups.values() for rank in group})
        except OSError as error:
            return str(error)
        ring, step = state.ring, state.rounds.facts.step
        finding = replicas.find([each for each in found if each.model in groups], step, hosts_of(state))
        with self._posting, suppress(OSError):
            is_outdated = self._posted[0] == ring.name and self._posted[1] > tick
            if not is_outdated:
                self._posted = ring.name, tick
                if finding != self._driver.board.get(ring.place, Kind.DRIFT):
                    self._network.ask(state, Post(ring.place, Kind.DRIFT, finding))
        return finding

    def _gather(self, state: Launcher, tick: int, written: Written, ranks: set[int]) -> tuple[Replica, ...]:
        driver, misses = self._driver, 0
        deadline = driver.clock() + _PATIENCE + 10 * written.pause
        while True:
            reply = self._network.ask(state, GetReplicas(tick, written.place), ranks)
            if not (missing := ranks.intersection(reply.coming + reply.absent)):
                return reply.replicas
            misses += not missing.isdisjoint(reply.absent)
            if misses >= _ABSENT or driver.clock() > deadline:
                raise TimeoutError(f"rank {min(missing)} has not written that savepoint")

    def _replicas(self, question: GetReplicas) -> Reply:
        driver = self._driver
        with driver.lock:
            key, start = (driver.state.ring.name, question.tick), driver.start
            driver.lock.wait_for(lambda: len(self._written.get(key, ())) >= len(start.rows), _LONG_POLL)
            written, rounds = self._written.get(key, {}), driver.state.rounds
            busy = {each.asked.rank for each in rounds.waiting}
            busy.update(rounds.ledger.round.writing if rounds.ledger.round else ())
            coming, absent = list[int](), list[int]()
            for local, (rank, row) in enumerate(zip(start.ranks, start.rows, strict=True)):
                if local not in written:
                    may_come = row[TICK] < question.tick or (row[TICK] == question.tick and local in busy)
                    (coming if may_come and start.begun else absent).append(rank)
            found = tuple(each for place, own in written.values() if place == question.place for each in own)
            return Reply(replicas=found, coming=tuple(coming), absent=tuple(absent))
