"""Restarts a script on plain torch.distributed as a whole, on all launchers, as torchrun does.

Its ranks meet through addresses that they leave in the store, under the same keys in each life. A rank that is
restarted alone reads old addresses, and nobody would answer at them. So the job runs in *rounds*:

1. A launcher whose rank has failed finds such keys in the store, and marks the round as broken.
2. Each launcher ends its ranks, and marks them as down.
3. When no rank is up, one launcher deletes the keys and begins the next round.

Keys that the script wrote itself stay. A round counts as a restart of each rank. If a rank has ended for good, all
launchers give up; for a lost launcher they wait --join-timeout.

A launcher stops taking part as soon as one of its ranks has joined a crew, unless its ranks are a sharded replica.
"""

import logging
import os
import re
import time
from collections.abc import Iterable
from dataclasses import dataclass

from coxless.launcher.events import Kind
from coxless.launcher.rank import Rank
from coxless.stores.connection import Connection

logger = logging.getLogger(__name__)

ROUND = "torch_round"
"""A random name, with a suffix while the round is broken. It is missing in the first round."""
_BROKEN, _CLEANING = " broken", " cleaning "
UP, DOWN, ENDED = "up", "down", "ended"
"""The marks of a rank: it may have a process; it has none; it has none, and will not be started again."""

# `init_process_group` puts "default_pg/" before the group's name and the device, unless it is given a store.
_OF_TORCH = re.compile(r"default_pg/|\w+//\w+//|store_based_barrier_key")
_VERDICT_WITHIN = 3.0
"""Seconds after which a rank that is due is restarted alone, if the store has not told whether it may be."""


def mark_key(rank: int) -> str:
    """The key of a rank's mark."""
    return f"torch_round_of_rank_{rank}"


@dataclass
class Break:
    """The time between two rounds, as one launcher sees it."""

    since: float
    down: bool = False
    """No rank has a process here. The supervisor's thread sets it."""
    first: bool = False
    """No rank has run here yet."""
    hopeless: str = ""
    """Why there will be no next round."""
    told: bool = False


class ProcessGroups:
    """One launcher's part. Methods with a connection are the watcher's, and raise ConnectionBroken."""

    def __init__(self, ranks: Iterable[Rank], world_size: int, patience: float) -> None:
        """`patience`: how long (s) to wait for the ranks of other launchers to be down."""
        self.broken: Break | None = None
        self.despite_a_crew = False
        self.first_rank = 0
        """The number in the job of the group's rank 0."""
        self._ranks = list(ranks)
        self._world_size = world_size
        self._patience = patience
        self._round = ""
        self._takes_part = False
        self._cleared: dict[int, float | None] = {}
        """For each rank, the `restart_at` of the restart that may be made."""

    # --- In the supervisor's thread

    def end_ranks(self, grace: float) -> bool:
        """Between two rounds, end the ranks here. Returns True once for each break."""
        if (broken := self.broken) is None:
            return False
        for rank in self._ranks:
            if broken.hopeless:
                rank.give_up(broken.hopeless)
            elif not broken.down:
                rank.regroup(grace)
        broken.down = all(rank.process is None for rank in self._ranks)
        told, broken.told = broken.told, True
        return not told

    def undecided(self, rank: Rank) -> bool:
        """Whether the rank waits for a restart, and it takes a look at the store to know of which kind."""
        due = rank.restart_at
        return due is not None and self._takes_part and not self._joined and self._cleared.get(rank.number) != due

    def may_restart(self, rank: Rank, now: float) -> bool:
        """Whether the rank's restart is due, and may be made."""
        if rank.restart_at is None or now < rank.restart_at:
            return False
        return (not self.undecided(rank) or now > rank.restart_at + _VERDICT_WITHIN) and self.broken is None

    @property
    def _joined(self) -> bool:
        return not self.despite_a_crew and any(rank.joined for rank in self._ranks)

    # --- In the watcher's thread

    def begin(self, connection: Connection) -> None:
        """Before the first ranks are started. Then call `look` until `broken` is None."""
        self._round = connection.read(ROUND) or ""
        ran_before = any(connection.read(mark_key(rank.number)) for rank in self._ranks)
        if (ran_before or len(self._ranks) == self._world_size) and _keys_of_torch(connection):
            self._break(connection)
        self._takes_part, self.broken = True, Break(time.monotonic(), down=True, first=True, told=True)

    def look(self, connection: Connection) -> None:
        """Take the next step."""
        if self.broken is not None:
            if self.broken.down and not self.broken.hopeless:
                self._await_round(connection, self.broken)
        elif self._takes_part and self._joined:
            self._withdraw(connection)
        elif self._takes_part:
            self._follow_round(connection)

    def _follow_round(self, connection: Connection) -> None:
        failed = {rank.number: rank.restart_at for rank in self._ranks if self.undecided(rank)}
        if failed and _keys_of_torch(connection):
            self._break(connection)
        present = connection.read(ROUND) or ""
        if not present and self._round:  # the store has lost its data
            self._round = ""
            self._mark(connection, UP)
        if present != self._round:
            self.broken = Break(time.monotonic())
        else:
            self._cleared |= failed

    def _break(self, connection: Connection) -> None:
        if " " not in self._round:
            connection.compare_set(ROUND, self._round, self._round + _BROKEN)

    def _await_round(self, connection: Connection, broken: Break) -> None:
        present = connection.read(ROUND) or ""
        lost = [rank.number for rank in self._ranks if rank.ended is Kind.GAVE_UP]
        if lost:
            broken.hopeless = self._without(lost[0], "will not be restarted")
            self._mark(connection, ENDED)
        elif " " not in present:
            # Mark, then read: whoever breaks this round later sees the marks.
            self._mark(connection, UP)
            if (connection.read(ROUND) or "") == present:
                self._cleared = {rank.number: rank.restart_at for rank in self._ranks}
                self._round, self.broken = present, None
        else:
            self._mark(connection, DOWN)
            self._await_others(connection, broken, present)

    def _await_others(self, connection: Connection, broken: Break, present: str) -> None:
        marks = [connection.read(mark_key(rank)) for rank in range(self._world_size)]
        late = time.monotonic() - broken.since > self._patience
        if not broken.first and ENDED in marks:
            broken.hopeless = self._without(marks.index(ENDED), "has ended for good")
        elif not broken.first and UP in marks and late:
            broken.hopeless = self._without(marks.index(UP), f"has a launcher that was silent for {self._patience:g} s")
        elif late or (UP not in marks and present.endswith(_BROKEN)):
            name = os.urandom(8).hex()
            if connection.compare_set(ROUND, present, _CLEANING + name) == _CLEANING + name:
                for key in [*_keys_of_torch(connection), *map(mark_key, range(self._world_size))]:
                    connection.delete(key)
                connection.compare_set(ROUND, _CLEANING + name, name)
        elif broken.first and broken.told and UP in marks and time.monotonic() - broken.since > _VERDICT_WITHIN:
            broken.told = False
            logger.warning(
                "the store has the keys of an earlier process group: waiting for at most %g s for the launcher of "
                "rank %d to end its part of it. Wait, or stop that launcher",
                *(self._patience, marks.index(UP)),
            )

    def end(self, connection: Connection, *, stopped: bool) -> None:
        """After the last process has ended. `stopped`: by a signal, so another launcher may take these ranks."""
        if not self._takes_part:
            return
        if self._joined or not (self.broken or _keys_of_torch(connection)):
            self._withdraw(connection)
        else:
            self._mark(connection, DOWN if stopped else ENDED)

    def _withdraw(self, connection: Connection) -> None:
        for rank in self._ranks:
            if not rank.taken_by:
                connection.delete(mark_key(rank.number))
        self._takes_part = False

    def _mark(self, connection: Connection, mark: str) -> None:
        for rank in self._ranks:
            if not rank.taken_by:
                connection.set(mark_key(rank.number), mark)
        connection.ping()

    def _without(self, rank: int, why: str) -> str:
        return f"a process group of torch.distributed needs all ranks, and rank {self.first_rank + rank} {why}"


def _keys_of_torch(connection: Connection) -> list[str]:
    return [key for key in connection.list_keys() if _OF_TORCH.match(key)]
