"""One rank: a protocol generator, and what the library's driver does around it, without a thread.

`Rank.run` is to the generators what `coxless.runtime.driver.Driver` is in the library. It asks the library's own
`Patience` how long to wait, and its own `Peers` whom to suspect.
"""

import math
from collections.abc import Callable, Generator
from datetime import timedelta
from typing import Any

from bench.scale.simulation.costs import Costs
from bench.scale.simulation.events import Events
from bench.scale.simulation.sharing import IsMonitor, Shared, SharingState
from bench.scale.simulation.store import LONG, Client, Store, Works
from coxless.protocol import Decision, Operation, keys
from coxless.protocol.operations import (
    Add,
    Append,
    Barrier,
    CompareSet,
    Delete,
    JoinTimedOut,
    Read,
    ReadHeartbeat,
    Set,
    Steps,
    Wait,
)
from coxless.runtime.failure_detector import FailureDetector
from coxless.runtime.patience import Patience
from coxless.runtime.peers import Peers
from coxless.runtime.permit_gate import PERMIT
from coxless_traces.simulation.network.tcp_store import CANCELED, STOP_WAITING

HEARTBEAT_TIMEOUT, JOIN_TIMEOUT = 30.0, 300.0
RUN = "simulated"
_FAST = frozenset({"arrive", "propose_same_epoch", "wake"})
"""The steps of an iteration without trouble."""

Asked = Generator[tuple[Any, ...], Any, Any]
"""Yields a command for the store, with its arguments, and gets the reply. The first item is how long (s) the rank waits
at most; None: as long as it takes."""


class _Looks:
    """The store as `Peers` sees it.

    It answers at once, and notes what was asked, so that the rank can spend the time for that afterwards.
    """

    def __init__(self, store: Store) -> None:
        self._data = store.server.data
        self.asked: list[str] = []

    def read(self, key: str) -> str | None:
        self.asked.append(key)
        value = self._data.get(key)
        return None if value is None else value.decode()


class Rank:
    """A process of a rank. It does one thing after another."""

    def __init__(
        self,
        number: int,
        size: int,
        *,
        events: Events,
        store: Store,
        costs: Costs,
        processors: Works,
        shared: Shared,
        background: Client,
        patience: timedelta,
    ) -> None:
        """The arguments after `size` are those of the whole crew. Over `background` the ranks delete keys."""
        self.state = SharingState(number, size, shared)
        self.waits = Patience(patience)
        self.alive = True
        self._events = events
        self._store = store
        self._costs = costs
        self._processors = processors
        self._looks = _Looks(store)
        detector = FailureDetector(timeout=HEARTBEAT_TIMEOUT, longest_gap=1.5)
        self._peers = Peers(self._looks, self.state, detector, join_timeout=JOIN_TIMEOUT)  # type: ignore[arg-type]
        self._client = Client(store, self._receive)
        self._background = background
        self._work: Asked | None = None
        self._done: Callable[[Rank], object] = id
        self._turn = 0
        """Grows with each command, so that a time limit knows whether it is still meant."""
        self._gave_up = False
        self._entered = -math.inf
        """When the advance before this one began; `-math.inf` if that had trouble."""
        self._quiet = False
        """Nothing has gone wrong in this advance so far."""
        self.ran_out = 0
        """How many times nobody has answered within the patience."""

    def begin(self, steps: Callable[[], Steps[Decision]], done: Callable[["Rank"], object]) -> None:
        """Run a generator of the protocol, and call `done` when it has reached a decision."""
        self._done = done
        self._work = self.run(steps())
        self._go_on(None)

    def kill(self) -> None:
        """The process ends. The server forgets its connection."""
        self.alive = False
        self._store.server.forget(self._client)  # type: ignore[arg-type]

    # --- the driver

    def run(self, steps: Steps[Decision]) -> Asked:
        """Carry out what the generator asks for, until it has decided."""
        began = self._events.now
        self.waits.begin_pauses()
        self._quiet = True
        try:
            operation = next(steps)
            while True:
                self._quiet = self._quiet and operation.step in _FAST
                operation = steps.send((yield from self._perform(operation)))
        except StopIteration:
            pass
        self._entered = began if self._quiet else -math.inf
        state, waits = self.state, self.waits
        k = state.record.iteration
        waits.begin_epoch(state.record.epoch, len(state.listed), k)
        if k >= waits.next_window:
            waits.end_window(k, began)
        for key in state.deletions:
            if not keys.is_rare(key):  # the others do not exist in a crew without trouble, and are deleted later
                self._store.send(self._background, "delete", key)
        state.deletions = []

    def _perform(self, operation: Operation | IsMonitor) -> Asked:
        """One operation, as the commands that the library's `Driver` and `Connection` make of it."""
        match operation:
            case Barrier(_, key, size):
                worked = self.state.flag == "o"
                patience = self.waits.at_barrier if worked else self.waits.next_pause(size)
                full = yield patience.total_seconds(), "barrier", key, size
                if worked and not full:
                    self.waits.ran_out()
                return full
            case Wait(_, key):
                state = self.state
                patience = self.waits.next_pause(len(state.listed)) if state.is_member else self.waits.longest
                return (yield patience.total_seconds(), "wait", [key])
            case CompareSet(step, key, expected, desired):
                if step in ("create_register", "restore_register"):
                    yield None, "compare_set", keys.RUN, b"", RUN.encode()
                elif step == "propose_new_epoch":
                    yield from self._read(PERMIT)
                return (yield None, "compare_set", key, expected.encode(), desired.encode()).decode()
            case Read(_, key):
                return (yield from self._read(key))
            case Set("wake") if self._quiet and self._events.now - self._entered < self.waits.unwoken:
                return None  # as in coxless.runtime.fast_path: nobody can be waiting for it
            case Set(_, key, value):
                yield None, "set", key, value.encode() if len(value) < LONG else self.state.shared.encoded(value)
            case Append(_, key, value):
                yield None, "append", key, value.encode()
            case Add(_, key, amount):
                if (yield from self._read(key)) is None:
                    yield None, "check", [key]
                return (yield None, "add", key, amount)
            case IsMonitor():
                return self._peers.monitors()
            case ReadHeartbeat(_, member):
                suspected = self._peers.monitors() and self._peers.goes_on_without(member)
                yield from self._spend_looks()
                return suspected
            case JoinTimedOut():
                timed_out = self._peers.join_timed_out(self._events.now)
                yield from self._spend_looks()
                return timed_out
            case Delete():
                raise AssertionError("the protocol leaves its deletions to the housekeeper")
        return None

    def _read(self, key: str) -> Asked:
        probe = keys.PROBE.encode()
        value = yield None, "compare_set", key, probe, probe
        return None if value == probe else self._text(value)

    def _text(self, value: bytes) -> str:
        """Decode a value. A long one is decoded once for all ranks."""
        return value.decode() if len(value) < LONG else self.state.shared.text(value)

    def _spend_looks(self) -> Asked:
        asked, self._looks.asked = self._looks.asked, []
        for key in asked:
            yield from self._read(key)

    # --- commands and replies

    def _go_on(self, reply: object) -> None:
        """Continue until the next command that has a reply."""
        work, send, client = self._work, self._store.send, self._client
        assert work is not None
        if not self.alive:
            return
        try:
            while True:
                patience, command, *arguments = work.send(reply)
                self._turn += 1
                send(client, command, *arguments)
                if patience is not None:
                    self._events.after(patience, self._runs_out, self._turn)
                if command not in ("set", "append"):
                    return
                reply = None
        except StopIteration:
            self._work = None
            self._done(self)

    def _runs_out(self, turn: int) -> None:
        """The patience is over. As the real client, it says so, and needs the answer to that."""
        if turn == self._turn and self.alive:
            self._gave_up = True
            self.ran_out += 1
            self._store.send(self._client, "cancel")

    def _receive(self, value: object) -> None:
        if self._gave_up:
            if value != CANCELED:  # the reply came after all, and crossed the cancellation
                return
            self._gave_up = False
            value = False
        elif value == STOP_WAITING:
            value = True
        self._turn += 1
        size = len(value) if isinstance(value, bytes) and len(value) > LONG else 0
        self._processors.work(self._costs.rank + size * self._costs.rank_byte, self._go_on, value)
