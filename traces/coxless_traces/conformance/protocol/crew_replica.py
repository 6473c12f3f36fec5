"""Lockstep replay through the public API: each model process is a `Crew` from `coxless.join`, with its threads.

A crew stops at each store operation of the protocol (`stepped_store.py`) until the trace takes that step. Its clock is
virtual (`virtual_process.py`). Where the model lets time pass in one step, the crew has to see it pass:

- A wait times out: the clock runs for as long as the crew has asked the store to wait.
- A member is suspected of being dead: its own clock stands still, so its heartbeat goes stale, and the crew polls until
  its failure detector says so. The model has none of these polls, so their other reads get the last replies again.
- The join timeout passes in the same way.

Besides what `lockstep.py` compares, `caller.py` checks all that the crew returns, and `chores.py` its housekeeping.
"""

import math
import zlib
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any

from torch.distributed import DistNetworkError

from coxless.protocol import Operation, RankState, keys
from coxless.protocol.operations import Add, Barrier, CompareSet, Read, ReadHeartbeat, Set, Wait
from coxless.protocol.values import LEFT, Flag, Member, parse_member
from coxless.runtime.crew import driver_of
from coxless.runtime.driver import Driver
from coxless_model.checker.system import ENVIRONMENT, Action, State
from coxless_model.spec.environment import Hardened
from coxless_model.spec.process import Process
from coxless_model.spec.store import SILENT_WHEN_LOST
from coxless_traces import translation
from coxless_traces.conformance.protocol.caller import Caller, Interrupted, Scene
from coxless_traces.conformance.protocol.expectations import (
    HEARTBEAT_INTERVAL,
    HEARTBEAT_TIMEOUT,
    JOIN_TIMEOUT,
    PATIENCE,
    entry_of,
)
from coxless_traces.conformance.protocol.lockstep import Difference, Lockstep, Replica, View
from coxless_traces.conformance.protocol.mapping import variants
from coxless_traces.conformance.protocol.processes import RUNNING
from coxless_traces.conformance.protocol.stepped_store import LOOK, ListKeys, Request, is_of_the_protocol
from coxless_traces.conformance.targets import Target

_OF_THE_FAST_PATH: dict[type, str] = {Barrier: "arrive", CompareSet: "propose_same_epoch", Set: "wake"}
_BEATS = keys.heartbeat("")
_SHORTEST_WAIT, _SHORT_WAIT, _PER_RANK = 0.005, 0.025, 0.001


class CrewReplica(Replica):
    """Runs a real `Crew`, with a simulated clock and threads, as the counterpart of one process of the model."""

    def __init__(self, state: RankState, lockstep: CrewLockstep) -> None:
        super().__init__(state, lockstep.target.open())
        self._lockstep = lockstep
        self.caller = Caller(state.rank, lockstep.system.setting, self._perform, self._serve)
        self.caller.generation = lockstep.losses
        self.notes: frozenset[str] = frozenset()
        """The notes on the model's current action, such as "reply lost" (see `mapping.VARIANTS`)."""
        self.in_fast_path = self.took_fast_path = False
        """Whether the fast path asks for `operation`; whether it has taken the present step."""
        self._driver: Driver | None = None
        self._reply: object = None
        self._patience = 0.0
        self._waits, self._broke = 0, False
        """In the present call: how often it has waited as a member, and whether its connection broke."""
        self._queue: list[str] = []
        self._named: Counter[str] = Counter()
        """The keys that the crew wanted deleted (`state.deletions`) when it last paused."""
        self._entered = -math.inf
        """When the last advance began, if the fast path made all of it."""
        self._arrived: object = None
        self._alive: list[Member] = []
        """The members missing at the barrier that the crew has found alive since it last read who has arrived."""
        self._timed_out = ""
        """The random id (generation) of the job's initial record, if its join timeout has passed."""
        self._pretends = False
        """Whether `operation` is a placeholder for a model step that the crew correctly skips."""

    # --- the steps of the trace

    def enter(self) -> None:
        self.caller.process.do(self.caller.join)
        self._driver = driver_of(self.caller.crew)
        self.state = self._driver.state
        self._call(None)

    def advance(self, flag: Flag) -> None:
        caller, state, chance = self.caller, self.state, self.caller.chance
        attention = state.record.attention
        hurries = self._lockstep.hurries(state.rank, state.record.iteration, caller)
        if not hurries:
            caller.train()
        caller.suspected = {}
        if not self.notes & {"connection lost", "not delivered"}:
            caller.ask(at_once=hurries)
        elif flag == "o" and chance.random() < 0.6:
            # The crew knows of the loss before it advances. In the model a process learns of it when it arrives.
            self.generator, self._pretends, self.in_fast_path = RUNNING, True, not attention
            self.operation = Barrier("arrive", keys.count(state.record.iteration), len(state.listed))
            return
        self._call(flag)
        if not caller.suspected:  # else a question may have logged a wait, whose end the fast path would not log
            caller.expect("whether it takes the fast path", flag == "o" and not attention, self.in_fast_path)

    def resume(self, reply: object) -> None:
        operation, self.took_fast_path = self.operation, self.in_fast_path
        assert operation is not None
        if operation.step == "wake" and self.in_fast_path:
            self.took_fast_path = self._pretends == ("spared" in self.notes)
        if self._pretends:
            self.generator = self.operation = None
            self._pretends = self.in_fast_path = False
        elif isinstance(operation, ReadHeartbeat):
            self._hear(operation.member, suspected=bool(reply))
        elif self.in_fast_path and operation.step == "propose_same_epoch":
            self._propose(operation, reply)
        else:
            self._answer(reply)
            if operation.step == "read_arrived" and self.join_timeout and self.state.record.iteration == 0:
                self._time_out()

    def break_connection(self, target: Target) -> None:
        caller, operation, self.took_fast_path = self.caller, self.operation, self.in_fast_path
        assert operation is not None and self._driver is not None
        self.line.close()
        self.line = target.open()
        caller.generation = self._lockstep.losses
        caller.cut()
        self._entered = -math.inf
        if self._pretends:
            self._pretends = False
            if caller.chance.random() < 0.5:
                caller.reconnect()
            else:
                caller.give_up_connection()
            self._call("o")
        else:
            interrupts = self._lockstep.interrupts(caller)
            self._go_on(Interrupted() if interrupts else DistNetworkError("the replay cut the connection"))
        caller.steps.append(entry_of(operation))
        self._queue, self._broke = list(self.state.deletions), True

    def leave(self, operation: Operation) -> None:
        self.caller.leave()

    def kill(self) -> None:
        self.took_fast_path = self.in_fast_path
        if not self.caller.process.over:
            self.caller.process.close()
            super().kill()
            del self.line  # a TCPStore client closes its socket when it is dropped, and this object is part of cycles

    @property
    def deletions(self) -> list[str]:
        return self._queue

    def view(self) -> View:
        view = super().view()
        # The fast path does not store that the barrier is full, because it goes on at once.
        return view._replace(full=True) if self.in_fast_path and view.at == "propose_same_epoch" else view

    def beat(self) -> None:
        """Make this rank's process send a heartbeat, if it is training or waiting for the other ranks."""
        if self.operation is None and not self.caller.chores.leaving:
            self.caller.process.do(self.caller.beat)
            self.caller.elapse(0.0)
        elif isinstance(self.operation, Barrier | Wait):
            self.caller.elapse(HEARTBEAT_INTERVAL)

    # --- steps in which time passes

    def _propose(self, operation: Operation, reply: object) -> None:
        """Give the crew the reply to the compare-and-swap with which it tries to decide a fault-free iteration.

        If it wins, check that it wakes the other ranks only if enough time has passed that they may be waiting. The
        real store gets the wake-up write only if the trace has it, whatever the crew does.
        """
        caller, k = self.caller, self.state.record.iteration
        wakes = caller.process.now - self._entered >= PATIENCE
        self._answer(reply)
        if isinstance(operation, CompareSet) and reply == operation.desired:
            caller.expect("whether the winner wakes the others", wakes, self.operation is not None)
            if self.operation is None:
                self._pretends = self.in_fast_path = True
                self.generator, self.operation = RUNNING, Set("wake", keys.full(k), "1")

    def _hear(self, member: Member, *, suspected: bool) -> None:
        """Answer the crew's read of `member`'s heartbeat, so that the member seems dead if `suspected`, else alive.

        To make it seem dead, simulated time passes until the heartbeat times out.
        """
        silence = self.caller.silence

        def is_silent() -> bool:
            return silence.seconds(member, self._heartbeat(member), self.caller.process.now) >= HEARTBEAT_TIMEOUT

        if not suspected and is_silent():
            self._lockstep.beat(member)
            if is_silent():  # the last heartbeat of a dead member arrives late, or the read is a stale one
                self._answer(silence.other_value(member))
                return
        elif suspected and not self._alive:  # with a live member missing, the others make no difference
            lateness = 2.0
            while self._alive or not is_silent():
                while isinstance(self.operation, ReadHeartbeat):
                    self._answer(self._heartbeat(self.operation.member))
                self._poll(lateness)
                lateness /= 2
                while isinstance(self.operation, ReadHeartbeat) and self.operation.member != member:
                    self._answer(self._heartbeat(self.operation.member))
                self._expect_next(ReadHeartbeat("read_heartbeat", member))
                if self.caller.differences:
                    return
        self._answer(self._heartbeat(member))

    def _heartbeat(self, member: Member) -> str | None:
        text: str | None = self._perform(Read("", keys.heartbeat(member)))
        # A joiner ends if all have left and too few are here. The model has no such end, and lets it wait.
        deserted = text == LEFT and not self.state.is_member and len(self.state.seen) < self.state.min_ranks
        return None if deserted else text

    def _time_out(self) -> None:
        """Let the simulated time run out for which a starting rank waits for the others to join.

        The time passes in two halves, to check that the rank still waits after the first half.
        """
        if isinstance(self.operation, Wait) and self._timed_out != self.state.record.generation:
            self._timed_out = self.state.record.generation
            for seconds in (JOIN_TIMEOUT / 2, JOIN_TIMEOUT / 2 + 1):
                self.caller.process.skip(seconds)
                self.caller.chores.thawed()
                self._poll(0.0)

    def _poll(self, lateness: float) -> None:
        """Let a crew that waits at the barrier poll the store once more, and find nothing changed.

        Its wait for the other ranks times out `lateness` seconds later than it asked for.
        """
        record = self.state.record
        self._patience += lateness
        for operation, reply in (
            (Wait("await_full", keys.full(record.iteration)), False),
            (Read("read_register", keys.REGISTER), str(record)),
            (Read("read_arrived", keys.arrived(record.iteration)), self._arrived),
        ):
            self._expect_next(operation)
            if not self.caller.differences:
                self._answer(reply)

    def _expect_next(self, operation: Operation) -> None:
        self.caller.expect("the operation while it waits for the others", operation, self.operation)

    # --- running the crew to its next operation

    def _call(self, flag: Flag | None) -> None:
        self.caller.loses_answer = self._lockstep.interrupts(self.caller)
        self.operation, self._waits, self._broke = None, 0, False
        self.caller.advance(flag)
        self._stopped()

    def _answer(self, reply: object) -> None:
        caller, operation = self.caller, self.operation
        assert operation is not None
        if isinstance(operation, Barrier | Wait) and not reply:
            caller.elapse(self._patience)
        told = reply
        if isinstance(operation, ReadHeartbeat):
            assert reply is None or isinstance(reply, str)
            told = caller.heard(operation.member, reply)
            self._alive += [] if told else [operation.member]
        elif operation.step == "read_arrived":
            self._arrived, self._alive = reply, []
        elif isinstance(operation, Add):
            caller.named(Member(self.state.rank, int(str(reply)), self.state.nonce))
        elif isinstance(operation, CompareSet) and (operation.step, reply) == ("restore_register", operation.desired):
            caller.events.append(("store_restored", {"iteration": self.state.record.iteration}))
        caller.steps.append(entry_of(operation, told))
        fast = self.in_fast_path
        self._go_on(reply)
        if isinstance(operation, ReadHeartbeat) and not isinstance(self.operation, ReadHeartbeat):
            caller.expect("the missing members that it does not suspect", tuple(self._alive), self.state.missing)
        if self.operation is None:
            self._entered = caller.began if fast and not caller.repeated else -math.inf

    def _go_on(self, reply: object) -> None:
        self._reply, self.operation = reply, None
        self.caller.process.proceed()
        self._stopped()

    def _stopped(self) -> None:
        """Record where the crew's training thread has stopped: at its next store operation, or at the end of its call.

        Store keys that the crew newly wants deleted are queued until the trace deletes them.
        """
        caller = self.caller
        caller.elapse(0.0)
        self.generator = None if self.operation is None else RUNNING
        self.in_fast_path &= self.operation is not None
        self.stopped = caller.superseded
        named = Counter(self.state.deletions)
        kept = named + Counter(caller.doomed)
        self._queue += kept - self._named
        if not isinstance(self._reply, BaseException):
            caller.expect(
                "keys that the housekeeper never got", [], [*(self._named - kept), *([] if self.generator else named)]
            )
        self._named, caller.doomed = named, []

    # --- the crew's side

    def _serve(self, request: Request, patience: float) -> Any:
        """Answer a store request of the crew's training thread, whose timeout is `patience` seconds.

        A request that is a step of the protocol blocks until the replayed trace reaches that step.
        """
        caller = self.caller
        operation = self._step_of(request)
        caller.check_watchdog(is_step=operation is not None, in_fast_path=self.in_fast_path)
        if operation is None:
            reply = caller.perform(request)
            if caller.monitors and isinstance(request, Read) and request.key.startswith(_BEATS):
                caller.heard(parse_member(request.key.removeprefix(_BEATS)), reply)
            return reply
        if not self.in_fast_path and caller.process.now > caller.deadline:
            caller.expect("what it does after its deadline", "it raises", operation)
        if isinstance(operation, Barrier | Wait):
            self._check_patience(operation, patience)
        self.operation, self._patience = operation, patience
        caller.process.pause()
        if isinstance(self._reply, BaseException):
            raise self._reply
        return self._reply

    def _step_of(self, request: Request) -> Operation | None:
        """Return the store request labelled with the name of its protocol step, or None if it is no such step.

        Also sets `in_fast_path`: whether the request comes from the library's shortcut for fault-free iterations.
        """
        if isinstance(request, ListKeys | ReadHeartbeat) or request.step == LOOK:
            return None
        advance = self._driver.in_progress if self._driver else None
        asked = advance.operation if advance else None
        key: str = request[1]  # type: ignore[misc]  # each of the others has its key there
        if isinstance(request, Read) and isinstance(asked, ReadHeartbeat) and key.startswith(_BEATS):
            return ReadHeartbeat(asked.step, parse_member(key.removeprefix(_BEATS)))
        # A read by compare_set lets through whoever waits at a count. Any other read changes nothing.
        harmless = isinstance(request, Read) and not isinstance(asked, Read) and not key.endswith(":count")
        if harmless or not is_of_the_protocol(key):
            return None
        self.in_fast_path = advance is not None and advance.generator is None
        return request._replace(step=asked.step if asked else _OF_THE_FAST_PATH.get(type(request), ""))

    def _check_patience(self, operation: Operation, seconds: float) -> None:
        """Check that `seconds`, the timeout that the crew chose for a blocking store operation, is in the right range.

        The range depends on the crew's state: for example, the timeout must be short after a failed training step.
        """
        state, caller = self.state, self.caller
        left = math.inf if self.in_fast_path else max(caller.deadline - caller.process.now, _SHORTEST_WAIT)
        soon = max(_SHORT_WAIT, len(state.members or ()) * _PER_RANK)
        if isinstance(operation, Barrier):
            least, most = (_SHORT_WAIT, PATIENCE) if state.flag == "o" else (_PER_RANK, soon)
        elif state.is_member:
            least, most = _SHORTEST_WAIT * 2 ** min(self._waits, 10), soon * 2 ** min(self._waits, 10)
            most = PATIENCE if self._broke else most  # the pauses of the advance before may go on
            self._waits += 1
        else:
            least = most = PATIENCE
        least, most = min(least, PATIENCE, left), min(most, PATIENCE, left)
        if not least - 1e-5 <= seconds <= most + 1e-5:
            caller.expect(f"the time limit (s) of {operation.step}", f"{least:g} to {most:g}", seconds)

    def _perform(self, request: Request) -> Any:
        if isinstance(request, ListKeys):
            return sorted(self._lockstep.target.contents())
        return self.line.perform(request)


class CrewLockstep(Lockstep):
    """Replays a model run through the public API, with a real `Crew` for each process, and compares each step."""

    def __init__(
        self,
        system: Hardened,
        target: Target,
        actions: Sequence[Action] | None = None,
        *,
        interrupting: bool | None = None,
    ) -> None:
        """Start a real crew for each rank, in the model's initial state.

        Args:
            system: The model.
            target: The store.
            actions: The whole trace, if it is known. A rank that decides an iteration then skips waking the others
                exactly where the trace does.
            interrupting: Whether to simulate exceptions from a signal handler: one in place of each broken connection,
                and one just before each `Crew.advance` returns. The interrupted call is then made again. None injects
                them at random.
        """
        self.losses = 0
        """How often the store has lost its data."""
        self.on_fast_path = False
        """Whether the fast path has taken the last step."""
        self._interrupting = interrupting
        self._history = 0
        self._held: dict[str, str] | None = None
        """The store's contents, until a step may have changed them."""
        self._crews: list[CrewReplica] = []
        self._spared: Collection[tuple[int, int]] | None = None
        if actions is not None:
            self._spared = {(each.rank, each.op[1][1]) for each in actions if each.op and "spared" in each.note}
        try:
            super().__init__(system, target, self._new_replica)
        except BaseException:
            for replica in self._crews:
                replica.kill()
            raise

    def hurries(self, rank: int, k: int, caller: Caller) -> bool:
        """Whether `rank` should finish the training step of iteration `k` in zero simulated time.

        After so short a step nobody can be waiting, so the rank that decides the iteration does not wake the others.
        This reproduces traces that skip the wake-up.
        If the trace is not known in advance, `caller`, the rank's simulated training loop, draws the answer at random.
        """
        if self._spared is not None:
            return (rank, k) in self._spared
        return bool(caller.scene.shared.budgets.spared_wakes) and caller.chance.random() < 0.5

    def interrupts(self, caller: Caller) -> bool:
        return caller.chance.random() < 0.2 if self._interrupting is None else self._interrupting

    def beat(self, member: Member) -> None:
        """Let the process of `member` send a heartbeat, if it is alive."""
        for replica in self._crews:
            if replica.state.me == member and not replica.caller.process.over:
                replica.beat()

    def _new_replica(self, state: RankState, target: Target) -> Replica:
        self._crews.append(CrewReplica(state, self))
        self._crews[-1].caller.chance.seed(self._history + state.rank)
        return self._crews[-1]

    def _take(self, before: State, action: Action, after: State) -> list[Difference]:
        # A caller's random choices depend only on the steps so far, so that a saved trace fails again.
        self._history = zlib.crc32(f"{action.rank} {action.name} {action.note}".encode(), self._history)
        if action.name == "lose_store":
            self.losses += 1
            for replica in self._crews:
                replica.caller.chores.cut = True
        if action.op is None or action.op[0] not in SILENT_WHEN_LOST:
            self._held = None
        acting = self._acting(before, action, after)
        differences = super()._take(before, action, after)
        self.on_fast_path = False
        if acting is not None:
            self.on_fast_path = acting.took_fast_path or (acting.in_fast_path and action.name == "arrive")
            following = acting.caller.scene.following
            if not (differences or acting.operation) and following is not None and following.at == "done":
                acting.caller.rest()
        self._crews = [replica for replica in self._crews if replica is acting or not replica.caller.process.over]
        return [*differences, *(each for replica in self._crews for each in replica.caller.check())]

    def _acting(self, before: State, action: Action, after: State) -> CrewReplica | None:
        """Return the library's process that must take the model's `action`, or None if no running process takes it.

        That process is also given the model's states `before` and `after` the action, to check its results against.
        """
        if action.rank == ENVIRONMENT or action.name in ("go_stale", "mark_dead", "restart", "second_process"):
            return None
        index, replicas = int("second process" in action.note), self.ranks[action.rank]
        then, now = before.ranks[action.rank].processes, after.ranks[action.rank].processes
        replica = replicas[index]
        assert isinstance(replica, CrewReplica)
        replica.caller.scene = Scene(before.shared, then[index], now[index] if len(now) == len(then) else None)
        replica.caller.chance.seed(self._history)
        replica.notes, replica.took_fast_path = variants(action.note), False
        return replica

    def _draw(self, replica: Replica, following: Process) -> None:
        if following.me is not None:
            replica.state.nonce = translation.number_text(following.me.nonce)

    def _contents(self) -> dict[str, str]:
        if self._held is None:
            held = super()._contents().items()
            self._held = {key: text for key, text in held if is_of_the_protocol(key) or key.startswith(_BEATS)}
        return self._held
