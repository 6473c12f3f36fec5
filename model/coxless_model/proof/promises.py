"""The promises S1 to S8 in the words of the proof, and L2 as far as it says that nobody is overlooked.

`spec/properties.py` and `spec/ghost.py` say them for the search.

Some are read off a state. Others are about a step: what it may do to the register, and to those who take part.
"""

from collections.abc import Callable

from coxless_model.proof.effects import decision, has_record
from coxless_model.proof.logic import UNBORN, And, Formula, Implies, Not, Or, Value, among, equal, when
from coxless_model.proof.state import Record, State


def came(s: State, m: Value) -> Formula:
    """The member has arrived at the open barrier, with whatever vote."""
    return Or(s.arrivals(m, "o"), s.arrivals(m, "f"), s.arrivals(m, "j"))


def holder(s: State, epoch: Value, k: Value, m: Value) -> Formula:
    """The record of iteration k says that the member has the model state."""
    return Or(s.listed_holder(epoch, m), s.since(epoch) < k)


def one_per_rank(s: State, epoch: Value) -> Formula:
    return s.every(
        lambda m, n: when(And(s.listed(epoch, m), s.listed(epoch, n), equal(s.rank(m), s.rank(n))), lambda: equal(m, n))
    )


# --- Of a state -------------------------------------------------------------------------------------------------------


def agreement(s: State) -> Formula:
    """S1. Who takes part in an iteration has the one record of it, and so the one list."""
    return s.every(lambda m: when(s.member(m), lambda: s.record(m).same(decision(s, s.k(m)))))


def current(s: State) -> Formula:
    """S1. The register holds the last of these records."""
    return s.register().same(decision(s, s.register_k()))


def membership(s: State) -> Formula:
    """S4. Who takes part in an iteration is listed for it."""
    return s.every(lambda m: when(Or(s.member(m), equal(s.at(m), "arrive")), lambda: s.listed(s.epoch(m), m)))


def once(s: State) -> Formula:
    """S5. Nobody trains the batch of an iteration a second time."""
    return s.every(lambda m: when(equal(s.at(m), "arrive"), lambda: equal(s.went(m), "")))


def one_incarnation(s: State) -> Formula:
    """S6. Two processes of one rank never take part in the same iteration."""
    return s.every(
        lambda m, n: when(
            And(s.member(m), s.member(n), equal(s.rank(m), s.rank(n)), equal(s.k(m), s.k(n))), lambda: equal(m, n)
        )
    )


def model_state(s: State) -> Formula:
    """S7. A rank that trains is listed as having the model state if, and only if, it has it."""
    return s.every(lambda m: when(equal(s.at(m), "arrive"), lambda: equal(holder(s, s.epoch(m), s.k(m), m), s.had(m))))


OF_A_STATE: dict[str, Callable[[State], Formula]] = {
    "S1 agreement": agreement,
    "S1 current": current,
    "S4 membership": membership,
    "S5 once": once,
    "S6 one incarnation": one_incarnation,
    "S7 model state": model_state,
}

# --- Of a decision: process p moves the register of state s on to v ---------------------------------------------------

Decision = Callable[[State, Value, Record], Formula]


def arrived(s: State, p: Value, v: Record) -> Formula:
    """S3. Everyone who is listed has arrived at the barrier before."""
    return s.every(lambda m: when(s.listed(v.epoch, m), lambda: came(s, m)))


def left_out(s: State, p: Value, v: Record) -> Formula:
    """S3. Who is left out was silent when the closer looked, or a newer process has taken its place."""
    old = s.register_epoch()

    def reason(m: Value) -> Formula:
        return Or(s.silent(p, m), s.some(lambda n: And(s.listed(v.epoch, n), s.newer(n, m))))

    return s.every(lambda m: when(And(s.listed(old, m), Not(s.listed(v.epoch, m))), lambda: reason(m)))


def enough(s: State, p: Value, v: Record) -> Formula:
    """S3. At least min_ranks take part; and the job is founded with all, or after the join timeout."""
    early = And(equal(s.register_k(), 0), s.size(v.epoch) < s.ranks())
    return And(s.size(v.epoch) >= s.min_ranks(), Implies(early, s.waited(p)))


def one_of_a_rank(s: State, p: Value, v: Record) -> Formula:
    """S6. No two incarnations of one rank are listed."""
    return one_per_rank(s, v.epoch)


def newest(s: State, p: Value, v: Record) -> Formula:
    """S6. Nobody is listed in the place of a newer incarnation."""
    old = s.register_epoch()
    return s.every(lambda m, n: when(And(s.listed(v.epoch, m), s.listed(old, n)), lambda: Not(s.newer(n, m))))


def holders(s: State, p: Value, v: Record) -> Formula:
    """S7. The list tells who has the model state. A list that is kept says it of all."""
    kept = equal(v.epoch, s.register_epoch())

    def told(m: Value) -> Formula:
        return Or(s.listed_holder(v.epoch, m), kept)

    return s.every(
        lambda m, f: when(And(s.listed(v.epoch, m), s.arrivals(m, f)), lambda: equal(told(m), Not(equal(f, "j"))))
    )


def counts(s: State, p: Value, v: Record) -> Formula:
    """S8. An update counts only if somebody goes on, and the step of all who go on has worked."""
    return Implies(v.committed, And(_somebody(s, v), _all_worked(s, v)))


def does_not_count(s: State, p: Value, v: Record) -> Formula:
    """S8. An update is thrown away only if nobody goes on, or the step of one who goes on has failed."""
    return Implies(And(_somebody(s, v), _all_worked(s, v)), v.committed)


def _somebody(s: State, v: Record) -> Formula:
    old = s.register_epoch()
    return s.some(lambda m: And(s.listed(old, m), s.listed(v.epoch, m)))


def _all_worked(s: State, v: Record) -> Formula:
    old = s.register_epoch()

    def worked(m: Value) -> Formula:
        return And(s.arrivals(m, "o"), Not(s.arrivals(m, "f")), Not(s.arrivals(m, "j")))

    return s.every(lambda m: when(And(s.listed(old, m), s.listed(v.epoch, m)), lambda: worked(m)))


def not_overlooked(s: State, p: Value, v: Record) -> Formula:
    """L2. Who raised attention to join is listed, or a newer process of its rank is."""

    def listed(m: Value) -> Formula:
        return Or(s.listed(v.epoch, m), s.some(lambda n: And(s.listed(v.epoch, n), s.newer(n, m))))

    return s.every(lambda m: when(s.promised(m), lambda: listed(m)))


OF_A_DECISION: dict[str, Decision] = {
    "S3 arrived": arrived,
    "S3 left out": left_out,
    "S3 enough": enough,
    "S6 one of a rank": one_of_a_rank,
    "S6 newest": newest,
    "S7 holders": holders,
    "S8 counts": counts,
    "S8 does not count": does_not_count,
    "L2 not overlooked": not_overlooked,
}

# --- Of a step --------------------------------------------------------------------------------------------------------


def no_gap(s: State, after: State) -> Formula:
    """S2. The register stays at its decision or goes on by one. What was decided stays decided."""
    old, new = s.register(), after.register()
    kept = s.every(lambda k: when(And(k >= 0, k <= old.k), lambda: decision(after, k).same(decision(s, k))))
    return And(Or(new.same(old), equal(new.k, old.k + 1)), kept)


def monotonic(s: State, after: State) -> Formula:
    """S5. The iterations in which a rank takes part only grow, over restarts too."""

    def enters(m: Value) -> Formula:
        return And(after.member(m), Not(And(s.member(m), equal(s.k(m), after.k(m)))))

    return s.every(lambda m: when(enters(m), lambda: after.k(m) > s.floor(m)))


def _decides(promise: Decision) -> Callable[[State, State], Formula]:
    def holds(s: State, after: State) -> Formula:
        v = after.register()
        return Implies(Not(v.same(s.register())), promise(s, v.winner, v))

    holds.__doc__ = promise.__doc__
    return holds


OF_A_STEP: dict[str, Callable[[State, State], Formula]] = {
    "S2 no gap": no_gap,
    "S5 monotonic": monotonic,
    **{name: _decides(promise) for name, promise in OF_A_DECISION.items()},
}


def open_to(s: State, p: Value) -> Formula:
    """The process stands at the open barrier, so that it may still decide it."""
    return And(has_record(s, p), equal(s.k(p), s.register_k()))


def early(s: State, m: Value) -> Formula:
    """There is no such process yet, or it has not read the register."""
    return among(s.at(m), UNBORN, "create_register")


def past(s: State, k: Value) -> Formula:
    """The iteration has been decided."""
    return And(k >= 0, k <= s.register_k())
