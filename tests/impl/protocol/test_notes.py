"""What a reader assumes of a note that an earlier release has written, and the limits of texts in the store."""

import json
import os
from datetime import timedelta

import pytest

import coxless
from coxless.errors import CorruptStoreError
from coxless.protocol.notes import Eviction, HealthReport, ProcessNote, parse_as
from coxless.protocol.values import corrupt, parse_member, parse_published, published_text
from coxless.protocol.variables import bad_value, set_within

BARE = json.dumps({"member": "1.1-a"})


def test_a_missing_setting_is_the_default_of_join():
    note, defaults = parse_as(ProcessNote, BARE), coxless.join.__kwdefaults__
    for name in ("heartbeat_interval", "heartbeat_timeout", "join_timeout", "timeout"):
        assert timedelta(seconds=getattr(note, name)) == defaults[name]
    assert note.min_ranks == defaults["min_ranks"]


@pytest.mark.parametrize(
    ("kind", "others"),
    [
        (ProcessNote, {"heartbeat_interval", "heartbeat_timeout", "join_timeout", "timeout", "min_ranks"}),
        (Eviction, {"position"}),
        (HealthReport, set()),
    ],
)
def test_a_missing_observation_claims_nothing(kind, others):
    assert {name for name, value in parse_as(kind, BARE)._asdict().items() if value} == {"member", *others}


def test_an_eviction_without_a_position_lies_before_the_first_one():
    assert parse_as(Eviction, BARE).position == -1


@pytest.mark.parametrize(("field", "read"), [({"step": 2}, True), ({"pid": 2.0}, False), ({"step": "2"}, False)])
def test_a_whole_number_may_stand_for_seconds_and_no_other_type_for_another(field, read):
    assert (parse_as(ProcessNote, json.dumps({"member": "1.1-a", **field})) is not None) == read


def test_a_text_in_the_store_may_have_64_kib_and_a_name_200_characters():
    most = BARE.ljust(65536)
    assert parse_as(ProcessNote, most) is not None and parse_as(ProcessNote, most + " ") is None
    assert published_text("n" * 200, most)[1] == parse_published("key", most) == most
    assert published_text("n", "") == ("published:n", "")
    with pytest.raises(CorruptStoreError):
        parse_published("key", most + " ")
    with pytest.raises(ValueError, match=r"not 'x{60}'$"):
        published_text("n", "x" * 65537)
    with pytest.raises(ValueError, match=r"^'n{60}' is not a name"):
        published_text("n" * 201, "")


def test_an_error_quotes_only_the_beginning_of_a_long_value():
    assert f"holds '{'x' * 120}', which" in str(corrupt("key", "x" * 120, "a count"))
    assert f"holds '{'x' * 100}'... (121 in all), which" in str(corrupt("key", "x" * 121, "a count"))
    assert str(bad_value("A", "x" * 61, "a size", "give one")) == f"A='{'x' * 60}' is not a size: give one"
    with pytest.raises(ValueError, match=r"^'x{100}' is not a member"):
        parse_member("x" * 101)


def test_variables_that_are_set_for_a_block_are_as_before_after_it(monkeypatch):
    monkeypatch.setenv("WAS_SET", "old")
    with set_within(os.environ, {"WAS_SET": "new", "WAS_NOT_SET": "new"}):
        assert os.environ["WAS_SET"] == os.environ["WAS_NOT_SET"] == "new"
    assert (os.environ["WAS_SET"], os.environ.get("WAS_NOT_SET")) == ("old", None)
