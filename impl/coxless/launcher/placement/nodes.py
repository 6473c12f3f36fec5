"""The launchers of a job, as the store shows them: each holds the key of its node rank, and writes it every second.

This gives a launcher a node rank where nothing else does, and tells when the others have ended. The crew's protocol
reads none of it.
"""

import os
import re
import socket
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple, Self

from coxless.protocol.text import printable
from coxless.protocol.values import LEFT, Member
from coxless.runtime.failure_detector import FailureDetector
from coxless.stores.connection import Connection

BEAT = 1.0
"""Seconds between two writes of a launcher."""
_SETTLE = 3 * BEAT
"""For so long (s) a newcomer only reads: in a store that was restarted, the keys of live launchers are missing."""


def key_of(node: int) -> str:
    """The key of a node rank, after the prefix of the run."""
    return f"launcher_of_node_{node}"


class Launcher(NamedTuple):
    """The value of a key, unless it is `left`."""

    nodes: int
    ranks: int
    token: str
    beat: int
    host: str

    @classmethod
    def here(cls, nodes: int, ranks: int) -> Self:
        """This process, as a launcher of `ranks` ranks on each of `nodes` machines."""
        return cls(nodes, ranks, os.urandom(4).hex(), 0, re.sub(r"[^!-~]", "?", socket.gethostname()) or "?")

    @classmethod
    def parse(cls, text: str | None) -> Self | None:
        """None for a key that names no launcher."""
        found = re.fullmatch(r"([0-9]{1,9}) ([0-9]{1,9}) (\w+) ([0-9]{1,18}) (\S{1,255})", text or "")
        return found and cls(int(found[1]), int(found[2]), found[3], int(found[4]), printable(found[5]))

    def __str__(self) -> str:
        return " ".join(map(str, self))


def candidates(
    me: Launcher, wanted: int | None, first: Mapping[int, str | None], now: Mapping[int, str | None], silent: set[int]
) -> list[int]:
    """The node ranks that a launcher may take, the best first; none while it has to watch for longer.

    Args:
        me: the launcher that asks.
        wanted: the node rank that it prefers.
        first: the value of each key when it began to watch.
        now: their values now.
        silent: those that have not changed for the heartbeat timeout.

    Raises:
        ValueError: a live launcher has another idea of the job's size, or all node ranks are held by live ones.
    """
    held = {node: launcher for node, text in now.items() if (launcher := Launcher.parse(text))}
    live = {node: launcher for node, launcher in held.items() if now[node] != first[node] and node not in silent}
    for other in live.values():
        if (other.nodes, other.ranks) != (me.nodes, me.ranks):
            raise ValueError(
                f"the launcher on {other.host} runs {other.ranks} ranks on each of {other.nodes} machines, and this "
                f"one {me.ranks} on each of {me.nodes}: give the same --nnodes and --nproc-per-node everywhere"
            )
    if len(live) == me.nodes:
        hosts = ", ".join(launcher.host for launcher in list(live.values())[:8]) + (", …" if len(live) > 8 else "")
        raise ValueError(
            f"the job has all its {me.nodes} machines already ({hosts}): stop one of them first, or give another "
            "job another --rdzv-id and store"
        )
    free = [node for node in now if node not in held or node in silent]
    return sorted(free, key=lambda node: (node in held, node != wanted, node))


class Watch:
    """Reads the keys of some node ranks again and again, and tells which are silent."""

    def __init__(self, connection: Connection, nodes: int, timeout: float) -> None:
        self._connection = connection
        self._detector = FailureDetector(timeout=timeout, longest_gap=timeout / 2)
        self.pause = 0.2 + nodes / 50
        """Seconds between two reads, so that the store's load does not grow with the square of the machines."""
        self.values: dict[int, str | None] = dict.fromkeys(range(nodes))
        self.silent: set[int] = set()

    def read(self) -> None:
        """Raises ConnectionBroken."""
        self.values = {node: self._connection.read(key_of(node)) for node in self.values}
        now = time.monotonic()
        self.silent = {
            node for node, text in self.values.items() if self._detector.observe(Member(node, 0, "0"), text, now)
        }

    def running(self) -> dict[int, str]:
        """The hosts of the launchers that have neither ended nor fallen silent."""
        launchers = {node: Launcher.parse(text) for node, text in self.values.items() if node not in self.silent}
        return {node: launcher.host for node, launcher in launchers.items() if launcher}

    def seen(self) -> int:
        """How many launchers have ever come."""
        return sum(text is not None for text in self.values.values())


def take(
    connection: Connection,
    me: Launcher,
    wanted: int | None,
    *,
    serves: bool,
    timeout: float,
    say: Callable[[str], None],
) -> int:
    """Take a node rank that is free, or whose launcher has been silent for `timeout` seconds.

    The launcher that `serves` the store takes one at once. So it is the same one after each of its restarts.

    Raises:
        ValueError: as `candidates`.
        ConnectionBroken: the store did not answer.
    """
    watch = Watch(connection, me.nodes, timeout)
    watch.read()
    first, told = watch.values, False
    if not serves:
        time.sleep(_SETTLE)
    while True:
        watch.read()
        free = candidates(me, wanted, first, watch.values, watch.silent)
        for node in free:
            if connection.compare_set(key_of(node), watch.values[node] or "", str(me)) == str(me):
                return node
        if not free and not told:
            told = True
            say(f"all {me.nodes} node ranks are taken: waiting up to {timeout:g} s for one whose launcher is gone")
        time.sleep(watch.pause)


def beat(connection: Connection, node: int, me: Launcher | None) -> None:
    """Write the key of a node rank; with None, give it up. Raises ConnectionBroken."""
    connection.set(key_of(node), LEFT if me is None else str(me))
    connection.ping()
