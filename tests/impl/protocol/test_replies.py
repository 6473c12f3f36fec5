"""Where each step goes on, for a register that is older than, level with, and newer than what the rank knows.

The iteration is 300, and the epochs begin at 9 and 10: small numbers are one object, and short texts sort as numbers.
"""

import pytest

from coxless.errors import CorruptStoreError, SupersededError
from coxless.protocol import Phase, RankState, barrier, closing, joining, learning, recovery
from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.values import Listed, Member, Record, Signature, encode_members, epoch_of, genesis, parse_record

ME, OTHER = Member(1, 1, "b"), Member(0, 1, "a")
BOTH, WITHOUT_ME = (Listed(OTHER, True), Listed(ME, True)), (Listed(OTHER, True),)
K = 300


def register(k, since=9, members=BOTH, *, attention=False, winner=OTHER):
    return str(Record("f", k, epoch_of(since, encode_members(members)), True, attention, winner))


def rank(*, member=True, members=BOTH):
    state = RankState(1, 2, 1, nonce="b", generation="f", me=Member(*ME))
    state.start_barrier(parse_record(register(K)), members, member=member)
    state.flag = "o" if member else "j"
    return state


def answered(steps, *replies):
    """The phase that follows these replies. If the generator asks for more, the name of that step instead."""
    try:
        operation = next(steps)
        for reply in replies:
            operation = steps.send(reply)
    except StopIteration as stop:
        return stop.value
    return operation.step


@pytest.mark.parametrize(
    ("step", "before"),
    [
        (barrier.read_register, ()),
        (barrier.propose_same_epoch, ()),
        (joining.raise_attention, ()),
        (closing.close, (f"{Signature(OTHER, 'o')}{Signature(ME, 'o')}", None)),
    ],
)
@pytest.mark.parametrize(
    ("found", "phase"),
    [
        (register(K - 1), Phase.RECOVER),
        (register(K, 10), Phase.RECOVER),
        (register(K + 1, 10), Phase.LEARN),
        (register(K + 700), Phase.LEARN),
    ],
)
def test_only_a_later_iteration_is_news_and_any_other_record_means_a_lost_store(step, before, found, phase):
    state = rank()
    assert answered(step(state), *before, found) is phase
    assert state.record == parse_record(register(K))
    assert (state.news == parse_record(found)) == (phase is Phase.LEARN)


@pytest.mark.parametrize(
    ("member", "k", "since", "members", "phase"),
    [
        (True, K + 1, 9, BOTH, Phase.DECIDED),
        (True, K + 1, 10, BOTH, Phase.DECIDED),
        (True, K + 1, 10, WITHOUT_ME, Phase.JOIN),
        (True, K + 1, 90, WITHOUT_ME, Phase.JOIN),
        (True, K + 2, 9, BOTH, Phase.JOIN),
        (False, K + 1, 9, BOTH, Phase.JOIN),
        (False, K + 1, 10, BOTH, Phase.DECIDED),
        (False, K + 1, 90, BOTH, Phase.DECIDED),
    ],
)
def test_a_rank_takes_part_only_in_the_next_iteration_and_by_a_list_that_it_can_be_in(member, k, since, members, phase):
    state = rank(member=member)
    state.news = parse_record(register(k, since, members))
    knows_the_list = (member, k, since) == (True, K + 1, 9)
    assert answered(learning.learn(state)) == (phase if knows_the_list else "read_members")
    if not knows_the_list:
        assert answered(learning.learn(state), encode_members(members)) is phase
    assert (state.record.iteration, state.members, state.is_member) == (k, members, phase is Phase.DECIDED)


@pytest.mark.parametrize(
    ("found", "phase"),
    [
        (None, Phase.RECOVER),
        (register(K - 1), Phase.RECOVER),
        (register(K), Phase.RECOVER),
        (register(K + 1, 10), Phase.LEARN),
        (register(K + 5, 99), Phase.LEARN),
    ],
)
def test_a_list_that_is_gone_sends_the_rank_back_to_the_register(found, phase):
    state = rank()
    state.news = parse_record(register(K + 1, 50))
    assert answered(learning.learn(state), None, found) is phase
    assert phase is Phase.RECOVER or state.news == parse_record(found)


def test_a_list_that_the_register_names_cannot_be_gone():
    state = rank()
    state.news = parse_record(register(K + 1, 50))
    with pytest.raises(CorruptStoreError, match="is missing although the register names it"):
        answered(learning.learn(state), None, register(K + 2, 50))
    with pytest.raises(CorruptStoreError, match="is missing although the register names it"):
        answered(joining.join(rank(member=False, members=None)), None, register(K + 2))


@pytest.mark.parametrize("since", [10, 90])
def test_a_joiner_whose_list_is_gone_begins_again_at_the_register(since):
    state = rank(member=False, members=None)
    assert answered(joining.join(state), None, None) is Phase.CREATE_REGISTER
    assert answered(joining.join(state), None, register(K + 1, since)) is Phase.JOIN
    assert (state.record.iteration, state.members, state.is_member) == (K + 1, None, False)


@pytest.mark.parametrize(("counter", "rival"), [(None, 2), (None, 7), (2, 7), (3, 7), (3, 3), (1, 6)])
def test_after_a_store_loss_a_process_takes_the_number_after_its_rival_s(counter, rival):
    state = rank(member=False)
    state.me = Member(1, 3, "b")
    steps = joining.renew(state, Member(1, rival, "c"))
    next(steps)
    add = steps.send(counter and str(counter))
    assert (counter or 0) + add.amount == rival + 1


@pytest.mark.parametrize(("counter", "number"), [(1, 4), (4, 5), (9, 10)], ids=["not applied", "applied", "raced"])
def test_a_process_that_has_lost_the_reply_with_its_new_number_takes_another_one(counter, number):
    state, rival = rank(member=False), Member(1, 3, "c")
    state.me = Member(1, 1, "b")
    steps = joining.renew(state, rival)
    next(steps)
    steps.send("1")
    with pytest.raises(ConnectionBroken):
        steps.throw(ConnectionBroken())

    steps = joining.renew(state, rival)
    next(steps)
    add = steps.send(str(counter))
    with pytest.raises(StopIteration):
        steps.send(counter + add.amount)
    assert state.me.number == number
    with pytest.raises(SupersededError):
        answered(joining.renew(state, Member(1, number + 1, "c")), str(number + 1))


def test_once_it_has_taken_part_a_process_that_lost_that_reply_gives_way_again():
    state, rival = rank(member=False), Member(1, 2, "c")
    steps = joining.renew(state, rival)
    next(steps)
    steps.send("1")
    with pytest.raises(ConnectionBroken):
        steps.throw(ConnectionBroken())
    state.decide(parse_record(register(K + 1)), BOTH)
    with pytest.raises(SupersededError):
        answered(joining.renew(state, rival), "2")


def test_a_process_ends_if_the_counter_of_its_rank_has_passed_it():
    with pytest.raises(SupersededError):
        answered(joining.renew(rank(member=False), Member(1, 2, "c")), "2")


@pytest.mark.parametrize(
    ("members", "found", "following", "k"),
    [
        (BOTH, None, "restore_members", K),
        (BOTH, register(K - 1), "restore_members", K),
        (BOTH, register(K, attention=True), Phase.SIGN, K),
        (BOTH, register(K, 10), Phase.JOIN, K),
        (BOTH, register(K + 1), Phase.LEARN, K),
        (None, register(K - 1), Phase.CREATE_REGISTER, K),
        (None, register(K), Phase.JOIN, K),
        (None, register(K + 1), Phase.JOIN, K + 1),
    ],
)
def test_recovery_restores_an_older_register_and_follows_any_other(members, found, following, k):
    state = rank(member=members is not None, members=members)
    state.full = state.signed = True
    assert answered(recovery.recover(state), found) == following
    assert (state.record.iteration, state.full, state.signed) == (k, False, False)
    assert state.is_member == (members is not None and following is not Phase.JOIN)


@pytest.mark.parametrize("attention", [False, True])
@pytest.mark.parametrize("flag", ["f", "j"])
def test_a_failed_vote_is_signed_again_after_a_recovery_and_calls_for_attention(flag, attention):
    state = rank()
    state.flag = flag
    following = answered(recovery.recover(state), register(K, attention=attention), None)
    assert (following, state.signed) == (Phase.SIGN if attention else "raise_attention", True)


def test_the_restored_record_has_no_attention_and_replaces_exactly_what_was_found():
    state = rank()
    state.record = state.record._replace(attention=True)
    steps = recovery.recover(state)
    next(steps)
    steps.send(register(K - 1))
    restore = steps.send(None)
    assert (restore.expected, restore.desired) == (register(K - 1), register(K))
    assert steps.send(register(K - 1)).step == "restore_members"  # a TCPStore answers so for a missing key
    assert steps.send(None).expected == ""


@pytest.mark.parametrize(
    ("known", "found", "phase"),
    [
        (str(genesis("f")), register(1, 1), Phase.LEARN),
        (str(genesis("f")), register(K), Phase.LEARN),
        (str(genesis("f")), str(genesis("e")), Phase.JOIN),
        (register(1, 1), register(K), Phase.JOIN),
        (None, register(K), Phase.JOIN),
    ],
)
def test_only_a_founder_may_find_itself_listed_when_it_creates_the_register_again(known, found, phase):
    state = RankState(1, 2, 1, nonce="b", generation="f", me=ME)
    state.record = parse_record(known) if known else state.record
    assert answered(joining.create_register(state), found) is phase


@pytest.mark.parametrize(("flags", "counts"), [("of", "f"), ("fo", "f"), ("jf", "j"), ("oj", "j"), ("oo", "o")])
def test_of_two_signatures_of_a_member_the_worse_counts(flags, counts):
    assert closing.candidates_of(tuple(Signature(ME, flag) for flag in flags), ()) == ((ME, counts),)


@pytest.mark.parametrize(
    ("signer", "absent"), [(Member(1, 0, "b"), True), (Member(*ME), False), (Member(1, 2, "a"), False)]
)
def test_a_member_is_absent_unless_it_or_a_newer_process_of_its_rank_has_signed(signer, absent):
    assert closing.absent_of(BOTH, (Signature(signer, "j"),)) == (OTHER, ME)[: 1 + absent]
