"""The naive protocol, as generators that run on a real store.

**It does not work. Do not train with it.** It is here to show how it fails. It has six phases, and its keys carry
neither iteration nor incarnation. A `set` decides the race. It compares the wall clocks of different hosts. The winner
has six steps to perform while all others wait for it. traces/*.itf.json are its failures, and tests replay each on a
real TCPStore. docs/protocol.md says what replaces each of its parts in the library.
"""

import time
from collections.abc import Generator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

from torch.distributed import Store

from coxless.protocol.operations import Add, Append, Delete, Operation, Read, Set, Wait
from coxless.stores.connection import Connection

COUNTER = "global_iteration_counter"
READY = "global_iteration_ready"
ARRIVED = "global_iteration_barrier:arrived"
CONSENSUS = "global_iteration_barrier:consensus"

HEARTBEAT_INTERVAL = 5.0
HEARTBEAT_TIMEOUT = 30.0


def heartbeat(rank: int) -> str:
    """Return the key of a rank's heartbeat, which all processes of that rank share."""
    return f"heartbeat_{rank}"


def last_iteration(rank: int) -> str:
    """Return the store key that holds the last iteration number of `rank`, which it reads after a restart.

    The rank that increments the iteration counter writes this key for every rank.
    """
    return f"rank_{rank}_last_iteration"


class SendHeartbeat(NamedTuple):
    """An operation that sets the key heartbeat_{rank} to this host's wall clock. It has no reply."""

    step: str
    rank: int


class ReadHeartbeatAge(NamedTuple):
    """An operation that compares the time in the key heartbeat_{rank} with this host's wall clock.

    The reply is "fresh" if the heartbeat is at most 30 s old, "stale" if it is older, and None if it is missing.
    """

    step: str
    rank: int


NaiveOperation = Operation | SendHeartbeat | ReadHeartbeatAge
Steps = Generator[NaiveOperation, Any, int]


def advance(rank: int, world_size: int, iteration: int) -> Steps:
    """Yield the store operations by which a rank moves on from `iteration`, and return the next iteration's number."""
    yield SendHeartbeat("send_heartbeat", rank)  # phase 1
    yield Append("signal_arrival", ARRIVED, f"{rank},")  # phase 2
    while not (yield from every_active_rank_has_arrived(rank, world_size)):  # phase 3
        pass
    # Phase 4: the last writer wins, so several ranks can win one after the other.
    yield Set("set_consensus", CONSENSUS, str(rank))
    winner = yield Read("read_consensus", CONSENSUS)
    if winner == str(rank):
        return (yield from advance_as_winner(rank, world_size))  # phase 5
    while True:  # phase 6: it takes any value of `ready`, even one of an earlier round
        while not (yield Wait("await_ready", READY)):
            pass
        ready = yield Read("read_ready", READY)
        if ready is not None:
            return int(ready)


def every_active_rank_has_arrived(rank: int, world_size: int) -> Generator[NaiveOperation, Any, bool]:
    """Yield the store reads that poll the barrier once, and return whether all active ranks have arrived at it.

    A rank is active if its heartbeat is recent by the reader's clock (the naive design calls this step
    `get_active_ranks_for_coordination`). A rank without a heartbeat is not waited for, so the first to start is alone.
    """
    text = yield Read("read_arrived", ARRIVED)
    arrived = {int(number) for number in (text or "").split(",") if number}
    complete = rank in arrived
    for other in range(world_size):
        if other != rank:
            age = yield ReadHeartbeatAge("read_heartbeat", other)
            complete = complete and (age != "fresh" or other in arrived)
    return complete


def advance_as_winner(rank: int, world_size: int) -> Steps:
    """Yield the store operations by which the elected rank increments the iteration counter, and return its new value.

    The rank also publishes that value and resets the barrier. If it dies part-way, the other ranks can wait for ever.
    """
    number: int = yield Add("increment_global_iteration", COUNTER, 1)  # unconditionally
    for other in range(world_size):
        yield Set("record_iteration_for_rank", last_iteration(other), str(number))
    yield Delete("clear_global_iteration_ready", READY)
    yield Set("signal_global_iteration_ready", READY, str(number))
    yield Delete("clean_arrived", ARRIVED)  # this also deletes early arrivals for the next round
    yield Delete("clean_consensus", CONSENSUS)
    return number


def handle_rank_restart(rank: int) -> Steps:
    """Yield the store operations by which a restarted rank catches up, and return the iteration to train.

    The rank reads its own last iteration, sends a heartbeat, and reads the global counter, which wins if it exists. The
    naive design calls that last step `catch_up_restarting_rank`.
    """
    text = yield Read("read_last_iteration", last_iteration(rank))
    own = 0 if text is None else int(text)
    yield SendHeartbeat("send_heartbeat", rank)
    counter = yield Read("catch_up", COUNTER)
    return own if counter is None else int(counter)


@dataclass
class BlockingRank:
    """One rank of the naive protocol with blocking methods, which runs on a real store for demonstrations.

    `clock_offset` (s) is added to this host's wall clock.
    """

    store: Store
    rank: int
    world_size: int
    iteration: int = 0
    clock_offset: float = 0.0

    def __post_init__(self) -> None:
        self._connection = Connection(self.store)

    def advance(self, *, timeout: timedelta) -> int:
        """Move on to the next iteration without training, and return its number.

        Raises TimeoutError where the protocol would wait for ever.
        """
        self.iteration = self._run(advance(self.rank, self.world_size, self.iteration), timeout)
        return self.iteration

    def restart(self, *, timeout: timedelta) -> int:
        """Read the job's current iteration from the store as a restarted rank does, adopt it, and return its number.

        Raises TimeoutError if that takes longer than `timeout`.
        """
        self.iteration = self._run(handle_rank_restart(self.rank), timeout)
        return self.iteration

    def _run(self, steps: Steps, timeout: timedelta) -> int:
        deadline = time.monotonic() + timeout.total_seconds()
        try:
            operation = next(steps)
            while time.monotonic() < deadline:
                operation = steps.send(self.perform(operation))
        except StopIteration as stop:
            number: int = stop.value
            return number
        raise TimeoutError(
            f"rank {self.rank} has not come past {operation.step} within {timeout.total_seconds():g} s; "
            "in the naive protocol it would wait for ever"
        )

    def perform(self, operation: NaiveOperation) -> object:
        """Perform one operation on the real store, and return its reply."""
        connection, now = self._connection, time.time() + self.clock_offset
        match operation:
            case SendHeartbeat(_, rank):
                connection.set(heartbeat(rank), f"{now:.3f}")
            case ReadHeartbeatAge(_, rank):
                text = connection.read(heartbeat(rank))
                return None if text is None else "fresh" if now - float(text) <= HEARTBEAT_TIMEOUT else "stale"
            case Add(_, key, amount):
                return connection.add(key, amount)
            case Set(_, key, value):
                connection.set(key, value)
            case Append(_, key, value):
                connection.append(key, value)
            case Read(_, key):
                return connection.read(key)
            case Wait(_, key):
                return connection.wait(key, timedelta(milliseconds=200))
            case Delete(_, key):
                connection.delete(key)
            case _:
                raise AssertionError(f"the naive protocol has no {operation!r}")
        return None

    def close(self) -> None:
        """Close this rank's connection to the store."""
        self._connection.close()
