"""Replays a trace of the model on the library's protocol code, one store operation at a time, and compares each step.

Each process of the model has a *replica*: a RankState, the protocol generator that it runs, and a store connection.
After every step four things are compared: the operation with its arguments, its reply, the whole contents of the store,
and what each process knows. The first step with differences raises `Mismatch`, which lists them all. Nothing here
sleeps or reads a clock: the trace says who is taken for dead, and when a timeout expires.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from coxless.errors import StoreUnreachableError, SupersededError
from coxless.protocol import ConnectionBroken, Decision, Operation, RankState, advance, enter
from coxless.protocol.operations import Delete, JoinTimedOut, Read, ReadHeartbeat, Wait
from coxless.protocol.state import NOBODY, NOTHING
from coxless.protocol.values import Flag, Listed, Member, Record
from coxless.runtime.peers.evictions import may_evict
from coxless_model.checker.results import Trace
from coxless_model.checker.system import ENVIRONMENT, Action, State, enabled
from coxless_model.spec.environment import Hardened, Shared, outcomes
from coxless_model.spec.ghost import GroundTruth
from coxless_model.spec.process import Process
from coxless_model.spec.sickness import EVICTED, At
from coxless_model.spec.step_table import moves
from coxless_model.spec.store import THERE
from coxless_traces import translation
from coxless_traces.conformance.protocol.mapping import AT, OUTSIDE_THE_PROTOCOL, TRAINING, variants
from coxless_traces.conformance.protocol.stale_store import Layer
from coxless_traces.conformance.targets import Line, Target

BREAKING = {"reply lost", "not applied", "connection lost"}
UNTOLD = BREAKING | {"not delivered"}
UNPERFORMED = {"not applied", "connection lost", "not delivered", "spared"}


class View(NamedTuple):
    """The protocol state of one process, in a form in which the model's and the library's can be compared."""

    at: str
    me: Member
    record: Record
    members: tuple[Listed, ...] | None
    member: bool
    flag: str
    signed: bool
    full: bool
    written: tuple[str, ...]
    """The names (epochs) of the member lists that the process wrote at this barrier, in alphabetical order."""
    clean_up: tuple[str, ...]
    """The keys to delete, in alphabetical order. The order has no meaning: each key is deleted by a separate step."""


class Difference(NamedTuple):
    what: str
    model: object
    implementation: object


def raised(error: Exception) -> Difference:
    """The difference that an exception of the library is: the model raises none."""
    return Difference("the error", None, f"{type(error).__name__}: {error}")


class Mismatch(Exception):
    """Raised at the first step in which model and implementation differ. It lists all differences of that step."""

    def __init__(self, step: int, action: Action, differences: list[Difference], offered: tuple[Action, ...]) -> None:
        self.step = step
        self.action = action
        self.differences = differences
        self.offered = offered
        self.run: Trace | None = None
        """In a cover, the whole run that has this step."""
        super().__init__(str(self))

    def __str__(self) -> str:
        lines = [f"step {self.step}, {told(self.action)}: model and implementation differ"]
        for what, model, implementation in self.differences:
            lines += [f"  {what}:", f"    - model           {model}", f"    + implementation  {implementation}"]
        lines += ["  the model could have gone on with:", *(f"    {told(action)}" for action in self.offered[:20])]
        return "\n".join(lines)


def told(action: Action) -> str:
    """Describe the action in one readable line, with the keys and values as the store holds them."""
    who = "the environment" if action.rank == ENVIRONMENT else f"rank {action.rank}"
    said = f"{who}: {action.name}"
    if action.op is not None:
        issued = translation.operation(action.name, action.op)
        said += f" {action.op[0]}({', '.join(map(str, issued[1:]))})"
        if action.op[0] not in ("set", "append") and not variants(action.note) & UNTOLD:
            said += f" -> {translation.reply(action)}"
    return f"{said} [{action.note}]" if action.note else said


@dataclass(slots=True)
class Replica:
    """The library's counterpart of one process of the model, with its protocol state and its store connection.

    The protocol code runs as a Python generator, which the replay advances one store operation at a time. Only the
    trace ends the process.
    """

    state: RankState
    line: Line
    generator: Generator[Operation, object, Decision] | None = None
    operation: Operation | None = None
    """The operation whose reply the generator waits for; None while the process trains, and when it has ended."""
    decision: Decision | None = None
    stopped: bool = False
    join_timeout: bool = False
    early: dict[Operation, object] = field(default_factory=dict)
    """Heartbeats that the model has read before this process asks for them, with the replies."""

    def enter(self) -> None:
        self.start(enter(self.state))

    def advance(self, flag: Flag) -> None:
        self.start(advance(self.state, flag))

    def start(self, generator: Generator[Operation, object, Decision]) -> None:
        self.generator = generator
        self._settle(generator, next(generator))

    def resume(self, reply: object) -> None:
        assert self.generator is not None
        self._run(self.generator, reply)

    def break_connection(self, target: Target) -> None:
        """Simulate a broken store connection: open a new one, and raise `ConnectionBroken` in the protocol code."""
        assert self.generator is not None
        self.line.close()
        self.line = target.open()
        self._run(self.generator, ConnectionBroken())

    def leave(self, operation: Operation) -> None:
        self.line.perform(operation)

    @property
    def deletions(self) -> list[str]:
        """The store keys that this process wants deleted, and whose deletion the replay has not reached yet."""
        return self.state.deletions

    def kill(self) -> None:
        self.generator = None
        self.line.close()

    def _run(self, generator: Generator[Operation, object, Decision], reply: object) -> None:
        try:
            operation = generator.throw(reply) if isinstance(reply, ConnectionBroken) else generator.send(reply)
            self._settle(generator, operation)
        except StopIteration as stop:
            self.generator = self.operation = None
            self.decision = stop.value
        except SupersededError:
            self.generator = self.operation = None
            self.stopped = True

    def _settle(self, generator: Generator[Operation, object, Decision], operation: Operation) -> None:
        """Advance the protocol code, a generator that has just yielded `operation`, to its next store operation.

        On the way it may ask whether the join timeout has passed, and is answered from `join_timeout`.
        """
        while isinstance(operation, JoinTimedOut):
            operation = generator.send(self.join_timeout)
        self.operation = operation

    def view(self) -> View:
        state = self.state
        if self.stopped:
            at = "stopped"
        elif self.operation is None:
            at = "training"
        else:
            at = self.operation.step
        return View(
            at,
            state.me,
            state.record,
            state.members,
            state.is_member,
            state.flag,
            state.signed,
            state.full,
            tuple(sorted(state.written)),
            tuple(sorted(set(self.deletions))),
        )


@translation.by_identity
@lru_cache(maxsize=1 << 15)
def model_view(p: Process) -> View:
    return View(
        "training" if p.at == TRAINING else AT.get(p.at, p.at),
        NOBODY if p.me is None else translation.member(p.me),
        NOTHING if p.record is None else translation.record(p.record),
        None if p.members is None else translation.listed(p.members),
        p.member,
        p.flag,
        p.signed,
        p.full,
        tuple(sorted(map(translation.epoch, p.wrote))),
        tuple(sorted(map(translation.key, p.queue))),
    )


NewReplica = Callable[[RankState, Target], Replica]


def in_this_process(state: RankState, target: Target) -> Replica:
    return Replica(state, target.open())


def reads_early(process: Process, action: Action) -> bool:
    """Whether the model's `action` reads a member's heartbeat out of the order in which the library reads them.

    The model checks the members that are missing at a barrier in any order, and the library in rank order.
    """
    return action.name == "read_heartbeat" and action.op is not None and action.op[1][1] != process.unheard[0]


class Lockstep:
    """Runs the library's protocol code along a run of the model, from its initial state, and compares each step."""

    def __init__(self, system: Hardened, target: Target, new_replica: NewReplica | None = None) -> None:
        self.system = system
        self.target = target
        self.new_replica: NewReplica = new_replica or in_this_process
        self.steps = 0
        self.layer = Layer()
        target.clear()
        self._control = target.open()
        self.ranks: list[list[Replica]] = [[self._new(rank)] for rank in range(len(system.initial().ranks))]
        self._at_the_start: Exception | None = None
        """What the library has raised before its first operation. It is reported with the first step."""
        try:
            for (replica,) in self.ranks:
                replica.enter()
        except StoreUnreachableError:
            raise
        except Exception as error:  # noqa: BLE001  (`step` raises it)
            self._at_the_start = error

    def close(self) -> None:
        for replicas in self.ranks:
            for replica in replicas:
                replica.kill()
        self._control.close()

    def step(self, before: State, action: Action, after: State) -> None:
        """Let the implementation take the step that the model took, and compare. Raises Mismatch."""
        if self._at_the_start is not None:
            raise self._at_the_start
        differences = self._take(before, action, after) or self._compare(after)
        if differences:
            raise Mismatch(self.steps + 1, action, differences, enabled(self.system, before))
        self.steps += 1

    # --- taking a step

    def _take(self, before: State, action: Action, after: State) -> list[Difference]:
        shared: Shared = before.shared
        match action.name:
            case "lose_store":
                self.target.clear()
                return []
            case name if name in OUTSIDE_THE_PROTOCOL:
                return []
            case "restart_hung":
                self.ranks[action.rank].pop().kill()
                self.ranks[action.rank].append(self._start(action.rank))
                return []
            case "mark_dead":
                assert action.op is not None
                self._control.perform(translation.operation("mark_dead", action.op))
                return []
            case "restart" | "second_process":
                self.ranks[action.rank].append(self._start(action.rank))
                return []
        assert action.rank != ENVIRONMENT
        index = 1 if "second process" in action.note else 0
        replicas = self.ranks[action.rank]
        replica = replicas[index]
        process: Process = before.ranks[action.rank].processes[index]
        processes: tuple[Process, ...] = after.ranks[action.rank].processes
        differences: list[Difference] = []
        match action.name:
            case "crash":
                replica.kill()
                del replicas[index]
                return []
            case "join_timeout":
                return []  # the replica gets the answer with its next step, below
            case "leave":
                assert action.op is not None
                replica.leave(translation.operation("leave", action.op))
            case "clean_up":
                differences = self._clean_up(replica, action)
            case "fall_behind":
                return self._fall_behind(replica, action)
            case _:
                # What the clock would say; the process may not have asked yet.
                replica.join_timeout = before.ranks[action.rank].truths[index].waited
                following = processes[index] if len(processes) == len(replicas) else None
                differences = self._take_protocol_step(replica, process, action, following, shared)
        if len(processes) < len(replicas):  # the model drops a process that has ended if the rank has another one
            differences = differences or self._compare_end(action, shared, process, replica)
            replica.kill()
            del replicas[index]
        return differences

    def _compare_end(self, action: Action, shared: Shared, process: Process, replica: Replica) -> list[Difference]:
        """Compare the final states, in model and library, of a process that `action` has ended, and return differences.

        The model's next state omits an ended process. So its final state is recomputed from `process` and `shared`, the
        process and the store before the action.
        """
        if action.name == "leave":
            return []
        setting, rank = self.system.setting, action.rank
        note = action.note.removesuffix("second process").removesuffix(", ")
        for move in moves(setting, rank, process):
            for candidate, _, ended in outcomes(setting, rank, shared, process, move, GroundTruth()):
                if candidate._replace(note=note) == action._replace(note=note) and candidate.note == note:
                    return compare_process(rank, ended, replica)
        raise AssertionError(f"{told(action)} is no step of that process")

    def _take_protocol_step(
        self, replica: Replica, process: Process, action: Action, following: Process | None, shared: Shared
    ) -> list[Difference]:
        assert action.op is not None
        if replica.generator is None:
            flag: Flag = "o" if action.name == "arrive" else action.op[2].flag
            replica.advance(flag)
        wanted = translation.issued(action)
        early = reads_early(process, action)
        if process.at != "done" and replica.operation != wanted and not early:
            return [Difference("the operation", wanted, replica.operation)]
        if following is not None:
            self._draw(replica, following)
        if differences := compare_eviction(shared, process, action, replica):
            return differences
        notes = variants(action.note)
        reply: object = None
        if action.name == "await_barrier":
            # The store performed the operation when it counted the rank. Later arrivals may have ended the wait.
            reply = action.result == THERE
        elif not notes & UNPERFORMED and "patience ran out" not in notes:
            operation = wanted if early else replica.operation
            assert operation is not None
            reply = self._perform(replica, operation, action)
            if "reply lost" not in notes and (expected := translation.reply(action)) != reply:
                return [Difference("the reply", expected, reply)]
        elif "patience ran out" in notes:
            reply = False
        if notes & BREAKING and not ("not applied" in notes and action.op[0] in ("set", "append")):
            replica.early.clear()
            replica.break_connection(self.target)
        elif early:
            replica.early[wanted] = reply
        elif not (action.name == "arrive" and reply is False):  # otherwise the rank waits in the barrier
            replica.resume(reply)
            return self._answer_early_reads(replica)
        return []

    def _answer_early_reads(self, replica: Replica) -> list[Difference]:
        """Feed the library's process the saved replies to heartbeat reads that the model made in a different order.

        Returns a difference if the process stops reading heartbeats before it has asked for all of them.
        """
        replies = replica.early
        while replies and replica.operation in replies:
            replica.resume(replies.pop(replica.operation))
        if replies and not isinstance(replica.operation, ReadHeartbeat):
            return [Difference("the operation", next(iter(replies)), replica.operation)]
        return []

    def _perform(self, replica: Replica, operation: Operation, action: Action) -> object:
        notes = variants(action.note)
        if isinstance(operation, Read | Wait) and "stale" in notes:
            return self.layer.once(operation, translation.reply(action))
        if isinstance(operation, Read | Wait) and "behind" in notes:
            return self.layer.behind(replica, operation, translation.reply(action))
        reply = replica.line.perform(operation)
        if isinstance(operation, ReadHeartbeat):
            # The store may have lost the final value ("left", "dead"). The model remembers it. The implementation
            # then suspects the member because its heartbeat is silent.
            if action.result in translation.LAST_WORDS and reply not in (action.result, None):
                return f"the store says {reply!r}"
            return action.result != "beating"
        return translation.settled(reply) if action.name == "read_arrived" and isinstance(reply, str) else reply

    def _clean_up(self, replica: Replica, action: Action) -> list[Difference]:
        assert action.op is not None
        key = translation.key(action.op[1])
        if key not in replica.deletions:
            return [Difference("the key to delete", key, replica.deletions)]
        if "connection lost" in action.note:
            replica.deletions.clear()
            return []
        replica.line.perform(Delete("clean_up", key))
        replica.deletions[:] = [other for other in replica.deletions if other != key]
        return []

    def _fall_behind(self, replica: Replica, action: Action) -> list[Difference]:
        assert action.op is not None
        kind, key = action.op[1][0], translation.key(action.op[1])
        found = self.layer.fall_behind(replica, key)
        if kind == "heartbeat":
            return []  # the model has no beats
        found = translation.settled(found) if kind == "arrived" and found is not None else found
        wanted = translation.reply(action)
        return [] if found == wanted else [Difference(f"the store's key {key}", wanted, found)]

    def _new(self, rank: int) -> Replica:
        setting = self.system.setting
        state = RankState(rank, setting.ranks, setting.min_ranks, nonce="", generation="")
        return self.new_replica(state, self.target)

    def _start(self, rank: int) -> Replica:
        replica = self._new(rank)
        replica.enter()
        return replica

    def _draw(self, replica: Replica, following: Process) -> None:
        """Copy the ids that the model chose for a process (its state is `following`) into the library's process.

        In real use these ids are random: the nonce identifies a process, and the generation the job's initial record.
        """
        if following.me is not None:
            replica.state.nonce = translation.number_text(following.me.nonce)
        replica.state.generation = translation.number_text(following.conn)

    # --- comparing

    def _contents(self) -> dict[str, str]:
        return self.target.contents()

    def _compare(self, after: State) -> list[Difference]:
        shared: Shared = after.shared
        differences = []
        contents = self._contents()
        self.layer.look(contents)
        wanted, found = translation.contents(shared.store), translation.normal(contents)
        if wanted != found:
            for name in sorted(wanted.keys() | found.keys()):
                if wanted.get(name) != found.get(name):
                    differences.append(Difference(f"the store's key {name}", wanted.get(name), found.get(name)))
        for rank, local in enumerate(after.ranks):
            if len(local.processes) != len(self.ranks[rank]):
                differences.append(Difference(f"rank {rank}, processes", len(local.processes), len(self.ranks[rank])))
                continue
            for process, replica in zip(local.processes, self.ranks[rank], strict=True):
                differences += compare_process(rank, process, replica)
        return differences


def compare_eviction(shared: Shared, process: Process, action: Action, replica: Replica) -> list[Difference]:
    """Return a difference if library and model disagree on whether this rank may evict a member that is still alive.

    Only a step that reads the heartbeat of a member that hangs, or has withdrawn because of a broken network link, is
    checked. For any other step the list is empty.
    """
    notes = variants(action.note) - {"second process"}
    if action.name != "read_heartbeat" or action.op is None or not notes <= {EVICTED}:
        return []
    member = action.op[1][1]
    if member not in shared.sickness.hung and At(member, process.k) not in shared.sickness.declared:
        return []
    evicts = may_evict(replica.state)
    return [] if evicts == (EVICTED in notes) else [Difference("whether it evicts", EVICTED in notes, evicts)]


def compare_process(rank: int, process: Process, replica: Replica) -> list[Difference]:
    if process.at == "left":
        return []
    if process.at == "stopped" or replica.stopped:
        at = replica.view().at
        return [] if process.at == at else [Difference(f"rank {rank}, at", process.at, at)]
    wanted, found = model_view(process), replica.view()
    if process.at == "done":
        # Of this process, the model only keeps whether it takes part in the last decision, and that decision.
        decided = found._asdict() if process.member else {}
        known = {field: decided[field] for field in ("me", "record", "members") if decided}
        found = wanted._replace(member=found.member, **known)
    if process.at == TRAINING or not process.flag:
        found = found._replace(flag=wanted.flag)
    if wanted.at == "sign":  # the generator sets this when it issues the operation, the model when it is performed
        found = found._replace(signed=wanted.signed)
    if wanted.at in ("write_members", "restore_members"):  # the same
        found = found._replace(written=wanted.written)
    if wanted == found:
        return []
    return [
        Difference(f"rank {rank}, {field}", ours, theirs)
        for field, ours, theirs in zip(View._fields, wanted, found, strict=True)
        if ours != theirs
    ]
