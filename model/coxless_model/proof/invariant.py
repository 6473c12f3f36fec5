"""The inductive invariant: why the protocol works, in named conjuncts.

Three of them carry the others. `attention_first`: who failed has raised attention before it is counted. `record`: the
register moves only by an exact compare_set, so who takes part knows the one decision. `lists`: a list is named by its
content, so it cannot change under its name.
"""

from collections.abc import Callable
from typing import NamedTuple

from coxless_model.proof import barrier, shown
from coxless_model.proof.effects import decision, has_record, truth
from coxless_model.proof.logic import UNBORN, And, Formula, Implies, Not, Or, Value, among, equal, when
from coxless_model.proof.promises import OF_A_DECISION, Decision, early, holder, one_per_rank, open_to, past
from coxless_model.proof.state import State

# --- Decisions, and who knows them ------------------------------------------------------------------------------------


def register(s: State) -> Formula:
    """The register holds the last decision, because only a decision changes more of it than attention."""
    return And(s.register_k() >= 0, s.register().same(decision(s, s.register_k())))


def record(s: State) -> Formula:
    """Everybody goes by a decision that was made: it came from the register, and the past does not change."""
    return s.every(
        lambda m: when(
            has_record(s, m), lambda: And(s.k(m) >= 0, s.k(m) <= s.register_k(), s.record(m).same(decision(s, s.k(m))))
        )
    )


def attention(s: State) -> Formula:
    """Who knows of attention has it from the register, where it stays up until the next decision."""
    return s.every(lambda m: when(And(open_to(s, m), s.attention(m)), lambda: s.register_attention()))


def learning(s: State) -> Formula:
    """The record that a process is about to learn is a newer decision."""

    def newer(m: Value) -> Formula:
        v = s.next(m)
        latest = And(equal(v.k, s.register_k()), v.attention)
        decided = v.same(decision(s, v.k))
        return And(v.k > s.k(m), v.k <= s.register_k(), decided, Implies(latest, s.register_attention()))

    return s.every(lambda m: when(And(equal(s.at(m), "read_members"), Not(equal(s.mode(m), "join"))), lambda: newer(m)))


def genesis(s: State) -> Formula:
    """Nobody takes part before the first decision."""
    return equal(s.decided_epoch(0), s.genesis())


def lists(s: State) -> Formula:
    """A list names one member of a rank. It was proposed so, and it never changes, as its name is its content."""
    return s.every(lambda k: when(past(s, k), lambda: one_per_rank(s, s.decided_epoch(k))))


def since(s: State) -> Formula:
    """No list is older than it says: it is made for one iteration, and may be kept for later ones."""
    return s.every(lambda k: when(past(s, k), lambda: s.since(s.decided_epoch(k)) <= k))


def enough(s: State) -> Formula:
    """Every list that was decided has min_ranks members."""
    return Implies(s.register_k() >= 1, s.size(s.register_epoch()) >= s.min_ranks())


def winner(s: State) -> Formula:
    """Who has won the last decision is listed in it: nobody proposes a list without itself."""
    return Implies(s.register_k() >= 1, s.listed(s.register_epoch(), s.register_winner()))


# --- Processes --------------------------------------------------------------------------------------------------------


def numbers(s: State) -> Formula:
    """No process has a higher number than the counter of its rank, from which it took it."""
    return s.every(lambda m: when(Not(equal(s.at(m), UNBORN)), lambda: s.number(m) <= s.counter(s.rank(m))))


def members(s: State) -> Formula:
    """A process takes part only where it is listed. It knows whether it has the model state, and says how it went."""

    def knows(m: Value) -> Formula:
        trains = And(equal(s.flag(m), ""), equal(s.went(m), ""))
        has_trained = And(equal(s.flag(m), truth(s, m)), Not(equal(s.went(m), "")))
        is_said = Or(And(equal(s.at(m), "arrive"), trains), And(Not(equal(s.at(m), "arrive")), has_trained))
        state = And(equal(s.holds(m), s.had(m)), Implies(equal(s.went(m), "o"), s.had(m)))
        return And(has_record(s, m), s.knows(m), s.k(m) >= 1, s.listed(s.epoch(m), m), is_said, state)

    return s.every(lambda m: when(s.member(m), lambda: knows(m)))


def joiners(s: State) -> Formula:
    """A process that does not take part is not listed either. It has no model state, and says so."""

    def joins(m: Value) -> Formula:
        nothing = And(Not(s.holds(m)), Not(s.had(m)), equal(s.went(m), ""), Not(s.full(m)))
        return And(nothing, equal(s.flag(m), "j"), Not(s.listed(s.epoch(m), m)))

    return s.every(lambda m: when(And(has_record(s, m), Not(s.member(m))), lambda: joins(m)))


def places(s: State) -> Formula:
    """Only members train and go to the barrier."""
    at = ("arrive", "count_in", "await_barrier", "propose_same_epoch")
    return s.every(lambda m: when(among(s.at(m), *at), lambda: s.member(m)))


def unknown(s: State) -> Formula:
    """A process goes on only when it has read the list of its record. Otherwise it reads it, or the register."""

    def reads(m: Value) -> Formula:
        return And(equal(s.mode(m), "join"), among(s.at(m), "read_members", "read_register"))

    def joins(m: Value) -> Formula:
        return Implies(equal(s.mode(m), "join"), And(Not(s.knows(m)), Not(s.member(m))))

    def waits(m: Value) -> Formula:
        return Implies(And(has_record(s, m), Not(s.knows(m))), Or(equal(s.at(m), "recover"), reads(m)))

    return s.every(lambda m: And(joins(m), waits(m)))


def not_ahead(s: State) -> Formula:
    """Nobody is listed for an iteration before it has come to the barrier in front of it."""

    def came_there(m: Value, k: Value) -> Formula:
        return And(equal(k, s.k(m) + 1), Not(equal(s.at(m), "arrive")), s.knows(m))

    def listed(m: Value, k: Value) -> Formula:
        return And(past(s, k), s.listed(s.decided_epoch(k), m))

    return s.every(
        lambda m, k: when(
            listed(m, k), lambda: And(Not(early(s, m)), Implies(And(has_record(s, m), k > s.k(m)), came_there(m, k)))
        )
    )


def told(s: State) -> Formula:
    """The list of the next iteration tells whether its member has the model state."""

    def right(m: Value) -> Formula:
        k = s.k(m) + 1
        epoch = s.decided_epoch(k)
        return Implies(s.listed(epoch, m), equal(holder(s, epoch, k, m), s.had(m)))

    return s.every(lambda m: when(And(has_record(s, m), s.k(m) < s.register_k()), lambda: right(m)))


def trains_with_state(s: State) -> Formula:
    """The list of its iteration tells whether a member that trains has the model state."""
    return s.every(lambda m: when(equal(s.at(m), "arrive"), lambda: equal(holder(s, s.epoch(m), s.k(m), m), s.had(m))))


def joined(s: State) -> Formula:
    """Who joins has seen that no newer process of its rank is listed."""
    at = (
        "sign",
        "raise_attention",
        "await_full",
        "read_register",
        "read_arrived",
        "read_heartbeat",
        "propose_new_epoch",
    )

    def joins(m: Value) -> Formula:
        return And(among(s.at(m), *at), Not(s.member(m)), s.knows(m), open_to(s, m))

    return s.every(lambda m, n: when(And(joins(m), s.listed(s.epoch(m), n)), lambda: Not(s.newer(n, m))))


def replaced(s: State) -> Formula:
    """Who asks for the counter has seen a newer process of its rank, whose number the counter has reached."""
    return s.every(lambda m: when(equal(s.at(m), "check_incarnation"), lambda: s.shown_counter(m) > s.number(m)))


def floors(s: State) -> Formula:
    """A process joins at the register, which is never behind an iteration in which its rank took part."""

    def floor(m: Value) -> Formula:
        return And(s.floor(m) <= s.register_k(), Implies(has_record(s, m), s.floor(m) <= s.k(m)))

    return And(
        s.every(lambda m: s.highest(s.rank(m)) <= s.register_k()),
        s.every(lambda m: when(Not(equal(s.at(m), UNBORN)), lambda: floor(m))),
    )


def timeouts(s: State) -> Formula:
    """A process believes in the join timeout only when it has passed."""
    return s.every(lambda m: when(s.join_timeout(m), lambda: s.waited(m)))


def nothing_left_over(s: State) -> Formula:
    """What a process knows for one step only, it knows at no other: it forgets it when it goes on."""
    return s.every(
        lambda m: And(
            Implies(s.beating(m), equal(s.at(m), "read_heartbeat")),
            Implies(equal(s.at(m), "create_register"), Not(s.join_timeout(m))),
            Implies(equal(s.at(m), "recover"), Not(s.signed(m))),
            Implies(equal(s.at(m), "read_members"), among(s.mode(m), "join", "learn")),
        )
    )


KNOWLEDGE = (
    register,
    record,
    attention,
    learning,
    genesis,
    lists,
    since,
    enough,
    winner,
    numbers,
    members,
    joiners,
    places,
    unknown,
    not_ahead,
    told,
    trains_with_state,
    joined,
    replaced,
    floors,
    timeouts,
    nothing_left_over,
)

# --- The whole --------------------------------------------------------------------------------------------------------

Holds = Callable[[State], Formula]


class Conjunct(NamedTuple):
    why: str
    """Why it holds."""
    holds: Holds


def sentence(function: Callable[..., Formula]) -> str:
    return " ".join((function.__doc__ or "").split())


def may_win(s: State, p: Value) -> Formula:
    """The register still is what the process expects, so that its compare_set would decide."""
    return And(open_to(s, p), equal(s.attention(p), s.register_attention()))


def proposed(promise: Decision) -> Holds:
    """What is proposed keeps the promise already, should it win."""
    return lambda s: s.every(
        lambda m: when(And(equal(s.at(m), "propose_new_epoch"), may_win(s, m)), lambda: promise(s, m, s.next(m)))
    )


CONJUNCTS: dict[str, Conjunct] = {
    **{each.__name__: Conjunct(sentence(each), each) for each in (*KNOWLEDGE, *barrier.CONJUNCTS, *shown.CONJUNCTS)},
    **{
        f"proposal: {name}": Conjunct(f"A proposal keeps this promise already: {sentence(promise)}", proposed(promise))
        for name, promise in OF_A_DECISION.items()
    },
}
"""By their names, with a sentence each."""
