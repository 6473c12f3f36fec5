"""The launchers of a job, as the store shows them: each holds the key of its node rank, and writes it every second.

This gives a launcher a node rank where nothing else does, and tells when the others have ended. The crew's protocol
reads none of it. Spares hold the keys after the last node rank.
"""

import math
import os
import re
import socket
import time
from collections.abc import Callable
from typing import NamedTuple, Self

from coxless.protocol.text import printable
from coxless.protocol.values import MOST_RANKS, Member
from coxless.protocol.version import OLDEST_PEER
from coxless.runtime.failure_detector import FailureDetector
from coxless.stores.connection import ATTEMPT_LIMIT, Connection

BEAT = 1.0
"""Seconds between two writes of a launcher."""
FIXED, MET, STOPPING = "fixed", "met", "stopping"
"""Flags of a launcher: it was given this node rank; it has seen the next node's launcher alive; a signal has come."""
ADMITS = "admits"
"""A flag of a launcher whose job does not end with another launcher's failure: it has not trained with savepoints."""
_PEER = "peer"
NOT_STARTED = 2
"""The exit code of a launcher that has started no rank, perhaps since another one still runs them."""


def key_of(node: int) -> str:
    """The key of a node rank, after the prefix of the run."""
    return f"launcher_of_node_{node}"


class Launcher(NamedTuple):
    """The value of a key, while its launcher runs."""

    nodes: int
    ranks: int
    token: str
    beat: int
    host: str
    flags: frozenset[str] = frozenset()
    """They are written as a part of the token."""
    oldest_peer: str = OLDEST_PEER
    """The oldest coxless version that this launcher works with; "" if it names none. It must be equal across a job."""

    @classmethod
    def here(cls, nodes: int, ranks: int) -> Self:
        """This process, as a launcher of `ranks` ranks on each of `nodes` machines."""
        return cls(nodes, ranks, os.urandom(4).hex(), 0, re.sub(r"[^!-~]", "?", socket.gethostname()) or "?")

    @classmethod
    def parse(cls, text: str | None) -> Self | None:
        """None for a key that names no launcher."""
        found = re.fullmatch(r"([0-9]{1,9}) ([0-9]{1,9}) (\w+) ([0-9]{1,18}) (\S{1,255})", text or "")
        if found is None:
            return None
        token, *flags = found[3].split("_")
        peer = next((each for each in flags if each.startswith(_PEER)), "")
        rest = printable(found[5]), frozenset(flags) - {peer}, peer.removeprefix(_PEER).replace("x", ".")
        return cls(int(found[1]), int(found[2]), token, int(found[4]), *rest)

    def flagged(self, flag: str, holds: bool) -> Self:
        """With the flag added, if it holds."""
        return self._replace(flags=self.flags | {flag}) if holds else self

    def __str__(self) -> str:
        peer = [_PEER + self.oldest_peer.replace(".", "x")] if self.oldest_peer else []
        return f"{self.nodes} {self.ranks} {'_'.join([self.token, *sorted(self.flags), *peer])} {self.beat} {self.host}"


class Left(NamedTuple):
    """The value of a key after its launcher has ended."""

    token: str
    code: int
    vacates: bool = False
    """A spare may take its place."""

    @classmethod
    def parse(cls, text: str | None) -> Self | None:
        """None for any other value."""
        found = re.fullmatch(r"(left|vacated) (\w+) ([0-9]{1,3})", text or "")
        return found and cls(found[2], int(found[3]), found[1] == "vacated")

    def __str__(self) -> str:
        return f"{'vacated' if self.vacates else 'left'} {self.token} {self.code}"


class Watch:
    """Reads the keys of some node ranks again and again, and tells which are silent."""

    def __init__(self, connection: Connection, nodes: int, timeout: float) -> None:
        self._connection = connection
        self._detector = FailureDetector(timeout=timeout, longest_gap=timeout / 2)
        self._read_at = self._deaf_until = time.monotonic()
        self.pause = 0.2 + nodes / 50
        """Seconds between two reads, so that the store's load does not grow with the square of the machines."""
        self.values: dict[int, str | None] = dict.fromkeys(range(nodes))
        self.silent: set[int] = set()

    def read(self) -> None:
        """Raises ConnectionBroken or StoreUnreachableError, and may be called again after that."""
        if self._connection.broken:
            self._connection.reconnect(time.monotonic() + BEAT)
            # The longer the store was away, the later the others may find it again.
            self._deaf_until = time.monotonic() + min(time.monotonic() - self._read_at, ATTEMPT_LIMIT)
        self.values = {node: self._connection.read(key_of(node)) for node in self.values}
        self._read_at = now = time.monotonic()
        if now < self._deaf_until:
            self._detector.forget_all_but(set())
        self.silent = {
            node for node, text in self.values.items() if self._detector.observe(Member(node, 0, "0"), text, now)
        }

    def running(self, tokens: tuple[str, ...] | None = None) -> dict[int, str]:
        """The hosts of the launchers that have neither ended nor fallen silent. tokens: only of these."""
        launchers = {node: Launcher.parse(text) for node, text in self.values.items() if node not in self.silent}
        return {node: e.host for node, e in launchers.items() if e and (tokens is None or e.token in tokens)}

    @property
    def missing(self) -> set[int]:
        """The node ranks that no launcher has ever taken in this store."""
        return {node for node, text in self.values.items() if text is None}


class Census:
    """Which launchers are alive, from a look at all their keys now and then. One thread at a time calls `look`."""

    def __init__(self, nodes: int, timeout: float) -> None:
        """timeout: the seconds of silence after which a launcher counts as lost."""
        self.holders: dict[int, str] = {}
        """The token of the launcher of each node rank; "" if it has ended or is lost. A missing key has none."""
        self.lost: tuple[int, ...] = ()
        """The node ranks whose launchers are silent, or have not come for as long."""
        self._nodes, self._timeout, self._looked_at = nodes, timeout, -math.inf
        self._watch: tuple[Connection, Watch] | None = None
        self._texts: dict[int, str | None] = {}

    def look(self, connection: Connection, *, often: bool) -> None:
        """Read the keys if that is due: in a large job seldom, unless `often`. Raises as `Watch.read`."""
        if time.monotonic() - self._looked_at < (BEAT / 2 if often else self._nodes * BEAT / 8):
            return
        if self._watch is None or self._watch[0] is not connection:
            self._watch = connection, Watch(connection, self._nodes, self._timeout)
        watch, self._looked_at = self._watch[1], time.monotonic()
        was_lost = {node: self._texts.get(node) for node in self.lost}
        watch.read()
        self._texts = watch.values
        silent = watch.silent | {node for node, text in was_lost.items() if text and text == watch.values[node]}
        launchers = {node: Launcher.parse(text) for node, text in watch.values.items() if text or node in silent}
        self.holders = {node: each.token if each and node not in silent else "" for node, each in launchers.items()}
        self.lost = tuple(node for node in sorted(silent) if not Left.parse(watch.values[node]))


class NodeKey:
    """The store key of a node rank, which its launcher keeps up to date until a successor takes it."""

    def __init__(self, connection: Connection, node: int) -> None:
        self._connection, self._key = connection, key_of(node)
        self._replaced = False

    def write(self, value: Launcher | Left) -> None:
        """Write the key, unless a successor has it. Raises ConnectionBroken."""
        text = self._connection.read(self._key)
        if (holder := Launcher.parse(text) or Left.parse(text)) is not None:
            withdrew = isinstance(holder, Left) and holder.code == NOT_STARTED
            self._replaced = holder.token != value.token and not withdrew
        if not self._replaced:
            self._connection.compare_set(self._key, text or "", str(value))


def take(connection: Connection, node: int, seen: str | None, me: Launcher) -> bool:
    """Take a key, if it still holds what was seen there. Raises ConnectionBroken."""
    return connection.compare_set(key_of(node), seen or "", str(me)) == str(me)


def spare_keys(read: Callable[[str], str | None], nodes: int) -> dict[int, str | None]:
    """The keys after the last node rank, up to the first that is missing."""
    found = {}
    for number in range(nodes, nodes + MOST_RANKS):
        found[number] = read(key_of(number))
        if found[number] is None:
            break
    return found


def write_spare(connection: Connection, nodes: int, value: Launcher | Left) -> None:
    """Write the key of this spare, or else a free one. Raises ConnectionBroken."""
    texts = spare_keys(connection.read, nodes)
    tokens = {number: launcher.token for number, text in texts.items() if (launcher := Launcher.parse(text))}
    number = min(texts, key=lambda each: (tokens.get(each) != value.token, each in tokens))
    connection.compare_set(key_of(number), texts[number] or "", str(value))
