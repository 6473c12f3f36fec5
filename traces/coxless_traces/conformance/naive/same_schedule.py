"""Tries the schedule of a failure trace of the naive protocol on the hardened protocol.

The same ranks take turns in the same order, and crash and restart at the same places. After each operation, the
properties that can be seen from the outside are checked.
"""

from dataclasses import dataclass, field
from typing import NamedTuple, NoReturn

from coxless.errors import CoxlessError
from coxless.protocol import Decision, RankState, advance, enter, keys
from coxless.protocol.operations import Delete, ReadHeartbeat, Wait
from coxless.protocol.values import Listed, Member, Record, parse_members, parse_record
from coxless_model.checker.results import Trace
from coxless_model.spec.naive import Naive
from coxless_traces.conformance.protocol.lockstep import Replica
from coxless_traces.conformance.targets import Target

ROUNDS = 240
"""How many turns each rank gets after the schedule. A rank that has not come to the end by then counts as stuck."""
FOUNDING = 60
"""How many of these turns pass before the join timeout is over."""


class Harmless(NamedTuple):
    steps: int
    iterations: dict[int, str]
    """For each iteration, the decision that the store held, as text."""


class Harm(Exception):
    """Raised when the library's protocol violates a property in a replay. The message says which, and how."""


def harm(promise: str, what: str) -> NoReturn:
    raise Harm(f"{promise}: {what}")


@dataclass
class Witness:
    """Checks a run's safety properties from outside: by the store's contents, and the decision that each rank got."""

    decided: dict[int, Record] = field(default_factory=dict)
    lists: dict[int, tuple[Listed, ...]] = field(default_factory=dict)
    reached: dict[int, int] = field(default_factory=dict)
    """The latest iteration of each rank, kept over its restarts."""
    trained: set[Member] = field(default_factory=set)
    """The members that have made an update, and so hold the model state."""
    failed: set[Member] = field(default_factory=set)
    """The members whose step failed since the last decision."""
    alive: set[Member] = field(default_factory=set)
    register: Record | None = None
    world_size: int = 0
    waited: bool = False
    """Whether the join timeout is over."""

    def look(self, contents: dict[str, str]) -> None:
        """Check the store's contents after an operation, and record any new decision that they show.

        Raises Harm if they violate a safety property, for example if the iteration number has jumped by two.
        """
        text = contents.get(keys.REGISTER)
        if text is None:
            if self.register is not None:
                harm("S2", f"the register is missing; before, it said {self.register}")
            return
        record, before = parse_record(text), self.register
        self.register = record
        if before is None or record.same_decision(before):
            return
        if record.iteration != before.iteration + 1:
            promise = "S1" if record.iteration == before.iteration else "S2"
            harm(
                promise,
                f"the register went from iteration {before.iteration} to {record.iteration}: {before}, then {record}",
            )
        members = self.lists.get(before.iteration, ())
        if record.epoch != before.epoch:
            listed = contents.get(keys.members(record.epoch))
            if listed is None:
                harm("S4", f"iteration {record.iteration} names the list {record.epoch}, which is missing")
            members = _listed(record.epoch, listed)
        self._decision(record, self.lists.get(before.iteration, ()), members, kept=record.epoch == before.epoch)

    def _decision(self, record: Record, before: tuple[Listed, ...], members: tuple[Listed, ...], *, kept: bool) -> None:
        k = record.iteration
        self.decided[k], self.lists[k] = record._replace(attention=False), members
        now = [member for member, _ in members]
        for member, _ in before:
            if member in self.alive and member not in now:
                harm("S3", f"iteration {k} goes on without {member}, which is alive and which nobody suspected")
        if k == 1 and len(now) < self.world_size and not self.waited:
            harm("S3", f"{', '.join(map(str, now))} founded the job without waiting for the other ranks")
        for member in now:
            if any(other.replaces(member) for other, _ in before):
                harm("S6", f"iteration {k} lists {member} instead of a newer process of the rank")
        goes_on = [member for member, _ in before if member in now]
        if record.committed != (bool(goes_on) and not self.failed.intersection(goes_on)):
            votes = ", ".join(f"{member} {'failed' if member in self.failed else 'ok'}" for member in goes_on)
            harm(
                "S8", f"iteration {k} says committed={record.committed}; of those who voted go on: {votes or 'nobody'}"
            )
        self.failed = set()
        holders = [member for member, holds in members if holds or kept]  # if the epoch stays, all hold the state
        for member in holders:
            if member not in self.trained:
                harm("S7", f"iteration {k} lists {member} with a model state that it never had")
            if member not in goes_on:
                harm(
                    "S7", f"iteration {k} lists {member} with a model state that lacks an update: it was not in {k - 1}"
                )
        if self.trained.intersection(goes_on) and not holders:
            harm("S7", f"iteration {k} lists no member with the model state, but a member that holds it goes on")

    def told(self, rank: int, decision: Decision) -> None:
        """Check a decision that `rank` has received, and record its iteration as the rank's latest.

        The decision must equal the one in the store, list the rank as a member, and be for a later iteration than the
        rank's previous one. Otherwise this raises Harm, the error for a violated property.
        """
        k = decision.record.iteration
        if decision.record._replace(attention=False) != self.decided.get(k):
            harm("S1", f"rank {rank} was told {decision.record}; decided for iteration {k} was {self.decided.get(k)}")
        if decision.members != self.lists[k]:
            harm("S1", f"the members of iteration {k} are others for rank {rank} than in the register's list")
        if all(member != decision.me for member, _ in decision.members):
            harm("S4", f"rank {rank} trains iteration {k} without being listed")
        if k <= self.reached.get(rank, 0):
            harm("S5", f"rank {rank} went from iteration {self.reached[rank]} to {k}")
        self.reached[rank] = k


def _listed(epoch: str, text: str) -> tuple[Listed, ...]:
    """Parse `text`, a list of crew members from the store, whose id is `epoch`.

    Raises Harm (a violation of property S6) if the list has two processes of one rank. That is checked first, because
    the library's parser would reject such a list as corrupt.
    """
    ranks = [entry.partition(".")[0] for entry in text.split(",") if entry]
    if len(set(ranks)) < len(ranks):
        harm("S6", f"the list of the epoch {epoch} has two processes of a rank: {text}")
    return parse_members(epoch, text)


class SameSchedule:
    def __init__(self, system: Naive, target: Target) -> None:
        target.clear()
        self.system = system
        self.target = target
        self.witness = Witness(world_size=system.ranks)
        self.ranks: dict[int, Replica] = {}
        self.steps = 0
        self.last = system.iterations
        """The iteration at which the ranks stop."""
        self._born = 0
        for rank in range(system.ranks):
            self.begin(rank)

    def close(self) -> None:
        for replica in self.ranks.values():
            replica.line.close()

    def begin(self, rank: int) -> None:
        self._born += 1
        state = RankState(rank, self.system.ranks, 1, f"{self._born:x}", f"{self._born:x}")
        self.ranks[rank] = Replica(state, self.target.open())
        self.ranks[rank].start(enter(state))

    def crash(self, rank: int) -> None:
        replica = self.ranks.pop(rank)
        self.witness.alive.discard(replica.state.me)
        replica.kill()

    def at_the_end(self, rank: int) -> bool:
        return self.witness.reached.get(rank, 0) >= self.last and self.ranks[rank].operation is None

    def turn(self, rank: int, *, patient: bool) -> None:
        """Let the rank perform its next store operation.

        If that is a wait for a missing key, the rank keeps waiting if `patient` is true. Otherwise its wait times out.
        """
        if self.at_the_end(rank):
            return
        replica = self.ranks[rank]
        try:
            self._turn(rank, replica, patient=patient)
        except CoxlessError as error:
            harm("L1", f"rank {rank} gave up: {error}")
        if replica.stopped:
            harm("L2", f"rank {rank} ended as if it had been replaced, but no process has replaced it")

    def _turn(self, rank: int, replica: Replica, *, patient: bool) -> None:
        if replica.operation is None:
            self.witness.trained.add(replica.state.me)
            replica.start(advance(replica.state, "o"))
        operation = replica.operation
        assert operation is not None
        self.steps += 1
        replica.decision = None
        if isinstance(operation, Wait) and operation.key not in self.target.contents():
            if not patient:
                replica.resume(False)
        elif isinstance(operation, ReadHeartbeat):
            replica.resume(operation.member not in self.witness.alive)
        else:
            reply = replica.line.perform(operation)
            self.witness.look(self.target.contents())
            replica.resume(reply)
        self.witness.alive.add(replica.state.me)
        decision: Decision | None = replica.decision
        if decision is not None:
            self.witness.told(rank, decision)
            for key in replica.state.deletions:
                replica.line.perform(Delete("clean_up", key))
                self.witness.look(self.target.contents())
            replica.state.deletions = []


def hardened_on(system: Naive, trace: Trace, target: Target) -> Harmless:
    """Check that the library's protocol survives the schedule and the crashes of a failure trace of the naive one.

    The ranks take turns on the store `target` in the order of `trace`, and then run on for a few iterations. Returns
    the number of steps and each iteration's decision.

    Raises:
        Harm: The library's protocol violates a safety or liveness property.
    """
    crew = SameSchedule(system, target)
    # A scenario has no last iteration of its own.
    crew.last = min(crew.last, max(each.iteration for state in trace.states for each in state.ranks) + 3)
    try:
        for action in trace.actions:
            if action.name == "crash":
                crew.crash(action.rank)
            elif action.name == "restart":
                crew.begin(action.rank)
            elif action.rank in crew.ranks:
                crew.turn(action.rank, patient=True)
        for number in range(ROUNDS):
            crew.witness.waited = number > FOUNDING
            if number == ROUNDS // 2 and any(not each.state.is_member for each in crew.ranks.values()):
                crew.last += 2  # a rank that came too late for the last decision needs further ones
            for rank, replica in crew.ranks.items():
                replica.join_timeout = crew.witness.waited
                crew.turn(rank, patient=number % 3 != 0)
        for rank, replica in crew.ranks.items():
            if not crew.at_the_end(rank):
                step = "its training" if replica.operation is None else replica.operation.step
                harm("L1", f"rank {rank} is still at {step} after {ROUNDS} more turns")
    finally:
        crew.close()
    return Harmless(crew.steps, {k: str(record) for k, record in sorted(crew.witness.decided.items())})
