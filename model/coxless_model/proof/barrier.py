"""The invariant of the open barrier: who has come, who was counted, and what a closer knows.

`attention_first` is the heart of it: who failed has raised attention before it is counted, so nobody can keep the list
without looking.
"""

from coxless_model.proof.effects import has_record, truth
from coxless_model.proof.logic import And, Formula, Implies, Not, Or, Value, among, equal, when
from coxless_model.proof.promises import came, early, open_to, past
from coxless_model.proof.state import State

# --- The open barrier -------------------------------------------------------------------------------------------------


def arrivals(s: State) -> Formula:
    """Who has come to the open barrier stays there until the next decision, with the vote that it has."""

    def stays(m: Value, f: Value) -> Formula:
        there = And(open_to(s, m), Not(equal(s.at(m), "arrive")), s.knows(m), equal(f, truth(s, m)))
        return And(Not(early(s, m)), Not(equal(f, "")), Implies(has_record(s, m), there))

    return s.every(lambda m, f: when(s.arrivals(m, f), lambda: stays(m, f)))


def one_vote(s: State) -> Formula:
    """Nobody votes twice: a vote is given when the training step ends, and kept."""
    return s.every(lambda m, f, g: when(And(s.arrivals(m, f), s.arrivals(m, g)), lambda: equal(f, g)))


def no_older(s: State) -> Formula:
    """Nobody comes to the barrier in the place of a newer process that takes part."""
    return s.every(
        lambda m, n, f: when(And(s.arrivals(m, f), s.listed(s.register_epoch(), n)), lambda: Not(s.newer(n, m)))
    )


def signatures(s: State) -> Formula:
    """The signatures at the open barrier are true, and none is there before its barrier."""

    def true(m: Value, k: Value, f: Value) -> Formula:
        return And(past(s, k), Not(early(s, m)), Implies(equal(k, s.register_k()), s.arrivals(m, f)))

    return s.every(lambda m, k, f: when(s.arrived(k, m, f), lambda: true(m, k, f)))


def cleaned(s: State) -> Formula:
    """Only barriers behind the last one are cleaned up, so the open barrier keeps its keys."""
    return s.every(lambda m, k: when(s.due(m, k), lambda: k <= s.register_k() - 2))


# --- The count --------------------------------------------------------------------------------------------------------


def counted(s: State) -> Formula:
    """Only members of an iteration are counted at its barrier, and at the open one only those who have come."""

    def right(m: Value, k: Value) -> Formula:
        here = Implies(equal(k, s.register_k()), came(s, m))
        return And(past(s, k), s.listed(s.decided_epoch(k), m), here, Implies(has_record(s, m), k <= s.k(m)))

    return s.every(lambda m, k: when(s.counted(k, m), lambda: right(m, k)))


def counted_once(s: State) -> Formula:
    """Who is on its way to the count has not been counted. So a full count means that every member has come."""

    def on_its_way(m: Value) -> Formula:
        first = And(among(s.at(m), "sign", "raise_attention"), Not(among(s.mode(m), "slow", "again")))
        return And(s.member(m), Or(among(s.at(m), "arrive", "count_in"), first))

    return s.every(lambda m: when(on_its_way(m), lambda: Not(s.counted(s.k(m), m))))


def on_the_way(s: State) -> Formula:
    """Who raises attention before the count is not in the slow path, where nobody is counted any more."""
    return s.every(lambda m: when(equal(s.at(m), "raise_attention"), lambda: Not(equal(s.mode(m), "slow"))))


def announced(s: State) -> Formula:
    """Whose step failed, or who joins, signs before raising attention. A member raises it before it is counted."""

    def loud(m: Value) -> Formula:
        return And(s.arrived(s.k(m), m, s.flag(m)), Implies(equal(s.at(m), "count_in"), s.register_attention()))

    def failed(m: Value) -> Formula:
        there = And(among(s.at(m), "raise_attention", "count_in"), Not(s.broken(m)), Not(equal(s.flag(m), "o")))
        return And(there, open_to(s, m))

    return s.every(lambda m: when(failed(m), lambda: loud(m)))


def attention_first(s: State) -> Formula:
    """If a member was counted whose step failed, its signature is there and attention is up."""

    def failed(m: Value, f: Value) -> Formula:
        return And(s.counted(s.register_k(), m), s.arrivals(m, f), Not(equal(f, "o")))

    return s.every(
        lambda m, f: when(failed(m, f), lambda: And(s.arrived(s.register_k(), m, f), s.register_attention()))
    )


def promised(s: State) -> Formula:
    """Who raised attention to join has signed before, and attention stays up until the next decision."""
    return s.every(
        lambda m: when(s.promised(m), lambda: And(s.arrived(s.register_k(), m, "j"), s.register_attention()))
    )


def full(s: State) -> Formula:
    """Who saw the barrier complete knows that every member was counted."""
    everyone = s.every(
        lambda m, n: when(And(s.full(m), open_to(s, m), s.listed(s.epoch(m), n)), lambda: s.counted(s.k(m), n))
    )
    return And(everyone, s.every(lambda m: when(s.full(m), lambda: s.member(m))))


def fast(s: State) -> Formula:
    """Only who saw the barrier complete, and knows of no attention, keeps the list without looking."""
    return s.every(lambda m: when(equal(s.at(m), "propose_same_epoch"), lambda: And(s.full(m), Not(s.attention(m)))))


# --- Closing ----------------------------------------------------------------------------------------------------------


def looks(s: State, p: Value) -> Formula:
    """The process looks at the open barrier, and may close it."""
    return And(equal(s.at(p), "read_heartbeat"), Not(s.beating(p)), open_to(s, p))


def read(s: State, p: Value, m: Value) -> Formula:
    """The process has read a signature of m."""
    return Or(s.signatures(p, m, "o"), s.signatures(p, m, "f"), s.signatures(p, m, "j"))


def closer_signed(s: State) -> Formula:
    """Who closes has come itself, and has seen no newer process of its rank."""
    there = s.every(lambda n: when(looks(s, n), lambda: Or(read(s, n, n), s.full(n))))
    return And(there, s.every(lambda n, m: when(And(looks(s, n), read(s, n, m)), lambda: Not(s.newer(m, n)))))


def closer_read(s: State) -> Formula:
    """The signatures that a closer has read are true."""
    return s.every(lambda n, m, f: when(And(looks(s, n), s.signatures(n, m, f)), lambda: s.arrivals(m, f)))


def closer_saw_failures(s: State) -> Formula:
    """A closer that goes by the count has read the signatures of all whose step failed."""

    def failed(n: Value, m: Value, f: Value) -> Formula:
        return And(looks(s, n), s.full(n), s.listed(s.epoch(n), m), s.arrivals(m, f), Not(equal(f, "o")))

    return s.every(lambda n, m, f: when(failed(n, m, f), lambda: s.signatures(n, m, f)))


def closer_saw_joiners(s: State) -> Formula:
    """A closer that knows of attention has read the signatures of those who raised it to join."""

    def knows(n: Value, m: Value) -> Formula:
        return And(looks(s, n), s.attention(n), s.promised(m))

    return s.every(lambda n, m: when(knows(n, m), lambda: s.signatures(n, m, "j")))


def closer_asked(s: State) -> Formula:
    """Each member has signed, was replaced, was silent, or is yet to be asked."""

    def accounted(n: Value, m: Value) -> Formula:
        successor = s.some(lambda x: And(read(s, n, x), s.newer(x, m)))
        return Or(s.full(n), read(s, n, m), s.unheard(n, m), s.silent(n, m), successor)

    return s.every(lambda n, m: when(And(looks(s, n), s.listed(s.epoch(n), m)), lambda: accounted(n, m)))


def proposal(s: State) -> Formula:
    """A proposal is a new list for the next iteration, in which the closer is."""

    def right(m: Value) -> Formula:
        v = s.next(m)
        new = And(equal(v.k, s.k(m) + 1), equal(s.since(v.epoch), v.k), Not(v.attention), equal(v.winner, m))
        return And(new, Implies(open_to(s, m), s.listed(v.epoch, m)))

    return s.every(lambda m: when(equal(s.at(m), "propose_new_epoch"), lambda: right(m)))


CONJUNCTS = (
    arrivals,
    one_vote,
    no_older,
    signatures,
    cleaned,
    counted,
    counted_once,
    on_the_way,
    announced,
    attention_first,
    promised,
    full,
    fast,
    closer_signed,
    closer_read,
    closer_saw_failures,
    closer_saw_joiners,
    closer_asked,
    proposal,
)
"""In the order of the protocol. The docstring of each says why it holds."""
