"""Lockstep replay of the model `moving`: the protocol's generators on one real store for each term.

Each proposal of a new epoch passes the library's `Gate`, on the rank's own connection. `host.py` answers it. Besides
what `lockstep.py` compares on every store, this compares the fence, whether the gate opens, and the next permits.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

from coxless.launcher.failover.fence_rules import Fence
from coxless.protocol import ConnectionBroken
from coxless.protocol.operations import CompareSet, Read
from coxless.runtime import permit_gate
from coxless.runtime.permit_gate import APPLICATION, PERMIT, Gate
from coxless_model.checker.system import ENVIRONMENT, Action, State, enabled
from coxless_model.moves.moving import Moving, Stores
from coxless_model.spec.process import Process
from coxless_model.spec.values import names
from coxless_traces import translation
from coxless_traces.conformance.protocol.host import Host, difference_in_fence, difference_in_permits, shape_of
from coxless_traces.conformance.protocol.lockstep import Difference, Lockstep, Replica
from coxless_traces.conformance.protocol.run import LockstepRun
from coxless_traces.conformance.targets import Target, Wire, target


@contextmanager
def runs(system: Moving, first: Target) -> Iterator[Callable[[], LockstepRun]]:
    """Yield a factory of runs in lockstep. They begin on the store `first`, and each move goes to a new TCPStore."""
    with ExitStack() as stack:
        started, compared = [first], set[object]()

        def store(number: int) -> Target:
            while len(started) <= number:
                started.append(stack.enter_context(target("tcp")))
            return started[number]

        yield lambda: LockstepRun(system, first, MovingLockstep(system, store, compared))


class _Store(NamedTuple):
    target: Target
    line: Wire
    """That of its launcher."""
    host: Host


def _opened(number: int, store: Target) -> _Store:
    line = store.open()
    assert isinstance(line, Wire)
    return _Store(store, line, Host(number, line))


class MovingLockstep(Lockstep):
    """Runs the library along a run of `moving`.

    `store` returns the store of each term, by its number. `compared` has the shapes of the fences whose next permits
    have been found equal, in this run or an earlier one.
    """

    def __init__(self, system: Moving, store: Callable[[int], Target], compared: set[object]) -> None:
        super().__init__(system, store(0))
        self._open, self._compared = store, compared
        self._gates: dict[object, tuple[int, Gate]] = {}
        """For each member, its last gate that was open, with the number of that store."""
        self._stores = [_opened(0, self.target)]
        self._control.close()
        self._fence = Fence()

    def close(self) -> None:
        super().close()
        for store in self._stores:
            store.line.close()

    def _take(self, before: State, action: Action, after: State) -> list[Difference]:
        if action.name == "move_store":
            (store := self._open(len(self._stores))).clear()
            self._stores.append(_opened(len(self._stores), store))
        elif action.name == "settle":
            self._choose(self._stores[-1].host.due(self._fence))
        if action.rank == ENVIRONMENT or action.name == "follow":  # the rank notices at its next operation
            return []
        number, place = before.shared.following[action.rank], int("second process" in action.note)
        self.target, self._control = self._stores[number].target, self._stores[number].line
        if action.name in ("permit", "await_permit", "propose_new_epoch") and "connection lost" not in action.note:
            differences = self._at_the_gate(before, action, place)
            if differences or action.op is None:
                return differences
        if action.name == "leave":  # a rank says so over a second connection, which has followed by itself
            self._control.perform(translation.issued(action))
        then, now = (State(each.shared.view(number), each.ranks) for each in (before, after))
        differences = super()._take(then, action, now)
        processes, replicas = after.ranks[action.rank].processes, self.ranks[action.rank]
        if differences or action.op is None or len(processes) != len(before.ranks[action.rank].processes):
            return differences
        if action.name != "mark_dead" and _begins_to_train(
            before.ranks[action.rank].processes[place], processes[place]
        ):
            is_open = self._is_open(replicas[place], number)
            if is_open != (processes[place].conn == number):
                return [Difference("whether it may take the fast path", not is_open, is_open)]
        return []

    def _is_open(self, replica: Replica, number: int) -> bool:
        """Ask the rank's gate in the store `number`. It remembers a permit of an older store, which must not count."""
        gate, (then, former) = _gate(replica), self._gates.get(replica.state.me, (number, None))
        if former is not None and then != number:
            gate._seen = former._seen
        if is_open := gate.is_open():
            self._gates[replica.state.me] = number, gate
        return is_open

    def _at_the_gate(self, before: State, action: Action, place: int) -> list[Difference]:
        stores: Stores = before.shared
        replica, process = self.ranks[action.rank][place], before.ranks[action.rank].processes[place]
        number = stores.following[action.rank]
        if not isinstance(proposal := replica.operation, CompareSet) or proposal.step != "propose_new_epoch":
            return [Difference("the operation", "propose_new_epoch", proposal)]
        assert process.record is not None and process.proposal is not None
        answers: list[Fence] = []

        def host_answers(_: float) -> None:
            replica.line.perform(Read("permit", APPLICATION))  # the application has no reply, and has arrived now
            answers.append(self._stores[-1].host.due(self._fence) if number == len(self._stores) - 1 else self._fence)
            if action.name == "permit":
                self._choose(answers[-1])

        # The clock lets the gate look once.
        clock = SimpleNamespace(monotonic=partial(next, count(0, 0.6 * permit_gate.PATIENCE)), sleep=host_answers)
        try:
            with mock.patch.object(permit_gate, "time", clock):
                found = "it opens" if _gate(replica).hold_back(proposal) is None else "the register has changed"
        except ConnectionBroken:
            found = "it stays closed"
        if action.name == "await_permit":
            wanted = "it stays closed"
        elif action.name == "permit" or stores.servers[number].allows(
            process.record, names(process.proposal.epoch.members)
        ):
            wanted = "it opens"
        else:
            wanted = "the register has changed"
        if found != wanted:
            return [Difference("the gate", wanted, found)]
        if action.name == "await_permit":
            offered = ((each.rank, each.name, "second process" in each.note) for each in enabled(self.system, before))
            grants = (action.rank, "permit", bool(place)) in offered
            if grants != (answers[-1] != self._fence):
                return [Difference("whether the host could give the permit", grants, not grants)]
            replica.break_connection(self.target)
        return []

    def _choose(self, fence: Fence) -> None:
        self._fence = fence
        self._stores[-1].host.due(fence)  # it publishes the permit

    def _contents(self) -> dict[str, str]:
        return {key: text for key, text in super()._contents().items() if key not in (APPLICATION, PERMIT)}

    def _compare(self, after: State) -> list[Difference]:
        stores: Stores = after.shared
        for number, store in enumerate(self._stores):
            self.target = store.target
            if differences := super()._compare(State(stores.view(number), after.ranks)):
                return differences
        differences = difference_in_fence("the fence", stores.fence, self._fence)
        if not differences and stores.fence.lists and (shape := shape_of(stores.fence)) not in self._compared:
            differences = difference_in_permits(stores.fence)
            self._compared.update(() if differences else (shape,))
        return differences


def _gate(replica: Replica) -> Gate:
    """A gate that remembers no earlier permit of its store, as the model's does not."""
    assert isinstance(replica.line, Wire)
    return Gate(replica.line.connection, replica.state)


def _begins_to_train(before: Process, after: Process) -> bool:
    return after.at == "arrive" and before.at not in ("arrive", "wake")
