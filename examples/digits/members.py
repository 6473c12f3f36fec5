"""Runs the demo on an etcd cluster of three members, and kills some of them during the training."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coxless_traces.testkit.local_etcd import LocalEtcd

MEMBERS = 3
LEADER, OTHER = "the leader", "another member"
# The share of the updates after which a member is killed, and which one. It comes back after AWAY seconds, so two
# members are always alive.
KILLS = ((0.08, LEADER), (0.3, OTHER), (0.6, LEADER))
AWAY = 3.0  # seconds


class MemberKills:
    """Kills members of the etcd cluster during the run, and restarts them."""

    def __init__(self, cluster: LocalEtcd, steps: int, tell: Callable[[str], None]) -> None:
        self.address = cluster.address("digits")
        self.done: list[str] = []
        self._cluster = cluster
        self._due = [(int(part * steps), who) for part, who in KILLS]
        self._away: tuple[int, float] | None = None
        self._tell = tell

    def look(self, updates: int) -> None:
        """Kill or restart an etcd server if that is due after this many optimizer `updates`. Never blocks."""
        if self._away is not None:
            number, until = self._away
            if time.monotonic() < until:
                return
            self._cluster.start_member(number)
            self._away = None
            self._tell(f"member {number} of etcd [green]is started again[/]")
        elif self._due and updates >= self._due[0][0]:
            leader = self._cluster.leader()
            if leader is None:  # the cluster is electing one
                return
            _, who = self._due.pop(0)
            number = leader if who == LEADER else (leader + 1) % MEMBERS
            self._cluster.kill(number)
            self._away = number, time.monotonic() + AWAY
            self.done.append(f"{who} after update {updates}")
            self._tell(f"member {number} of etcd, {who}, [red]is killed[/]")

    @property
    def all_done(self) -> bool:
        return not self._due


@contextmanager
def etcd(steps: int, tell: Callable[[str], None]) -> Iterator[MemberKills]:
    """Start a local etcd cluster, and yield a killer of its servers. Raises CoxlessError if etcd is not installed."""
    from coxless_traces.testkit.local_etcd import LocalEtcd

    with LocalEtcd(MEMBERS) as cluster:
        yield MemberKills(cluster, steps, tell)
