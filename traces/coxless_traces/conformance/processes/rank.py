"""The process of a rank: it calls `coxless.join` and `advance` when it is told to, and reports each iteration."""

import os
import pickle
import sys
import time
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Literal, NamedTuple

import coxless
from coxless.protocol import Operation, RankState
from coxless.runtime.crew.crew import Crew
from coxless.runtime.crew.internals import driver_of
from coxless_traces.testkit.faults import reached

_POLL = 0.002
HELD, PASSED = "held", "passed"
"""A rank's reports: `HELD` once it has written its vote at a barrier and paused, `PASSED` after an order to `pass`."""


class Seen(NamedTuple):
    """An iteration as a rank reports it, for comparison with the model.

    `participants` are its ranks, and `holders` those with an up-to-date model. `committed` says whether the update of
    the previous iteration counts.
    """

    iteration: int
    participants: tuple[int, ...]
    holders: tuple[int, ...]
    committed: bool


class Order(NamedTuple):
    """A command from the replay to the process of a rank."""

    what: Literal["advance", "pass", "end"]
    """`advance` calls `Crew.advance`, or resumes a paused call. `pass` triggers the fault injection point `step`."""
    step: int = 0
    ok: bool = True
    hold: Literal["participant", "joiner"] | None = None
    """Makes the process pause once it has written its vote at the barrier, if it has this role. None: no pause."""


class Mailbox:
    """A queue of messages between two processes, in a folder. It outlives a killed process."""

    def __init__(self, folder: Path, name: str) -> None:
        self._stem, self._count = folder / name, 0

    def put(self, message: object) -> None:
        unfinished = self._stem.with_suffix(".part")
        unfinished.write_bytes(pickle.dumps(message))
        while self._next.exists():
            self._count += 1
        unfinished.rename(self._next)

    def get(self) -> object:
        """Return the next unread message and mark it as read, or return None if there is none yet."""
        if not self._next.exists():
            return None
        message = pickle.loads(self._next.read_bytes())
        self._count += 1
        return message

    @property
    def _next(self) -> Path:
        return self._stem.with_suffix(f".{self._count}")


def take_part(folder: Path, min_ranks: int, heartbeat_timeout: timedelta) -> None:
    """Run one rank of a replay on real processes: join the crew and advance on command, until told to end.

    Commands arrive as files in `folder`. The rank reports its process id and each iteration the same way.
    """
    orders, reports = Mailbox(folder, f"to{os.getpid()}"), Mailbox(folder, f"from{os.environ['RANK']}")

    def await_advance() -> Order:
        while True:
            while not isinstance(order := orders.get(), Order):
                time.sleep(_POLL)
            if order.what == "advance":
                return order
            if order.what == "end":
                sys.exit()
            reached("step", order.step)
            reports.put(PASSED)

    def advance(crew: Crew, order: Order) -> None:
        held, observers = False, driver_of(crew).observers

        def hold(state: RankState, operation: Operation, _: object) -> None:
            nonlocal held
            signed = operation.step == "sign" and (state.record.attention or state.flag == "o")
            role = "participant" if state.is_member else "joiner"
            if not held and role == order.hold and (signed or operation.step == "raise_attention"):
                held = True
                reports.put(HELD)
                await_advance()

        with ExitStack() as stack:
            if order.hold:  # only then, since an observer turns the fast path off
                observers.append(hold)
                stack.callback(observers.remove, hold)
            iteration = crew.advance(order.ok)
        ranks = tuple(member.rank for member in iteration.participants)
        holders = tuple(rank for rank, holds in zip(ranks, iteration.holders, strict=True) if holds)
        reports.put(Seen(iteration.number, ranks, holders, iteration.committed))

    reports.put(os.getpid())
    order = await_advance()
    with coxless.join(
        min_ranks=min_ranks,
        heartbeat_interval=heartbeat_timeout / 20,
        heartbeat_timeout=heartbeat_timeout,
        join_timeout=timedelta(milliseconds=1),  # no founder goes on before all have signed
    ) as crew:
        while True:
            advance(crew, order)
            order = await_advance()
