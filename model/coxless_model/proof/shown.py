"""The invariant of what the store shows: a read may be answered with the past, but not from before the last reply.

This is what the protocol asks of a store (see `coxless.stores.kinds`). So a process is never shown less than it
goes by.
"""

from coxless_model.proof.effects import has_record
from coxless_model.proof.logic import And, Formula, Implies, Not, Value, equal, when
from coxless_model.proof.promises import open_to, past
from coxless_model.proof.state import State


def current(s: State, m: Value) -> Formula:
    """The process is shown the decision that the register has now. Attention may have come up since."""
    return equal(s.shown_k(m), s.register_k())


def shown_record(s: State) -> Formula:
    """Nobody is shown an older decision than the one that it goes by, or is about to learn: that came with a reply."""

    def enough(m: Value) -> Formula:
        learns = And(equal(s.at(m), "read_members"), Not(equal(s.mode(m), "join")))
        return And(s.k(m) <= s.shown_k(m), Implies(learns, s.next(m).k <= s.shown_k(m)))

    return And(
        s.every(lambda m: And(s.shown_k(m) >= 0, s.shown_k(m) <= s.register_k())),
        s.every(lambda m: when(has_record(s, m), lambda: enough(m))),
    )


def shown_attention(s: State) -> Formula:
    """Who knows of attention is shown it from then on."""

    def knows(m: Value) -> Formula:
        learns = And(equal(s.at(m), "read_members"), Not(equal(s.mode(m), "join")))
        v = s.next(m)
        return And(
            Implies(And(open_to(s, m), s.attention(m)), s.shown_attention(m)),
            Implies(And(has_record(s, m), learns, equal(v.k, s.register_k()), v.attention), s.shown_attention(m)),
        )

    return And(
        s.every(lambda m: when(And(current(s, m), s.shown_attention(m)), lambda: s.register_attention())),
        s.every(knows),
    )


def shown_barrier(s: State) -> Formula:
    """Of the open barrier everybody is shown something that is there: nothing is taken away from it."""

    def there(n: Value, k: Value) -> Formula:
        return And(past(s, k), k <= s.shown_k(n))

    return And(
        s.every(
            lambda n, k, m, f: when(
                s.shown_arrived(n, k, m, f),
                lambda: And(there(n, k), Implies(equal(k, s.register_k()), s.arrived(k, m, f))),
            )
        ),
        s.every(
            lambda n, k, m: when(
                s.shown_counted(n, k, m), lambda: And(there(n, k), Implies(equal(k, s.register_k()), s.counted(k, m)))
            )
        ),
    )


def shown_failures(s: State) -> Formula:
    """Who is shown the count of a member whose step failed is shown its signature, which came first."""

    def failed(n: Value, m: Value, f: Value) -> Formula:
        return And(s.shown_counted(n, s.register_k(), m), s.arrivals(m, f), Not(equal(f, "o")))

    return s.every(lambda n, m, f: when(failed(n, m, f), lambda: s.shown_arrived(n, s.register_k(), m, f)))


def shown_full(s: State) -> Formula:
    """Who saw the barrier complete is shown the count of every member."""

    def saw(m: Value, n: Value) -> Formula:
        return And(s.full(m), open_to(s, m), s.listed(s.epoch(m), n))

    return s.every(lambda m, n: when(saw(m, n), lambda: s.shown_counted(m, s.k(m), n)))


def shown_joiners(s: State) -> Formula:
    """Who is shown attention is shown the signature of the joiner that raised it, which came first."""

    def raised(n: Value, m: Value) -> Formula:
        return And(current(s, n), s.shown_attention(n), s.promised(m))

    return s.every(lambda n, m: when(raised(n, m), lambda: s.shown_arrived(n, s.register_k(), m, "j")))


def shown_counter(s: State) -> Formula:
    """Who is shown a newer process of its rank is shown that the counter has gone on, which came first."""

    def same(n: Value, m: Value) -> Formula:
        return equal(s.rank(n), s.rank(m))

    def listed(n: Value, m: Value, k: Value) -> Formula:
        return And(same(n, m), k >= 0, k <= s.shown_k(n), s.listed(s.decided_epoch(k), m))

    return And(
        s.every(lambda m: s.shown_counter(m) <= s.counter(s.rank(m))),
        s.every(lambda n, m, k: when(listed(n, m, k), lambda: s.number(m) <= s.shown_counter(n))),
        s.every(
            lambda n, k, m, f: when(
                And(s.shown_arrived(n, k, m, f), same(n, m)), lambda: s.number(m) <= s.shown_counter(n)
            )
        ),
    )


CONJUNCTS = (
    shown_record,
    shown_attention,
    shown_barrier,
    shown_failures,
    shown_full,
    shown_joiners,
    shown_counter,
)
