"""What several steps do to the state of the proof."""

from collections.abc import Callable
from dataclasses import dataclass, field

from coxless_model.proof.logic import FLAG, OVER, UNBORN, And, Formula, If, Not, Or, Value, among, equal
from coxless_model.proof.state import PROCESS, RECORD, Function, Record, State, put


@dataclass(frozen=True)
class Setting:
    """The guards that a mutant lacks."""

    missing: tuple[str, ...] = ()
    asked: set[str] = field(default_factory=set, compare=False)
    """The guards that some step has asked for so far. The proof knows no others."""

    def guards(self, name: str) -> bool:
        self.asked.add(name)
        return name not in self.missing


def alive(s: State, p: Value) -> Formula:
    return Not(among(s.at(p), UNBORN, OVER))


def has_record(s: State, p: Value) -> Formula:
    """The process knows a record of the register, which it goes by."""
    return Not(among(s.at(p), UNBORN, OVER, "create_register"))


def decision(s: State, k: Value) -> Record:
    """What was decided for iteration k. Attention is no part of it."""
    return Record(k, s.decided_epoch(k), s.decided_committed(k), False, s.decided_winner(k))


def truth(s: State, p: Value) -> Value:
    """What the process has to say of itself at the barrier, by what really happened."""
    return If(equal(s.went(p), "o"), "o", If(s.had(p), "f", "j", FLAG), FLAG)


# --- What a process knows ---------------------------------------------------------------------------------------------


def forgetting(s: State, p: Value) -> State:
    """The process no longer knows the signatures that it has read."""
    signatures, unheard = s.signatures, s.unheard
    return s.but(
        signatures=lambda n, m, f: And(Not(equal(n, p)), signatures(n, m, f)),
        unheard=lambda n, m: And(Not(equal(n, p)), unheard(n, m)),
    )


def new(s: State, p: Value, at: str, **known: Value) -> State:
    """The process is at this step, and knows no more than this."""
    first = {name: s.at_first(name) for name in PROCESS}
    return forgetting(s, p).process(p, **(first | {"at": at} | known))


def go(s: State, p: Value, at: Value, **changes: Value) -> State:
    """Go to another step of the same barrier (`at_barrier`)."""
    nothing = {f"next_{name}": s.at_first(name) for name in RECORD}
    return forgetting(s, p).process(p, **({"mode": "", "beating": False} | nothing | {"at": at} | changes))


def next_(v: Record) -> dict[str, Value]:
    return {f"next_{name}": value for name, value in v._asdict().items()}


def join_at(setting: Setting, s: State, p: Value, v: Record) -> State:
    """Start to join at a record, by reading its list. A process that falls behind no longer has the model state."""
    kept = {name: s.functions[name](p) for name in ("join_timeout", "waited", "floor")}
    believes = And(s.holds(p), not setting.guards("outdated_state"))
    flag = If(Or(believes, And(s.holds(p), not setting.guards("drop_state"))), "f", "j", FLAG)
    return new(s, p, "read_members", mode="join", flag=flag, holds=believes, **v._asdict(), **kept)


def learn(s: State, p: Value, v: Record) -> State:
    """19. Learn a newer record, by reading its list. Who knows that list already takes both steps at once."""
    return go(s, p, "read_members", mode="learn", **next_(v))


def decided(setting: Setting, s: State, p: Value, v: Record) -> State:
    """20. Take part in the iteration of v. The winner also cleans up the barrier before."""
    goes_on = And(s.member(p), equal(v.k, s.k(p) + 1))
    floor, highest = s.floor(p), s.highest(s.rank(p))
    trains = {"at": "arrive", "flag": ""} if setting.guards("finish_step") else {"at": "count_in", "flag": "o"}
    after = new(
        s, p, trains["at"], member=True, flag=trains["flag"], holds=s.holds(p), had=And(s.had(p), goes_on),
        floor=If(v.k > floor, v.k, floor), knows=True, **v._asdict(),
    )  # fmt: skip
    won, k = equal(v.winner, p), s.k(p)
    after = due(after, p, lambda x: And(won, equal(x, k - 1)))
    if not setting.guards("spare_the_next"):
        after = due(after, p, lambda x: And(won, equal(x, k + 1)))
    return after.but(highest=put(s.highest, If(v.k > highest, v.k, highest), None, s.rank(p)))


def lose_reply(setting: Setting, s: State, p: Value) -> State:
    """22. The connection was lost. The register is read again."""
    flag = s.flag(p) if setting.guards("keep_vote") else If(equal(s.flag(p), "f"), "o", s.flag(p), FLAG)
    return go(s, p, "recover", signed=False, full=False, broken=False, flag=flag)


def due(s: State, p: Value, these: Callable[[Value], Formula]) -> State:
    """The process may now delete the keys of these barriers, too."""
    before = s.due
    return s.but(due=lambda m, x: Or(before(m, x), And(equal(m, p), x >= 0, these(x))))


# --- What the store shows to a process --------------------------------------------------------------------------------


def catch_up(s: State, p: Value) -> State:
    """The process is shown the store as it is now. After a reply that cannot be old, it is shown nothing older."""
    now = {
        "shown_k": s.register_k(),
        "shown_attention": s.register_attention(),
        "shown_counter": s.counter(s.rank(p)),
    }
    return s.but(
        **{name: put(s.functions[name], value, None, p) for name, value in now.items()},
        shown_arrived=_for(p, s.arrived, s.shown_arrived),
        shown_counted=_for(p, s.counted, s.shown_counted),
    )


def _for(p: Value, now: Function, before: Function) -> Function:
    """To p what is there now, to the others what they were shown before."""
    return lambda n, *x: Or(And(equal(n, p), now(*x)), And(Not(equal(n, p)), before(n, *x)))


def shown_register(s: State, p: Value) -> Record:
    """The register as the process is shown it."""
    return decision(s, s.shown_k(p))._replace(attention=s.shown_attention(p))


# --- What the ghost sees ----------------------------------------------------------------------------------------------


def arriving(s: State, p: Value) -> State:
    """The process has come to the open barrier, with what it has to vote in truth."""
    there = And(equal(s.k(p), s.register_k()), Not(And(s.member(p), equal(s.went(p), ""))))
    flag, arrivals = truth(s, p), s.arrivals
    return s.but(arrivals=lambda m, f: Or(arrivals(m, f), And(equal(m, p), there, equal(f, flag))))


def promising(s: State, p: Value, whether: Formula) -> State:
    """The process waits to be let in, and nobody may overlook it."""
    before = s.promised
    return s.but(promised=lambda m: Or(before(m), And(equal(m, p), whether, Not(s.member(p)))))


def decide(s: State, v: Record) -> State:
    """The register goes on to v. The ghost keeps every decision; the next barrier is open now."""
    after = s.set_register(v).but(arrivals=lambda m, f: False, promised=lambda m: False, silent=lambda m, n: False)
    of = {"epoch": v.epoch, "committed": v.committed, "winner": v.winner}
    return after.but(
        **{f"decided_{name}": put(s.functions[f"decided_{name}"], value, None, v.k) for name, value in of.items()}
    )
