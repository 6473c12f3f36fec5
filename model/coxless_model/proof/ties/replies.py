"""The store, for operations on symbolic values: what it holds afterwards, and what it may reply.

It says of the proof's state what `spec/store.py` says of a mapping. A read is answered with what the store shows to the
process, which may be the past.
"""

from typing import Any

from coxless_model.proof import state
from coxless_model.proof.effects import shown_register
from coxless_model.proof.logic import And, Formula, Implies, Not, Or, Value, equal
from coxless_model.proof.scripts import CHOICE
from coxless_model.proof.state import State, put
from coxless_model.proof.ties.sets import Epoch, List, Size, signatures, symbol
from coxless_model.proof.ties.symbols import Opaque, Outside, Path, Record, Symbol, plain
from coxless_model.spec.store import PROBE, THERE, Operation


class Beat(Opaque):
    """What a heartbeat tells. The proof knows no difference between silent, left and dead."""

    what = "a heartbeat"

    def __init__(self, beating: bool) -> None:
        self.beating = beating

    def __eq__(self, other: object) -> bool:
        return self.beating if isinstance(other, str) and other == "beating" else bool(super().__eq__(other))

    __hash__ = Opaque.__hash__


def of_symbols(path: Path, record: state.Record) -> Record:
    """The proof's record as one of the model."""
    fields: list[Any] = [symbol(path, each) for each in record]
    return Record(0, *fields)


def of_terms(record: Any) -> state.Record:
    """The model's record as one of the proof."""
    return state.Record(*map(plain, record[1:]))


def execute(path: Path, p: Value, operation: Operation) -> tuple[State, Any]:
    """The state after an operation of process p, and the reply. Raises Outside."""
    s = path.state
    match operation:
        case ("compare_set", ("register",), expected, desired):
            found = of_symbols(path, s.register())
            return (s.set_register(of_terms(desired)), desired) if found == expected else (s, found)
        case ("read", ("register",)):
            return s, of_symbols(path, shown_register(s, p))
        case ("read", ("members", Epoch() as epoch)):
            return s, epoch.members if path.either() else PROBE
        case ("set", ("members", Epoch() as epoch), List() as members) if members.of == epoch:
            return s, None
        case ("read", ("arrived", k)):
            signed = signatures(path, lambda m, flag: s.shown_arrived(p, plain(k), m, flag))
            return s, signed if signed else PROBE
        case ("read", ("heartbeat", member)) if member == Symbol(path, CHOICE.member):
            return s, Beat(path.either())
        case ("read", ("incarnation", rank)) if path.branch(equal(plain(rank), s.rank(p))):
            return s, Symbol(path, s.shown_counter(p))
        case ("add", ("incarnation", rank), amount):
            total = s.counter(plain(rank)) + plain(amount)
            return s.but(counter=put(s.counter, total, None, plain(rank))), Symbol(path, total)
        case ("append", ("arrived", k), (member, flag)) if flag != "":
            return s.but(arrived=lambda *x: Or(s.arrived(*x), _is(x, k, member, flag))), None
        case ("barrier", ("count", k), Size(of=List() as members)):
            after = s.but(counted=lambda *x: Or(s.counted(*x), _is(x, k, p)))
            return after, _released(path, members, lambda m: after.counted(plain(k), m))
        case ("barrier_reply", ("count", k), Size(of=List() as members)):
            return s, _released(path, members, lambda m: s.shown_counted(p, plain(k), m))
        case ("wait", ("full", _)):
            return s, THERE if path.either() else None
        case ("set", ("full", _), _):
            return s, None
        case ("delete_key", (("arrived" | "count") as kind, k)):
            name = "counted" if kind == "count" else kind
            return s.but(**{name: lambda x, *rest: And(s.functions[name](x, *rest), Not(_is((x,), k)))}), True
    raise Outside(f"{operation[0]} of {operation[1][0]}")


def _is(place: tuple[Value, ...], *these: Any) -> Formula:
    return And(*map(equal, place, map(plain, these), strict=False))


def _released(path: Path, members: List, counted: Any) -> str | None:
    """The count has reached the length of the list if every member was counted: see `the count` in `scope.py`."""
    s, epoch = path.state, members.of.term
    return THERE if path.branch(s.every(lambda m: Implies(s.listed(epoch, m), counted(m)))) else None
