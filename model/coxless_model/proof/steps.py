"""The steps of the protocol, as relations between the state before and the state after.

They say what `spec/hardened.py` and `spec/recovery.py` say, step by step and under the same names, for any number of
ranks. `ties/` holds them against the model: each transition of the model is one or a few of these steps.

A step may go in several *ways*. Each has a guard, which says when it is possible. Where the model asks something that
does not matter for safety (does a heartbeat arrive, is a list still there), both ways are possible at any time. So the
relation allows more than the model.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from coxless_model.proof.effects import (
    Setting,
    alive,
    arriving,
    catch_up,
    decide,
    decided,
    due,
    forgetting,
    go,
    has_record,
    join_at,
    learn,
    lose_reply,
    new,
    next_,
    promising,
    shown_register,
)
from coxless_model.proof.logic import (
    AT,
    FLAG,
    MODE,
    OVER,
    TRUTH,
    UNBORN,
    And,
    Formula,
    If,
    Implies,
    Not,
    Or,
    Value,
    among,
    equal,
)
from coxless_model.proof.state import Record, State, put


class Way(NamedTuple):
    """One way in which a step can go."""

    name: str
    guard: Formula
    after: State | None
    """None: the model has this branch, and the invariant has to show that it is never taken."""


class Choice(NamedTuple):
    """What the environment chooses in a step."""

    member: Value
    """Whose heartbeat is read."""
    number: Value
    """An iteration."""
    epoch: Value
    """The name of the list that is proposed."""


Step = Callable[[Setting, State, Value, Choice], Iterator[Way]]


def key(setting: Setting, guard: str, k: Value) -> Value:
    """The iteration in the name of a barrier's key. Without the guard, all barriers share one key."""
    return k if setting.guards(guard) else 0


# --- Starting and joining ---------------------------------------------------------------------------------------------


def take_incarnation(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """1. A new process of a rank. Its floor is the highest iteration in which an earlier one took part."""
    rank = s.rank(p)
    number = s.counter(rank) + 1
    named = equal(s.number(p), number if setting.guards("incarnation") else 1)
    before = And(choice.number >= 0, choice.number <= s.highest(rank))
    after = new(s, p, "create_register", floor=choice.number)
    yield Way("", And(named, before), catch_up(after.but(counter=put(s.counter, number, None, rank)), p))


def create_register(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """2. Read the register. A new one has the genesis record, which is as good as one that is there."""
    yield Way("", True, catch_up(join_at(setting, s, p, s.register()), p))


def read_members(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """3, 19 and 20. Read a list, to join or to learn whether I take part."""
    joining = equal(s.mode(p), "join")
    yield Way("the list is gone", True, s.process(p, at="read_register"))
    v = s.next(p)
    # Without that guard, the name does not tell which list is there.
    read = v.epoch if setting.guards("content_addressed") else choice.epoch
    listed = s.listed(read, p) if setting.guards("membership") else True
    takes_part = And(listed, equal(v.k, s.k(p) + 1))
    yield Way("take part", And(Not(joining), takes_part), decided(setting, s, p, v))
    k = s.k(p)
    left = due(join_at(setting, s, p, v), p, lambda x: Or(equal(x, k - 1), And(equal(x, k), v.k >= k + 2)))
    yield Way("left out", And(Not(joining), Not(takes_part)), left)
    for way in join(setting, s, p):
        yield way._replace(guard=And(joining, way.guard))


def join(setting: Setting, s: State, p: Value) -> Iterator[Way]:
    """3. The list is known. Check whether it holds a newer incarnation of my rank."""
    epoch = s.epoch(p)
    replaced = s.some(lambda m: And(s.listed(epoch, m), s.newer(m, p)))
    yield Way("replaced", replaced, go(s, p, "check_incarnation", knows=True))
    at = "sign" if setting.guards("train_listed") else If(equal(s.k(p), 0), "sign", "arrive", AT)
    yield Way("join", Not(replaced) if setting.guards("incarnation_check") else True, go(s, p, at, knows=True))


def check_incarnation(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """3 and 14. A newer process has taken the place of this one, which ends. Only a lost counter says otherwise."""
    superseded = s.shown_counter(p) > s.number(p)
    yield Way("renew the number", Not(superseded) if setting.guards("stand_down") else True, None)


# --- Arriving ---------------------------------------------------------------------------------------------------------


def arrive(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """7 and 8. The training step ends. The environment decides how it went."""
    yield Way("the step worked", True, s.process(p, at="count_in", flag="o", holds=True, went="o", had=True))
    flag = If(s.holds(p), "f", "j", FLAG)
    first = "sign" if setting.guards("attention_first") else "count_in"
    yield Way("the step failed", True, s.process(p, at=first, flag=flag, went="f"))


def announced(setting: Setting, s: State, p: Value) -> Value:
    """6 and 7. The step after signature and attention: members go on to the barrier, joiners wait."""
    joins = "await_full" if setting.guards("members_only") else "count_in"
    waiting = If(equal(s.k(p), 0), "read_arrived", joins, AT)
    return If(equal(s.mode(p), "again"), "read_register", If(s.member(p), "count_in", waiting, AT), AT)


def then(s: State, p: Value) -> Value:
    """The mode at that step."""
    return If(equal(s.mode(p), "again"), "slow", "", MODE)


def sign(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """4, 7 and 12. Append my name and my flag to the signatures. There is no reply."""
    k, flag, slow = key(setting, "fresh_arrived", s.k(p)), s.flag(p), equal(s.mode(p), "slow")
    raises = If(s.member(p), setting.guards("failure_attention"), setting.guards("joiner_attention"), TRUTH)
    loud = And(Not(equal(flag, "o")), Not(s.attention(p)), raises)
    at = If(slow, "read_register", If(loud, "raise_attention", announced(setting, s, p), AT), AT)
    mode = If(slow, "slow", If(loud, s.mode(p), then(s, p), MODE), MODE)
    arrived, name = s.arrived, p
    if not setting.guards("own_name"):
        before = And(s.listed(s.epoch(p), choice.member), equal(s.rank(choice.member), s.rank(p)), Not(s.member(p)))
        name = If(before, choice.member, p)
    signed = arriving(s, p).but(
        arrived=lambda x, m, f: Or(arrived(x, m, f), And(equal(x, k), equal(m, name), equal(f, flag)))
    )
    signed = promising(signed, p, And(equal(at, "await_full"), Not(s.attention(p))))
    yield Way("", Not(s.broken(p)), go(signed, p, at, mode=mode, signed=True))
    yield Way("not delivered", True, go(s, p, at, mode=mode, signed=True, broken=True))


def raise_attention(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """5 and 7. Raise attention, so that whoever closes from now on reads the signatures first."""
    register = s.register()
    mine = register.same(s.record(p)) if setting.guards("raise_compare") else True
    raised = s.set_register((register if setting.guards("raise_compare") else s.record(p))._replace(attention=True))
    raised = promising(raised, p, Not(register.attention))
    on = go(raised, p, announced(setting, s, p), mode=then(s, p), attention=True)
    yield Way("raised", mine, catch_up(on, p))
    yield Way("raised, reply lost", mine, lose_reply(setting, raised, p))
    yield Way("learn", Not(mine), catch_up(learn(s, p, register), p))


def count_in(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """8. Arrive at the barrier."""
    k, counted = key(setting, "fresh_count", s.k(p)), s.counted
    after = arriving(s, p).but(counted=lambda x, m: Or(counted(x, m), And(equal(x, k), equal(m, p))))
    yield Way("", True, go(after, p, "await_barrier"))
    yield Way("counted twice", counted(k, p), None)


def await_barrier(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """9. The barrier is complete when all members were counted, or the patience runs out."""
    k, epoch = key(setting, "fresh_count", s.k(p)), s.epoch(p)
    everyone = s.every(lambda m: Implies(s.listed(epoch, m), s.shown_counted(p, k, m)))
    yield Way("complete", everyone if setting.guards("peek") else True, complete(setting, s, p, s.attention(p)))
    again = go(s, p, "arrive", flag="", signed=False)
    yield Way("patience ran out", True, slow(setting, s, p) if setting.guards("timeout_decides_nothing") else again)


def complete(setting: Setting, s: State, p: Value, attention: Value) -> State:
    """The barrier is complete. Unless attention is raised, every member competes for the decision."""
    look = And(attention, setting.guards("look_after_full"))
    return go(s, p, If(look, "read_arrived", "propose_same_epoch", AT), full=True, attention=attention)


def await_full(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """10. Wait until the winner wakes me, or the patience runs out."""
    yield Way("woken", True, go(s, p, "read_register", mode="slow"))
    yield Way("patience ran out", True, slow(setting, s, p))


def slow(setting: Setting, s: State, p: Value) -> State:
    """12. Sign, because the count does not tell who has arrived."""
    s = s if setting.guards("await_ranks") else s.process(p, join_timeout=Or(s.join_timeout(p), equal(s.k(p), 0)))
    return go(s, p, If(s.signed(p), "read_register", "sign", AT), mode="slow")


# --- Deciding ---------------------------------------------------------------------------------------------------------


def propose_same_epoch(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """11. The fast path: one compare_set decides."""
    proposal = s.record(p)._replace(k=s.k(p) + 1, committed=setting.guards("commit"), attention=False, winner=p)
    yield from _propose(setting, s, p, proposal, complete(setting, s, p, True))


def propose_new_epoch(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """18. Propose the new list with one compare_set."""
    again = go(s, p, "read_arrived", attention=True) if setting.guards("look_again") else s.process(p, attention=True)
    yield from _propose(setting, s, p, s.next(p), again)


def _propose(setting: Setting, s: State, p: Value, proposal: Record, attention: State) -> Iterator[Way]:
    """`attention`: the state after losing to somebody who raised it."""
    register, record = s.register(), s.record(p)
    same = register.same(record)
    expected = And(same, equal(register.attention, record.attention)) if setting.guards("compare_set") else True
    after = decide(s, proposal)
    yield Way("won", expected, catch_up(decided(setting, after, p, proposal), p))
    yield Way("won, reply lost", expected, lose_reply(setting, after, p))
    yield Way("attention was raised", And(same, Not(expected)), catch_up(attention, p))
    yield Way("learn", Not(same), catch_up(learn(s, p, register), p))
    if not setting.guards("own_proposal"):
        yield Way("taken for won", register.k > proposal.k, decided(setting, s, p, proposal))


# --- Closing ----------------------------------------------------------------------------------------------------------


def read_register(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """13. Read the register in the slow path, or again because a list was gone."""
    register, record = shown_register(s, p), s.record(p)
    joining = equal(s.mode(p), "join")
    newer, same = register.k > record.k, register.same(record)
    yield Way("join", joining, join_at(setting, s, p, register))
    yield Way("learn", And(Not(joining), newer), learn(s, p, register))
    yield Way("close", And(Not(joining), same), go(s, p, "read_arrived", attention=register.attention))
    yield Way("another record", And(Not(joining), Not(newer), Not(same)), None)


def read_arrived(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """14. Read who has signed. A member that was replaced ends; a joiner asks for the counter first."""
    k, epoch, arrived = key(setting, "fresh_arrived", s.k(p)), s.epoch(p), partial(s.shown_arrived, p)

    def signed(m: Value) -> Formula:
        return Or(arrived(k, m, "o"), arrived(k, m, "f"), arrived(k, m, "j"))

    rival = s.some(lambda m: And(signed(m), s.newer(m, p)))
    silent = s.silent
    s = s.but(silent=lambda n, m: And(Not(equal(n, p)), silent(n, m)))  # What it was told before no longer counts.
    yield Way("replaced", And(Not(s.member(p)), rival), go(s, p, "check_incarnation"))
    yield Way("replaced, and ends", And(s.member(p), rival), new(s, p, OVER))
    goes_on = Not(rival) if setting.guards("superseded") else True
    again = And(Not(signed(p)), Not(s.full(p)))
    yield Way("sign again", And(goes_on, again), go(s, p, "sign", mode="slow", signed=False))

    def missing(m: Value) -> Formula:
        replaced = s.some(lambda n: And(signed(n), s.newer(n, m)))
        return And(Not(s.full(p)), s.listed(epoch, m), Not(signed(m)), Not(replaced))

    after = go(s, p, "read_heartbeat")
    signatures, unheard = after.signatures, after.unheard
    looks = after.but(
        signatures=lambda n, m, f: Or(signatures(n, m, f), And(equal(n, p), arrived(k, m, f))),
        unheard=lambda n, m: Or(unheard(n, m), And(equal(n, p), missing(m))),
    )
    yield Way("", And(goes_on, Not(again)), looks)


def read_heartbeat(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """15 and 16. Ask for the heartbeats of those who are missing, then close. Any of them may seem silent."""
    other, unheard, silent = choice.member, s.unheard, s.silent
    asked = s.but(unheard=lambda n, m: And(unheard(n, m), Not(And(equal(n, p), equal(m, other)))))
    heard = forgetting(s, p).but(unheard=asked.unheard).process(p, beating=True)
    yield Way("beating", unheard(p, other), heard)
    yield Way(
        "silent", unheard(p, other), asked.but(silent=lambda n, m: Or(silent(n, m), And(equal(n, p), equal(m, other))))
    )
    if not setting.guards("listen"):
        yield Way("beating, and taken for silent", unheard(p, other), asked)
    yield Way("wait", True, go(s, p, "await_full"))
    everyone = s.every(lambda m: Not(unheard(p, m)))
    everyone = everyone if setting.guards("heartbeats") and setting.guards("own_clock") else True
    yield Way(
        "close",
        And(Not(s.beating(p)), everyone, closing(setting, s, p, choice.epoch)),
        close(setting, s, p, choice.epoch),
    )


class Candidates(NamedTuple):
    """What a closer takes from the signatures, and from a barrier that is complete."""

    state: State
    closer: Value

    def signed(self, m: Value, flag: str) -> Formula:
        return self.state.signatures(self.closer, m, flag)

    def there(self, m: Value) -> Formula:
        counted = And(self.state.full(self.closer), self.state.listed(self.state.epoch(self.closer), m))
        return Or(self.signed(m, "o"), self.signed(m, "f"), self.signed(m, "j"), counted)

    def worked(self, m: Value) -> Formula:
        return And(self.there(m), Not(self.signed(m, "f")), Not(self.signed(m, "j")))


def closing(setting: Setting, s: State, p: Value, epoch: Value) -> Formula:
    """16. The epoch names the next list, and the barrier can close."""
    of, listed = Candidates(s, p), s.listed
    kept = And(equal(epoch, s.epoch(p)), not setting.guards("state_in_epoch"))
    return And(
        newest_there(setting, s, p, epoch),
        s.every(
            lambda m: Implies(
                listed(epoch, m),
                equal(s.listed_holder(epoch, m), And(Not(of.signed(m, "j")), setting.guards("tell_holders"))),
            )
        ),
        Or(kept, equal(s.since(epoch), s.k(p) + 1)),
        enough(setting, s, p, epoch),
    )


def newest_there(setting: Setting, s: State, p: Value, epoch: Value) -> Formula:
    """16. The epoch lists the newest incarnation of each rank that has come."""
    there, listed = Candidates(s, p).there, s.listed

    def newest(m: Value) -> Formula:
        seat = s.seat(epoch, s.rank(m))
        return And(listed(epoch, seat), equal(s.rank(seat), s.rank(m)), s.number(seat) >= s.number(m))

    return And(
        s.every(lambda m: Implies(listed(epoch, m), there(m))),
        s.every(lambda m: Implies(there(m), newest(m) if setting.guards("newest") else listed(epoch, m))),
        s.every(lambda m, n: Implies(And(listed(epoch, m), there(n)), Not(s.newer(n, m))))
        if setting.guards("newest")
        else True,
    )


def enough(setting: Setting, s: State, p: Value, epoch: Value) -> Formula:
    """16. The list has min_ranks members. The first one has all ranks, unless the join timeout has passed."""
    return And(
        s.size(epoch) >= s.min_ranks() if setting.guards("min_ranks") else True,
        Or(s.k(p) > 0, s.size(epoch) >= s.ranks(), s.join_timeout(p), not setting.guards("founding")),
    )


def close(setting: Setting, s: State, p: Value, epoch: Value) -> State:
    """16. Propose the list. The update counts if somebody goes on, and the step of all who do has worked."""
    of, old = Candidates(s, p), s.epoch(p)
    somebody = s.some(lambda m: And(s.listed(old, m), s.listed(epoch, m)))
    worked = s.every(lambda m: Implies(And(s.listed(old, m), s.listed(epoch, m)), of.worked(m)))
    committed = And(somebody if setting.guards("somebody_voted") else True, worked if setting.guards("votes") else True)
    committed = And(committed, setting.guards("slow_commit"))
    proposal = Record(s.k(p) + 1, epoch, committed, False, p)
    return go(s, p, "propose_new_epoch", **next_(proposal))


# --- Recovering, and what may happen at any time ----------------------------------------------------------------------


def recover(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """22. The connection was lost: read the register, and go on in the slow path. The store has kept its data."""
    register, record = shown_register(s, p), s.record(p)
    newer, same = register.k > record.k, register.same(record)
    up = {"attention": register.attention}
    yield Way("sign again", And(same, s.member(p)), go(s, p, "sign", mode="again", **up))
    joins = And(same, Not(s.member(p)))
    yield Way("join again", And(joins, Not(s.knows(p))), go(s, p, "read_members", mode="join", **up))
    for way in join(setting, s.process(p, **up), p):
        yield way._replace(guard=And(joins, s.knows(p), way.guard))
    yield Way("learn", And(newer, s.knows(p)), learn(s, p, register))
    yield Way("join at another", And(newer, Not(s.knows(p))), join_at(setting, s, p, register))
    yield Way("another record", And(Not(newer), Not(same)), None)


def end(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """A process crashes, leaves, ends because it was replaced, or is no longer needed."""
    yield Way("", Not(equal(s.at(p), UNBORN)), new(s, p, OVER))


def lose_connection(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """The connection breaks. Who waits for a reply notices; what is written without one is lost."""
    yield Way("unnoticed", alive(s, p), s.process(p, broken=True))
    waits = And(has_record(s, p), Not(among(s.at(p), "arrive", "sign")))
    yield Way("noticed", waits, lose_reply(setting, s, p))
    if not setting.guards("add_once"):
        arriving_again = among(s.at(p), "count_in", "await_barrier")
        yield Way("noticed, and arrives again", arriving_again, s.process(p, at="count_in", broken=False))


def see_news(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """The store shows the process what it holds now. Until then a read may be answered with what it held before."""
    yield Way("", True, catch_up(s, p))


def join_timeout(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """The join timeout passes: the job may be founded without those who have not come."""
    yield Way("", And(has_record(s, p), equal(s.k(p), 0)), s.process(p, join_timeout=True, waited=True))


def clean_up(setting: Setting, s: State, p: Value, choice: Choice) -> Iterator[Way]:
    """21. Delete a key of a barrier that is due, or forget to."""
    k, mine, arrived, counted, before = choice.number, s.due(p, choice.number), s.arrived, s.counted, s.due
    signatures, count = key(setting, "fresh_arrived", k), key(setting, "fresh_count", k)
    yield Way("the signatures", mine, s.but(arrived=lambda x, m, f: And(arrived(x, m, f), Not(equal(x, signatures)))))
    yield Way("the count", mine, s.but(counted=lambda x, m: And(counted(x, m), Not(equal(x, count)))))
    if not setting.guards("spare_the_register"):
        won = And(s.member(p), equal(s.winner(p), p))
        yield Way("the register", won, s.set_register(Record(0, s.genesis(), False, True, s.nobody())))
    yield Way("forget", True, s.but(due=lambda m, x: And(before(m, x), Not(And(equal(m, p), equal(x, k))))))


STEPS: dict[str, Step] = {
    step.__name__: step
    for step in (
        *(create_register, read_members, check_incarnation, sign, raise_attention, arrive, count_in, await_barrier),
        *(await_full, propose_same_epoch, read_register, read_arrived, read_heartbeat, propose_new_epoch, recover),
    )
}
"""The steps of a process. Each is taken at the place of its name."""
EVENTS: dict[str, Step] = {
    step.__name__: step for step in (take_incarnation, end, lose_connection, see_news, join_timeout, clean_up)
}
"""What may happen to a process wherever it stands."""
WITHOUT_REPLY = ("sign", "arrive")
"""The steps that a process takes on a broken connection, too."""


def ways(setting: Setting, s: State, p: Value, choice: Choice, name: str) -> Iterator[Way]:
    """The ways of the step of that name, with what every step asks for."""
    if name in EVENTS:
        yield from EVENTS[name](setting, s, p, choice)
        return
    here = And(equal(s.at(p), name), True if name in WITHOUT_REPLY else Not(s.broken(p)))
    for way in STEPS[name](setting, s, p, choice):
        yield way._replace(guard=And(here, way.guard))
