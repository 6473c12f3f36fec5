"""The values in the store: which of two is newer, what has the same name, and what is refused.

That every value survives encoding and parsing is in tests/fuzz.
"""

import pytest

from coxless.errors import CorruptStoreError
from coxless.protocol import keys
from coxless.protocol.values import (
    Beat,
    Listed,
    Member,
    Record,
    encode_members,
    epoch_of,
    parse_heartbeat,
    parse_members,
    parse_record,
    parse_signatures,
    published_text,
)

ONE, TWO = Member(0, 9, "f"), Member(0, 10, "0")
DECIDED = "c1 f 5 3-0123456789ab 1 0 0.9-f"


def test_of_two_processes_of_a_rank_the_one_with_the_higher_number_is_newer_and_then_the_nonce_decides() -> None:
    assert TWO.replaces(ONE)
    assert not ONE.replaces(TWO)
    assert not ONE.replaces(ONE)
    assert ONE._replace(nonce="a1").replaces(ONE._replace(nonce="a0"))
    assert not Member(1, 11, "a").replaces(ONE), "that is another rank"
    assert max(ONE, TWO) == TWO


def test_the_name_of_an_epoch_says_who_is_in_it_who_holds_the_state_and_since_when() -> None:
    """Whoever writes a list under the same name writes the same bytes."""

    def name(iteration: int, *listed: Listed) -> str:
        return epoch_of(iteration, encode_members(listed))

    usual = name(7, Listed(ONE, True), Listed(Member(1, 1, "a"), True))
    others = {
        name(8, Listed(ONE, True), Listed(Member(1, 1, "a"), True)),
        name(7, Listed(ONE, True), Listed(Member(1, 1, "a"), False)),
        name(7, Listed(TWO, True), Listed(Member(1, 1, "a"), True)),
        name(7, Listed(ONE, True)),
    }
    assert len({usual, *others}) == 5
    assert usual == name(7, Listed(ONE, True), Listed(Member(1, 1, "a"), True))


def test_a_list_is_that_of_its_epoch_and_names_each_rank_once() -> None:
    text = encode_members((Listed(ONE, True), Listed(Member(1, 1, "a"), False)))
    assert [holds for _, holds in parse_members(epoch_of(3, text), text)] == [True, False]
    twice = encode_members((Listed(ONE, True), Listed(TWO, True)))
    for epoch, wrong in (
        (epoch_of(3, text), text.replace(".j,", ".h,")),
        (epoch_of(3, twice), twice),
        (epoch_of(3, ""), ""),
    ):
        with pytest.raises(CorruptStoreError, match="the membership list that this epoch names"):
            parse_members(epoch, wrong)


def test_attention_alone_makes_no_other_decision() -> None:
    record = Record("f", 5, "3-0123456789ab", committed=True, attention=False, winner=ONE)
    assert record.same_decision(record._replace(attention=True))
    for change in (
        {"iteration": 6},
        {"generation": "e"},
        {"epoch": "4-0123456789ab"},
        {"committed": False},
        {"winner": TWO},
    ):
        assert not record.same_decision(record._replace(**change))


@pytest.mark.parametrize(
    "text",
    [
        f"{DECIDED} ",
        f"{DECIDED}\n",
        DECIDED.replace("c1", "c2"),
        DECIDED.replace(" 5 ", " 05 "),
        DECIDED.replace(" 5 ", " 2 "),  # before its epoch
        DECIDED.replace(" 5 ", " 0 "),
        DECIDED.replace("3-0123456789ab", "0"),  # without members
        DECIDED.replace("0.9-f", "-"),  # nobody has won it
        DECIDED.replace("0.9-f", "1000000.9-f"),  # no such rank
        DECIDED.replace("0.9-f", "0.9-F"),
        "c1 f 99999999999999999999 0 0 0 -",
        "c1 f 0 0 1 1 -",  # genesis, committed
    ],
)
def test_what_nobody_can_have_decided_is_no_record(text: str) -> None:
    assert str(parse_record(DECIDED)) == DECIDED
    with pytest.raises(CorruptStoreError, match=f"'{keys.REGISTER}' holds"):
        parse_record(text)


def test_what_a_rank_has_signed_twice_is_kept_twice_in_its_order() -> None:
    text = "1.1-a.o,0.1-a.f,1.1-a.f,"
    assert "".join(map(str, parse_signatures(4, text))) == text
    with pytest.raises(CorruptStoreError, match=r"holds '1.1-a.f', which is not a list of arrivals"):
        parse_signatures(4, text.removesuffix(","))


def test_a_heartbeat_is_a_beat_or_one_of_two_words() -> None:
    assert parse_heartbeat("k", "dead") == "dead"
    assert parse_heartbeat("k", "left") == "left"
    assert parse_heartbeat("k", "3 5 0.250") == Beat(3, 5, 0.25)
    with pytest.raises(CorruptStoreError, match="which is not a heartbeat"):
        parse_heartbeat("k", "gone")


@pytest.mark.parametrize(
    ("name", "value"), [("", "x"), ("x" * 201, "x"), ("a\nb", "x"), ("ü", "x"), ("a", "ü"), ("a", "x" * 65537)]
)
def test_a_word_that_the_others_could_not_read_is_refused(name: str, value: str) -> None:
    with pytest.raises(ValueError, match="publish"):
        published_text(name, value)
    assert published_text("x" * 200, "y" * 65536) == ("published:" + "x" * 200, "y" * 65536)
