"""Each takes the steps of one run on a real store, and compares them with those of the model.

The generators of the library take the steps of the hardened protocol, and those of `conformance.naive` the
steps of the naive one.
"""

from collections.abc import Iterator
from typing import Protocol

from coxless.errors import CoxlessError, StoreUnreachableError
from coxless.protocol.operations import Add, Append, Barrier, CompareSet, Delete, Read, ReadHeartbeat, Set, Wait
from coxless_model.checker.system import Action, State
from coxless_model.explorer.other_side import Both
from coxless_model.spec.environment import Hardened
from coxless_model.spec.naive import Naive
from coxless_model.spec.store import REPLYLESS
from coxless_traces import translation
from coxless_traces.conformance.naive import translation as of_naive
from coxless_traces.conformance.naive.replay import Differs, NaiveReplay
from coxless_traces.conformance.protocol.lockstep import Lockstep, Mismatch
from coxless_traces.conformance.protocol.walks import replayable
from coxless_traces.explorer.watched import Watched

BY_THE_MODEL = "as the model says: nobody waits for a real timeout here"
ORDERED = (
    "The model may ask or write for the ranks in any order. The code does it in the order of their numbers, so it does "
    "not take this step. That is no fault: go back, and take the same step for another rank first."
)
GUARDED = "This model lacks a guard that the library has. So the two have to differ somewhere, and here they do."


class Diverged(Exception):
    """The real side does not take this step as the model does. The message says why, where there is a good reason."""

    def __init__(self, differences: tuple[Both, ...], why: str = "") -> None:
        super().__init__(why)
        self.differences = differences


class Follower(Protocol):
    def take(self, before: State, action: Action, after: State) -> tuple[Both, ...]:
        """Take one more step. Returns its operation and the reply.

        Raises:
            Diverged: The two sides differ.
            StoreUnreachableError: The store does not answer.
        """
        ...

    def contents(self, state: State) -> tuple[Both, ...]:
        """What the two stores hold, key by key."""
        ...

    def close(self) -> None: ...


class ByTheLibrary:
    """The library's own generators take the steps, each process on a connection of its own."""

    def __init__(self, system: Hardened, store: Watched) -> None:
        self._store = store
        self._lockstep = Lockstep(system, store)
        self._why = GUARDED if system.setting.missing else ""

    def take(self, before: State, action: Action, after: State) -> tuple[Both, ...]:
        if not replayable(before, action):
            raise Diverged((), ORDERED)
        self._store.last = None
        try:
            self._lockstep.step(before, action, after)
        except Mismatch as mismatch:
            differences = (both(what, ours, theirs) for what, ours, theirs in mismatch.differences)
            raise Diverged(tuple(differences), self._why) from None
        except StoreUnreachableError:
            raise
        except CoxlessError as error:
            raise Diverged((both("the step", "is possible", str(error)),), self._why) from None
        return tuple(self._asked(action))

    def _asked(self, action: Action) -> Iterator[Both]:
        if action.op is None or self._store.last is None:
            return
        operation, reply = self._store.last
        yield both("operation", translation.issued(action), operation)
        if isinstance(operation, ReadHeartbeat):
            yield Both("reply", str(action.result), BY_THE_MODEL, False)
        elif "reply lost" in action.note:
            yield Both("reply", "lost", f"{text(reply)}, which the rank does not get", False)
        elif action.op[0] not in REPLYLESS and action.op[0] != "delete_key":
            yield both("reply", translation.reply(action), settled(action, reply))

    def contents(self, state: State) -> tuple[Both, ...]:
        return side_by_side(translation.contents(state.shared.store), translation.normal(self._store.contents()))

    def close(self) -> None:
        self._lockstep.close()


class ByTheNaiveCode:
    """The generators of the naive protocol take the steps."""

    def __init__(self, system: Naive, store: Watched) -> None:
        self._store = store
        self._replay = NaiveReplay(system, store)

    def take(self, before: State, action: Action, after: State) -> tuple[Both, ...]:
        rows: tuple[Both, ...] = ()
        if action.op is not None:
            wanted = of_naive.operation(action.name, action.op)
            issued = of_naive.performed(self._replay.ranks[action.rank].next_operation())
            rows = (both("operation", wanted, issued),)
            if wanted != issued:
                raise Diverged(rows, ORDERED if wanted.step == issued.step else "")
        try:
            reply = self._replay.take(action)
        except Differs as differs:
            raise Diverged((*rows, both("the step", "is possible", str(differs)))) from None
        if action.name == "read_heartbeat":
            rows = (*rows, Both("reply", text(of_naive.reply(("read",), action.result)), BY_THE_MODEL, False))
        elif action.op is not None and action.op[0] not in (*REPLYLESS, "delete_key"):
            rows = (*rows, both("reply", of_naive.reply(action.op, action.result), of_naive.settled(action, reply)))
        if differences := tuple(row for row in (*rows, *self.contents(after)) if row.differs):
            raise Diverged(differences)
        return rows

    def contents(self, state: State) -> tuple[Both, ...]:
        return side_by_side(of_naive.contents(state), of_naive.normal(self._store.contents()))

    def close(self) -> None:
        self._replay.close()


def settled(action: Action, reply: object) -> object:
    """The reply in a form that can be compared: the order of those who have arrived has no meaning."""
    return translation.settled(reply) if action.name == "read_arrived" and isinstance(reply, str) else reply


def side_by_side(model: dict[str, str], real: dict[str, str]) -> tuple[Both, ...]:
    return tuple(both(key, model.get(key), real.get(key)) for key in sorted({*model, *real}))


def both(what: str, model: object, real: object) -> Both:
    return Both(what, text(model), text(real), model != real)


def text(value: object) -> str:
    """An operation, a reply or a value, for people."""
    match value:
        case None:
            return "nothing"
        case bool():
            return "there" if value else "not yet there"
        case CompareSet():
            return f"compare_set({', '.join(each or 'nothing' for each in value[1:])})"
        case Add() | Append() | Barrier() | Delete() | Read() | ReadHeartbeat() | Set() | Wait():
            return f"{type(value).__name__.removesuffix('Heartbeat').lower()}({', '.join(map(str, value[1:]))})"
        case tuple() if type(value) is tuple:
            return ", ".join(map(str, value)) or "nothing"
        case _:
            return str(value)
