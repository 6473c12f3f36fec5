"""Replays failure traces of the naive protocol on a real store, and describes the damage that can be seen there.

The generators of `protocol.py` take the trace's steps. `same_schedule` then tries the same schedule on the hardened
protocol.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from coxless.protocol.operations import Set, Wait
from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action
from coxless_model.registry.causes import Varied
from coxless_model.spec.naive import HEARTBEAT, Naive
from coxless_model.spec.store import key_text
from coxless_traces.conformance.naive import protocol as naive
from coxless_traces.conformance.naive import translation
from coxless_traces.conformance.targets import Line, Target

ROUNDS = 60
"""How many more turns each rank gets before a wait counts as endless."""


class Told(NamedTuple):
    """One replayed step, for printing: its rank, name, store operation and reply, and what it changed in the store."""

    rank: int
    step: str
    operation: str
    reply: object
    changed: str


@dataclass
class NaiveRank:
    rank: int
    world_size: int
    line: Line
    iteration: int = 0
    returned: list[int] = field(default_factory=list)
    steps: naive.Steps | None = None
    operation: naive.NaiveOperation | None = None
    restarting: bool = False
    ages: dict[int, object] = field(default_factory=dict)
    """Heartbeats that the trace has read before the rank asks for them: the model reads them in any order."""

    def next_operation(self) -> naive.NaiveOperation:
        """Return the store operation that the rank performs next, without performing it.

        If the rank is idle, this first starts its move to the next iteration, or its catch-up after a restart.
        """
        if self.operation is None:
            restart = naive.handle_rank_restart(self.rank)
            self.steps = restart if self.restarting else naive.advance(self.rank, self.world_size, self.iteration)
            self.operation = next(self.steps)
        return self.operation

    def resume(self, reply: object) -> None:
        assert self.steps is not None
        try:
            self.operation = self.steps.send(reply)
        except StopIteration as stop:
            self.steps = self.operation = None
            self.iteration = stop.value
            if not self.restarting:
                self.returned.append(stop.value)
            self.restarting = False


class Differs(AssertionError):
    """Raised when the implementation of the naive protocol does not do what the trace says."""


class NaiveReplay:
    def __init__(self, system: Naive, target: Target) -> None:
        self.system = system
        self.target = target
        target.clear()
        self.ranks: dict[int, NaiveRank] = {r: self._new(r) for r in range(system.ranks)}
        self.winners: dict[int, list[int]] = defaultdict(list)
        """For each iteration, the ranks that have read their own number from `consensus`."""
        self.absent: list[str] = []
        self.stale: set[int] = set()
        for rank in () if system.cold_start else self.ranks.values():
            self.perform(rank, naive.SendHeartbeat("send_heartbeat", rank.rank), None)

    def _new(self, rank: int) -> NaiveRank:
        return NaiveRank(rank, self.system.ranks, self.target.open())

    def close(self) -> None:
        for rank in self.ranks.values():
            rank.line.close()

    def story(self, trace: Trace) -> Iterator[Told]:
        for action in trace.actions:
            held = self.target.contents()
            reply = self.take(action)
            now = self.target.contents()
            changed = ", ".join(
                f"{key}: {held.get(key, 'missing')} → {now.get(key, 'missing')}"
                for key in sorted(held.keys() | now.keys())
                if held.get(key) != now.get(key)
            )
            call = "" if action.op is None else f"{action.op[0]} {key_text(action.op[1])}"
            yield Told(action.rank, action.name, call, reply, changed)

    def take(self, action: Action, varied: Varied | None = None) -> object:
        """Perform the trace's step `action` on the real store, and return the reply; None for a crash or a restart.

        If a user's variant of the protocol has changed the step, `varied` holds the original operation and the result
        to hand to the rank, while the store gets the changed operation. Raises Differs if the rank's next operation or
        the store's reply is not the one in the trace.
        """
        match action.name:
            case "crash":
                self.ranks.pop(action.rank).line.close()
                return None
            case "restart":
                self.ranks[action.rank] = self._new(action.rank)
                self.ranks[action.rank].restarting = True
                return None
            case "go_stale":
                self.stale.add(action.rank)
                return None
        rank = self.ranks[action.rank]
        operation = rank.next_operation()
        if operation.step != action.name:
            raise Differs(f"the next step of rank {rank.rank} is {operation.step}; the trace says {action.name}")
        assert action.op is not None
        usual, taken = varied or (action.op, action.result)
        if usual[0] == "read" and usual[1][0] == HEARTBEAT:
            rank.ages[usual[1][1]] = age = translation.reply(usual, taken)
            while isinstance(rank.operation, naive.ReadHeartbeatAge) and rank.operation.rank in rank.ages:
                rank.resume(rank.ages.pop(rank.operation.rank))
            return age
        issued, wanted = translation.performed(operation), translation.operation(action.name, usual)
        if isinstance(issued, Set) and isinstance(wanted, Set) and action.name == "record_iteration_for_rank":
            issued = issued._replace(key=wanted.key)  # in any order, too
        if issued != wanted:
            raise Differs(f"rank {rank.rank} calls {issued}; the trace says {wanted}")
        reply = self.perform(rank, translation.operation(action.name, action.op), None)
        if (real := translation.settled(action, reply)) != (model := translation.reply(action.op, action.result)):
            raise Differs(f"rank {rank.rank} gets the reply {real!r} in {action.name}; the trace says {model!r}")
        self._resume(rank, operation, translation.reply(usual, taken) if varied else reply)
        return reply

    def perform(self, rank: NaiveRank, operation: naive.NaiveOperation, age: object) -> object:
        """Perform the rank's operation on the real store without blocking, and return the reply.

        A read of a heartbeat's age skips the store and returns `age` ("fresh" or "stale"): a replay has no clock.
        """
        match operation:
            case naive.SendHeartbeat(step, number):
                return rank.line.perform(Set(step, naive.heartbeat(number), "beat"))
            case naive.ReadHeartbeatAge():
                return age
            case Wait(_, key) if key not in self.target.contents():
                return False
        return rank.line.perform(operation)

    def _resume(self, rank: NaiveRank, operation: naive.NaiveOperation, reply: object) -> None:
        k = rank.iteration
        rank.resume(reply)
        if operation.step == "read_consensus" and reply == str(rank.rank):
            self.winners[k + 1].append(rank.rank)
            arrived = self.target.contents().get(naive.ARRIVED, "")
            for number in range(self.system.ranks):
                other = self.ranks.get(number)
                if other is None and f"{number}," in arrived:
                    self.absent.append(
                        f"rank {rank.rank} advances to {k + 1} with rank {number}, which arrived and then died"
                    )
                elif other is None and naive.heartbeat(number) in self.target.contents() and number not in self.stale:
                    self.absent.append(
                        f"rank {rank.rank} advances to {k + 1} without rank {number}, whose heartbeat is fresh"
                    )
                elif other is None and naive.heartbeat(number) not in self.target.contents():
                    self.absent.append(
                        f"rank {rank.rank} advances to {k + 1} without rank {number}, which it never saw"
                    )
                elif other is not None and other.rank != rank.rank and not has_arrived(other, k):
                    counts = ", because of an earlier arrival" if str(number) in arrived.split(",") else ""
                    self.absent.append(
                        f"rank {rank.rank} advances to {k + 1} without rank {number}, which is alive{counts}"
                    )

    def go_on(self) -> None:
        """Run the live ranks round-robin, one store operation per turn, until all have reached the last iteration.

        Each rank gets at most `ROUNDS` turns, since the naive protocol may wait for ever.
        """
        goal = self.system.iterations
        for _ in range(ROUNDS):
            for rank in self.ranks.values():
                if rank.iteration >= goal and rank.operation is None:
                    continue
                operation = rank.next_operation()
                alive = isinstance(operation, naive.ReadHeartbeatAge) and operation.rank in self.ranks
                self._resume(rank, operation, self.perform(rank, operation, "fresh" if alive else "stale"))

    def damage(self, broken: str) -> list[str]:
        """Let the ranks run on after a failure trace, and return a message for each visible consequence of the flaw.

        Examples are an iteration trained twice, or an endless wait. `broken` names the violated property, such as "S1".
        """
        seen = [
            f"iteration {k} has the winners {', '.join(map(str, who))}"
            for k, who in self.winners.items()
            if len(who) > 1
        ]
        if broken == "S3":
            seen = list(self.absent)
        self.go_on()
        counter = int(self.target.contents().get(naive.COUNTER, "0"))
        if broken in ("S1", "S2") and counter > self.system.iterations:
            seen.append(f"the counter says {counter} after {self.system.iterations} iteration(s): it moved by two")
        numbers = {rank.rank: rank.returned for rank in self.ranks.values() if rank.returned}
        if len({tuple(own) for own in numbers.values()}) > 1:
            told = "; ".join(f"rank {rank}: {', '.join(map(str, own))}" for rank, own in numbers.items())
            seen.append(f"the ranks returned different numbers ({told})")
        seen += [
            f"rank {rank} returned {number} twice: it trained a batch again"
            for rank, own in numbers.items()
            for number in sorted(set(own))
            if own.count(number) > 1
        ]
        for rank in self.ranks.values():
            if rank.operation is not None:
                seen.append(
                    f"rank {rank.rank} is still at {rank.operation.step} after {ROUNDS} more turns: its wait never ends"
                )
        return seen


def has_arrived(rank: NaiveRank, iteration: int) -> bool:
    """Whether the rank is at the barrier of this iteration, or beyond it."""
    if rank.iteration != iteration or rank.operation is None:
        return rank.iteration > iteration
    return rank.operation.step not in UNARRIVED


UNARRIVED = ("send_heartbeat", "signal_arrival", "read_last_iteration", "catch_up")
