"""A state of the model as a state of the proof, in which every formula has an answer."""

from collections.abc import Callable, Iterator, Mapping
from itertools import product
from typing import Any, NamedTuple

from coxless_model.checker.system import Action
from coxless_model.checker.system import State as ModelState
from coxless_model.proof.logic import OVER, Formula, Value
from coxless_model.proof.state import FIELDS, FIXED, GENESIS, NOBODY, PROCESS, RECORD, Function, State
from coxless_model.spec.environment import Hardened
from coxless_model.spec.process import Process
from coxless_model.spec.store import REGISTER, Kept, Key, Store
from coxless_model.spec.values import Epoch, Listed, Member, Record, genesis, listed_as

Table = dict[tuple[Any, ...], Any]
FLAGS = ("", "o", "f", "j")
_ARGUMENTS = {name: tuple(map(str, sorts[:-1])) for name, sorts in FIELDS.items()}


class Look(NamedTuple):
    """What the store held at some time."""

    store: Store
    counted: frozenset[tuple[int, Member]]


class Seen(NamedTuple):
    """A state of the model, and what the proof remembers of the run that led to it."""

    state: ModelState
    decided: tuple[Record, ...] = (genesis(0),)
    """The decision of each iteration."""
    counted: frozenset[tuple[int, Member]] = frozenset()
    """Who was counted at each barrier whose count has not been deleted."""
    looks: tuple[tuple[Member | None, Kept, Look], ...] = ()
    """What the store held when it stopped to show its news to a process."""

    @property
    def now(self) -> Look:
        return Look(self.state.shared.store, self.counted)

    def shown(self, p: Process) -> tuple[Look, ...]:
        """What the store may show to the process: what it holds now, or held since its last reply."""
        return (*(look for me, kept, look in self.looks if me == p.me and kept in p.kept), self.now)


def first(system: Hardened) -> Seen:
    return Seen(system.initial())


def follow(seen: Seen, action: Action, after: ModelState) -> Seen:
    """The state after a transition, with its history."""
    register = after.shared.store.get(REGISTER)
    decided, counted = seen.decided, seen.counted
    if register is not None and register.iteration == len(decided):
        decided = (*decided, register.lowered())
    applied = action.op is not None and not any(
        word in action.note for word in ("not applied", "not delivered", "connection lost")
    )
    if applied and action.op[1][0] == "count":  # type: ignore[index]
        name, (_, k) = action.op[:2]  # type: ignore[index]
        if name == "barrier":
            counted |= {(k, actor(seen.state, action))}
        elif name == "delete_key":
            counted = frozenset(each for each in counted if each[0] != k)
    behind = process_of(after, action) if action.name == "fall_behind" else None
    looks = seen.looks if behind is None else (*seen.looks, (behind.me, behind.kept[-1], seen.now))
    return Seen(after, decided, counted, looks)


NOBODYS_STEP = (
    *("restart", "second_process", "go_stale", "mark_dead"),
    *("hang", "wake_up", "step_aside", "blame_itself", "vote_after_all", "end_quarantine"),
)
"""These must change nothing that the proof has. To it, a sick member is slow, and its eviction is a suspicion."""


def process_of(state: ModelState, action: Action) -> Process | None:
    """The process that takes the step; None if no process takes it."""
    if action.rank < 0 or action.name in NOBODYS_STEP:
        return None
    found: Process = state.ranks[action.rank].processes[1 if "second process" in action.note else 0]
    return found


def actor(state: ModelState, action: Action) -> Any:
    """Its member; None if it has no name yet."""
    p = process_of(state, action)
    return None if p is None else p.me


class Concrete(State):
    """One state, with tables for its functions."""

    def __init__(self, functions: dict[str, Function], universe: Universe) -> None:
        super().__init__(functions)
        self.universe = universe

    def _with(self, functions: dict[str, Function]) -> State:
        return Concrete(functions, self.universe)

    def _values(self, body: Callable[..., Formula]) -> Iterator[tuple[Value, ...]]:
        code = body.__code__
        return product(*(self.universe.of[name] for name in code.co_varnames[: code.co_argcount]))

    def every(self, body: Callable[..., Formula]) -> Formula:
        return all(body(*values) for values in self._values(body))

    def some(self, body: Callable[..., Formula]) -> Formula:
        return any(body(*values) for values in self._values(body))


class Universe:
    """Everything that the variables of a quantifier range over."""

    def __init__(self, members: tuple[Member, ...], numbers: range, epochs: tuple[Epoch, ...]) -> None:
        self.members, self.numbers, self.epochs = members, numbers, epochs
        self.of = {"m": members, "n": members, "x": members, "k": numbers, "f": FLAGS, "g": FLAGS}
        ranks = tuple(sorted({member.rank for member in members}))
        self.by_sort = {"Member": members, "Int": numbers, "Epoch": epochs, "Flag": FLAGS, "Rank": ranks}

    def places(self, field: str) -> Iterator[tuple[Any, ...]]:
        """All arguments of a field."""
        return product(*(self.by_sort[sort] for sort in _ARGUMENTS[field]))


NO_EPOCH = Epoch(0, ())
FIRST = {GENESIS: NO_EPOCH, NOBODY: None}
DEFAULTS = {
    **{name: FIRST.get(value, value) if isinstance(value, str) else value for name, (_, value) in PROCESS.items()},
    "decided_epoch": NO_EPOCH, "decided_winner": None, "counter": 0, "highest": 0, "shown_k": 0, "shown_counter": 0,
}  # fmt: skip
"""What a table holds where it has no entry: False for all others."""


def record_fields(record: Record, prefix: str = "") -> dict[str, Any]:
    return {f"{prefix}{name}": value for name, value in zip(RECORD, record[1:], strict=True)}


def tables(system: Hardened, seen: Seen) -> dict[str, Table]:
    """The fields of the proof's state, for a state of the model."""
    shared, ranks = seen.state
    found: dict[str, Table] = {name: {} for name in FIELDS}
    register = shared.store.get(REGISTER) or genesis(0)
    for name, value in record_fields(register).items():
        found[f"register_{name}"][()] = value
    for k, record in enumerate(seen.decided):
        for name in ("epoch", "committed", "winner"):
            found[f"decided_{name}"][k,] = getattr(record, name)
    for key, value in shared.store.entries:
        _store_key(found, key, value, seen)
    for k, member in seen.counted:
        found["counted"][k, member] = True
    for signature in shared.ghost.arrivals:
        found["arrivals"][signature] = True
    for member in shared.ghost.promised:
        found["promised"][member,] = True
    for by, of in shared.ghost.silent:
        found["silent"][by, of] = True
    for rank, local in enumerate(ranks):
        found["highest"][rank,] = local.highest
        for number in range(1, shared.store.get(("incarnation", rank), 0) + 1):
            found["at"][Member(rank, number, 0),] = OVER
        for p, floor, truth in zip(local.processes, local.floors, local.truths, strict=True):
            if p.me is not None:
                _process(
                    system, found, p, {"floor": floor, "went": truth.went, "had": truth.holds, "waited": truth.waited}
                )
                for name, table in shown(p.me, seen.now).items():
                    found[name] |= table
                found["broken"][p.me,] = found["broken"].get((p.me,), p.conn != shared.store.instance)
    return {name: {at: x for at, x in table.items() if x != DEFAULTS.get(name, False)} for name, table in found.items()}


def shown(me: Member, look: Look) -> dict[str, Table]:
    """The fields that say what the store shows to the process."""
    store, counted = look
    register = store.get(REGISTER) or genesis(0)
    signatures = [(key[1], each) for key, value in store.entries if key[0] == "arrived" for each in value]
    return {
        "shown_k": {(me,): register.iteration},
        "shown_attention": {(me,): register.attention},
        "shown_counter": {(me,): store.get(("incarnation", me.rank), 0)},
        "shown_arrived": {(me, k, member, flag): True for k, (member, flag) in signatures},
        "shown_counted": {(me, k, member): True for k, member in counted},
    }


def _store_key(found: dict[str, Table], key: Key, value: Any, seen: Seen) -> None:
    if key[0] == "incarnation":
        found["counter"][key[1],] = value
    elif key[0] == "arrived":
        for member, flag in value:
            found["arrived"][key[1], member, flag] = True
    elif key[0] == "count" and abs(value) != sum(k == key[1] for k, _ in seen.counted):
        raise ValueError(f"the count of barrier {key[1]} is {value}, but a member was counted twice")
    elif key[0] == "members" and key[1].members != value:
        raise ValueError(f"the list {key[1]} has another content than its name says")


AS = {"wake": "arrive", "write_members": "propose_new_epoch"}
"""Steps that only write what the proof leaves out. They are one with the step after them."""


def _process(system: Hardened, found: dict[str, Table], p: Process, truth: dict[str, Any]) -> None:
    me = (p.me,)
    if p.members not in (None, p.record and p.record.epoch.members):
        raise ValueError(f"{p.me} knows another list than that of its record")
    last = p.member and p.k >= system.setting.iterations
    if p.at in ("stopped", "left") or (p.at == "done" and not last):
        found["at"][me] = OVER
        return
    fields: dict[str, Any] = {
        name: getattr(p, name)
        for name in ("mode", "member", "flag", "holds", "signed", "full", "beating", "join_timeout")
    }
    fields |= (
        truth
        | {"knows": p.members is not None, "at": AS.get(p.at, p.at)}
        | ({} if p.record is None else record_fields(p.record))
    )
    coming = p.pending or p.proposal
    fields |= {} if coming is None else record_fields(coming, "next_")
    if last:  # The model ends here. To the proof, this process trains its next iteration, for ever.
        fields |= {"at": "arrive", "broken": False}
    for name, value in fields.items():
        found[name][me] = value
    for signature in p.signatures:
        found["signatures"][p.me, *signature] = True
    for member in p.unheard:
        found["unheard"][p.me, member] = True
    for key in p.queue:
        if key[0] in ("count", "full", "arrived"):
            found["due"][p.me, key[1]] = True


def universe(system: Hardened, *states: Mapping[str, Table]) -> Universe:
    """All members, iterations and lists that these states know, with one member and one iteration yet to come."""
    counters = [max(found["counter"].get((rank,), 0) for found in states) for rank in range(system.setting.ranks)]
    members = tuple(Member(rank, n, 0) for rank, counter in enumerate(counters) for n in range(1, counter + 1))
    names = [name for name in FIELDS if name.endswith("epoch")]
    epochs = dict.fromkeys([NO_EPOCH, *(epoch for found in states for name in names for epoch in found[name].values())])
    last = max(found["register_k"].get((), 0) for found in states)
    return Universe((*members, Member(0, counters[0] + 1, 0)), range(last + 2), tuple(epochs))


def concrete(system: Hardened, found: Mapping[str, Table], around: Universe) -> Concrete:
    """The tables as a state whose formulas have an answer."""
    functions: dict[str, Function] = {name: _look_up(found[name], DEFAULTS.get(name, False)) for name in FIELDS}
    return Concrete(functions | _fixed(system), around)


def _look_up(table: Table, default: Any) -> Function:
    return lambda *place: table.get(place, default)


def _fixed(system: Hardened) -> dict[str, Function]:
    def listed(epoch: Epoch, member: Member) -> Listed | None:
        return listed_as(epoch.members, member)

    fixed: dict[str, Function] = {
        "rank": lambda m: -1 if m is None else m.rank,
        "number": lambda m: -1 if m is None else m.number,
        "listed": lambda e, m: listed(e, m) is not None,
        "listed_holder": lambda e, m: bool((found := listed(e, m)) and found.holds),
        "since": lambda e: e.since,
        "size": lambda e: len(e.members),
        "seat": lambda e, r: next((each.member for each in e.members if each.member.rank == r), None),
        "genesis": lambda: NO_EPOCH,
        "nobody": lambda: None,
        "ranks": lambda: system.setting.ranks,
        "min_ranks": lambda: system.setting.min_ranks,
    }
    assert fixed.keys() == FIXED.keys()
    return fixed
