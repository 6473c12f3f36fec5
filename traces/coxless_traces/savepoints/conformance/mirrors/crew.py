"""Runs the crew protocol between the launchers of a replay, on a real store but without threads and timeouts."""

import json
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple

from coxless import protocol
from coxless.launcher.records import Machine, decoded
from coxless.protocol import operations
from coxless.protocol.values import flag_of
from coxless.runtime.iteration import Iteration, iteration_from
from coxless.savepoints.launcher.drivers.cluster.membership import decision_of
from coxless.savepoints.launcher.lifecycle.effects import Vote
from coxless.savepoints.launcher.lifecycle.events import Decision, View
from coxless.savepoints.records import Ending
from coxless_traces.conformance.network import Network
from coxless_traces.conformance.targets import Torch


class SteppedCrew:
    """Runs the crew protocol for all machines of a replayed job, one iteration at a time, in the calling thread.

    Each machine is one member of the crew, with its index in the job as its rank. The keys that the protocol writes
    stay in the store, so the caller has to clear it afterwards.
    """

    def __init__(self, target: Torch, machines: int) -> None:
        self.store, self._size = target.store, machines
        self.network = Network()
        self._ranks: dict[int, protocol.RankState] = {}
        self._iterations: dict[int, Iteration] = {}
        self._nonces = count()
        self.epoch = self.iteration = ""

    def decide(self, votes: Mapping[int, Vote], joiners: Sequence[int]) -> tuple[Decision, list[int]]:
        """Run the protocol for one iteration, and return its decision and the machines that take part in it.

        `votes` are by machine, and `joiners` are the machines that ask to join. A member without a vote counts as dead.
        """
        self._ranks = {who: self._ranks[who] for who in votes}
        running = []
        for who in joiners:
            self._ranks[who] = protocol.RankState(who, self._size, 1, f"{next(self._nonces):08x}", "00000000")
            running.append(protocol.enter(self._ranks[who]))
        for who, vote in votes.items():
            running.append(protocol.advance(self._ranks[who], flag_of(vote.ok, holds=vote.runs)))
        decided: list[protocol.Decision] = []
        turn = 0
        while running:
            running = [each for each in running if not self._run(each, decided, first=not turn)]
            turn += 1
        before = {who: self._iterations[who] for who in votes}
        self._iterations = {each.me.rank: iteration_from(each, before.get(each.me.rank)) for each in decided}
        new = self._iterations[next(iter(votes or joiners))]
        self.epoch, self.iteration = new.epoch, f"{new.epoch} {new.number}"
        return decision_of(new), sorted(each.rank for each in new.participants)

    def _run(self, steps: Any, decided: list[protocol.Decision], *, first: bool) -> bool:
        """Run one rank's protocol generator `steps` until it would block or ends, and return whether it has ended.

        If so, the decision that it returned is appended to `decided`. `first` is true when the generator is started;
        on later calls its wait times out, and members that have not voted count as dead.
        """
        try:
            operation = steps.send(None if first else False)
            while not isinstance(operation, operations.Wait):
                operation = steps.send(self._apply(operation, suspects=not first))
        except StopIteration as end:
            decided.append(end.value)
            return True
        return False

    def _apply(self, operation: protocol.Operation, *, suspects: bool) -> object:
        store = self.store
        match operation:
            case operations.Add(_, key, amount):
                return store.add(key, amount)
            case operations.Barrier(_, key, size):
                return store.add(key, 1) >= size
            case operations.Set(_, key, value):
                store.set(key, value)
            case operations.Append(_, key, value):
                store.append(key, value)
            case operations.CompareSet(_, key, expected, desired):
                return store.compare_set(key, expected, desired).decode()
            case operations.Read(_, key):
                return store.get(key).decode() if store.check([key]) else None
            case operations.ReadHeartbeat(_, member):
                return suspects and all(each.me != member for each in self._ranks.values())
        return False


class SteppedMember:
    """A replay's stand-in for the object through which a launcher (`coxless run`) takes part in the crew.

    It only reads and writes records in the store. The replay itself casts the votes of all launchers.
    """

    has_joiner = False

    def __init__(self, crew: SteppedCrew, me: Machine) -> None:
        self._store, self.view, self.iteration = crew.store, View(me, ()), ""

    def vote(self, vote: Vote) -> Decision:
        raise AssertionError("a vote would block: SteppedCrew.decide casts it")

    def look(self) -> None:
        """Do nothing, where a real launcher would poll the store for a failed or lost peer: the trace dictates that."""

    def put(self, record: NamedTuple) -> None:
        self._store.set(f"{type(record).__name__} {self.view.me.member}", json.dumps(record))

    def get[T](self, kind: type[T], member: str) -> T | None:
        return decoded(kind, self._store.get(f"{kind.__name__} {member}").decode())

    def progress(self) -> int | None:
        """Return None (unknown), where a real launcher would read from the store how far the job has trained.

        A replay takes that number from the model instead.
        """
        return None

    def leave(self, ending: Ending | None) -> None:
        """Do nothing: in a replay, a member leaves the crew simply by not voting in the next iteration."""
