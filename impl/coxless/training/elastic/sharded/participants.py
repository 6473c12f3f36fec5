"""The rendezvous and the transfer between replicas: a rank deals only with those that hold the same shard."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch

from coxless.errors import StateLostError
from coxless.hosts import CrewOfHosts
from coxless.runtime.iteration import Iteration
from coxless.training.driver.participants import Participants, Transport
from coxless.training.elastic.sharded.sources import Held, sources, takers
from coxless.training.group.agreement import exchange_rows, halves
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.current_group import CurrentGroup
from coxless.training.group.epoch_group import EpochGroup, Watch
from coxless.training.machine.state import Plan, Replica, Status
from coxless.training.state.delta import Base
from coxless.training.state.handover import compare, hand_over
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Observer


class ShardedParticipants(Participants):
    """Whole replicas of `replica_size` ranks each."""

    def __init__(
        self,
        crew: CrewOfHosts,
        state: TrainingState,
        transport: Transport,
        observer: Observer,
        watch: Watch,
        stamp: Callable[[], int],
    ) -> None:
        """stamp: returns that of this rank's savepoint."""
        super().__init__(crew, state, transport, observer, watch)
        self._replica_size, self._stamp = crew.local.world.world_size, stamp
        self._same_shard = CurrentGroup(crew, backend=transport.backend, timeout=transport.timeout, watch=watch)
        self.held: list[Held | None] = []
        """What they had at their rendezvous, by index."""

    def rendezvous(self, iteration: IterationLike, mine: Status, *, compares: bool) -> tuple[Status, ...]:
        """See `Participants.rendezvous`."""
        rows = super().rendezvous(iteration, mine, compares=compares)
        stamps, _ = exchange_rows(self.group, halves(self._stamp()))
        self.held = [
            None
            if row.replica == Replica.TORN
            else Held(row.position, int(high) << 32 | int(low), row.replica == Replica.CURRENT)
            for row, (high, low) in zip(rows, stamps, strict=True)
        ]
        return rows

    def sync(
        self,
        iteration: IterationLike,
        plan: Plan,
        give: Callable[[], dict[str, Any]],
        load: Callable[[dict[str, Any]], None],
        base: Callable[[], Base] = Base,
    ) -> None:
        """Bring each rank to its shard of the furthest savepoint. All shards travel at once, in a group each.

        Raises DivergedError on all when holders of a shard differ, and what `hand_over` does.
        """
        assert isinstance(iteration, Iteration)
        started, size, held = time.monotonic(), self._replica_size, self.held
        states = self.weights(plan)
        holders = [index for index, each in enumerate(held) if each is not None and each.current]
        for shard in range(size):
            compare(iteration, [index for index in holders if index % size == shard], states)
        if (givers := sources(held, size)) is None:
            raise StateLostError(f"no participant has all that belongs to position {plan.source.position}")
        groups = [[giver, *takers(held, giver, size)] for giver in givers]
        if all(len(each) == 1 for each in groups):
            return
        mine = groups[iteration.index % size]

        def take(state: dict[str, Any]) -> dict[str, Any]:
            load(state)
            return self._state.state_dict()

        roll_call = RollCall(self.group)
        try:
            if iteration.index in mine and len(mine) > 1:
                among = _among(iteration, mine, f"shard{iteration.index % size}")
                group = self._same_shard.meet(among)
                group.progressed = roll_call.busy
                own = base() if among.index else Base()
                own.before_write = None  # a stale shard may be the last one of its savepoint
                hand_over(group, among, 0, give=give, take=take if among.index else None, device=self.device, base=own)
            roll_call.wait_for_all()  # nobody closes a group from which another rank still reads
        finally:
            self._same_shard.part(iteration)
        seconds = time.monotonic() - started
        if iteration.index in mine[1:]:
            details = {"seconds": seconds, "source": mine[0], "position": self._state.position}
            self._observer("received", iteration, details)
        self._observer("shared", iteration, {"seconds": seconds})


class RollCall:
    """Lets ranks wait for transfers that they have no part in, for as long as those make progress.

    All ranks sum, round by round, how many of them are busy. A busy one sends its rounds by the clock, and does not
    wait for them. So no round takes as long as the group's timeout, and all stop at the same one.
    """

    def __init__(self, group: EpochGroup, clock: Callable[[], float] = time.monotonic) -> None:
        self._group, self._clock, self._pause = group, clock, group.timeout / 4
        self._due = clock() + self._pause

    def busy(self) -> None:
        """This rank's transfer has made progress."""
        self._group.progressed()
        while self._clock() >= self._due:
            self._due += self._pause
            self._group.start_all_reduce(torch.ones(1, device="cpu"))

    def wait_for_all(self) -> None:
        """This rank is done. Returns when all are."""
        while True:
            self._group.all_reduce(busy := torch.zeros(1, device="cpu"))
            if not busy.item():
                return
            self._group.progressed()


def _among(iteration: Iteration, indices: list[int], name: str) -> Iteration:
    """The iteration as if only these took part, in this order, under a name of their own."""
    return iteration._replace(
        epoch=f"{iteration.epoch}:{name}",
        participants=tuple(iteration.participants[index] for index in indices),
        holders=tuple(iteration.holders[index] for index in indices),
        index=indices.index(iteration.index),
    )
