"""The driver of an elastic function where a replica is the ranks of a host, and each holds one shard of it."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Mapping
from typing import Any

from coxless.errors import CollectiveError, StateLostError, StateMismatchError
from coxless.hosts import CrewOfHosts
from coxless.training.driver import crew_effects, recovery
from coxless.training.driver.participants import Transport
from coxless.training.elastic.driver.driver import ElasticDriver
from coxless.training.elastic.entry import Savepoint
from coxless.training.elastic.options import Options
from coxless.training.elastic.sharded.label import Label, Labelled, label_of
from coxless.training.elastic.sharded.lookout import HostLookout
from coxless.training.elastic.sharded.participants import ShardedParticipants
from coxless.training.elastic.sharded.sources import NO_STAMP, incomplete_position
from coxless.training.elastic.sharded.storage import ShardedStorage
from coxless.training.group.bucket import BUCKET_BYTES
from coxless.training.machine import state as machine
from coxless.training.machine.state import Event, Kind, Phase, Replica

logger = logging.getLogger(__name__)


class ShardedDriver(ElasticDriver):
    """One rank's machine. The crew of hosts admits only whole replicas, and lists them as holders only as a whole."""

    crew: CrewOfHosts
    participants: ShardedParticipants
    storage: ShardedStorage

    def __init__(self, crew: CrewOfHosts, options: Options) -> None:
        super().__init__(crew, options, crew.world.world_size)
        self.replica_size, self._shard = crew.local.world.world_size, crew.local.rank
        transport = Transport("gloo", self._timeout, BUCKET_BYTES, None)
        self.participants = ShardedParticipants(crew, self.state, transport, self.observer, self.watch, self._stamp)
        folder = None if self.storage.saver is None else self.storage.saver.checkpoints.folder
        self.storage = ShardedStorage(self.state, crew, folder, options, patience=self._timeout.total_seconds() / 2)
        self._usual_sync = self.effects[Phase.SYNC]
        self.effects |= {
            Phase.RENDEZVOUS: lambda _: self._meet(),
            Phase.SYNC: lambda _: self._sync(),
            Phase.FAIL: lambda _: self._fail(),
        }

    def lookout(self) -> HostLookout:
        """See `ElasticDriver.lookout`."""
        return HostLookout(self.crew)

    # -- whose shard a state is

    def keep(self, savepoint: Savepoint) -> None:
        """See `Entry.keep`."""
        iteration = self.crew.iteration
        assert iteration is not None
        commit = hashlib.sha256(f"{self.crew.run_id} {iteration.participants[0]} {iteration.epoch}".encode())
        stamp = 1 + int.from_bytes(commit.digest()[:7], "big")
        super().keep(Labelled(savepoint, Label(self._shard, self.replica_size, stamp)))

    def restored(self, savepoint: Savepoint) -> None:
        """See `Entry.restored`."""
        super().restored(Labelled(savepoint, Label(self._shard, self.replica_size, self._stamp())))

    def _stamp(self) -> int:
        savepoint = self.state.savepoint
        if isinstance(savepoint, Labelled):
            return savepoint.label.stamp
        label = label_of(None if savepoint is None else savepoint.state_dict())
        return NO_STAMP if label is None else label.stamp

    def load(self, state: Mapping[str, Any], *, holds: bool = False) -> None:
        """See `Context.load`. Raises StateMismatchError for another rank's shard."""
        label = label_of(state.get("shared"))
        if "shared" in state and (label is None or label[:2] != (self._shard, self.replica_size)):
            if "final" not in state:
                theirs = "a whole model" if label is None else f"shard {label.shard} of {label.shards}"
                raise StateMismatchError(f"this rank holds shard {self._shard} of {self.replica_size}, not {theirs}")
            state = {"position": state["position"]}  # it came with the journal of a call that is not entered again
        super().load(state, holds=holds)

    # -- the machine

    def feed(self, event: Event) -> None:
        """As `Context.feed`. Saving is up to the first participant: here that is each rank of the first replica."""
        super().feed(event)
        if isinstance(event, machine.Met):
            first = self.plan.first - self.plan.first % self.replica_size + self._shard
            self.machine = self.machine._replace(plan=self.plan._replace(first=first))
        elif isinstance(event, machine.Called):  # what a script does after its last call has no limit
            self.crew.evict_after(None if event.kind is Kind.CLOSE else self._timeout)
        elif isinstance(event, machine.Decided) and event.rejoined:
            self.storage.rejoined()

    def _meet(self) -> Event:
        """The rendezvous. It gives up a savepoint of which a shard is missing, unless somebody may yet bring it."""
        met = crew_effects.meet(self)
        rows, held = self.participants.rows, self.participants.held
        lost = incomplete_position(held, self.replica_size)
        in_one_loop = {(row.call, row.kind) for row in rows} == {(self.machine.call, Kind.LOOP)}
        if lost is None or not in_one_loop or any(row.waits for row in rows):
            return met
        if self.participants.group.index == 0:
            logger.warning("position %d: no replica has all shards, so the job looks for an earlier checkpoint", lost)
        self.storage.pass_over(lost)
        if self.machine.position >= lost or self.machine.replica is Replica.TORN:
            self.state.load_state_dict({"position": 0})
            self.machine = self.machine._replace(replica=Replica.FRESH, position=0)
        self.budget.excuse()
        raise CollectiveError(f"a shard of position {lost} is missing")

    def _sync(self) -> Event:
        done = self._usual_sync(self)
        self.storage.pass_over(None)
        return done

    def _fail(self) -> Event:
        try:
            recovery.fail(self)
        except StateLostError:
            if self.machine.failure is not machine.Failure.STATE_LOST:
                raise
            raise StateLostError(
                "a shard of the model is lost: no replica has it any more, and no checkpoint does. The training had "
                f"come to position {self.progress.furthest()} or further. To survive that, start the job with a "
                "checkpoint folder (coxless run --checkpoint), or on more machines"
            ) from None

    def _is_deputy(self, error: BaseException) -> bool:
        """Any holder saves: a shard that another replica has saved already is not written again."""
        return self.machine.holds
