"""Events as words."""

from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coxless.training.machine.state import Began, Event, Met, Reduced, Restored, Status
from coxless.training.machine.text import event_of, words_of

RANKS = st.frozensets(st.integers(0, 20))
ROWS = st.dictionaries(st.integers(0, 20), st.tuples(*[st.integers(-1, 0)] * 2), min_size=1).map(
    lambda said: tuple(Status(rank, *said[rank], *range(12)) for rank in sorted(said))
)
FIELDS = {"rows": ROWS} | dict.fromkeys(["ranks", "stayed", "holders", "in_vain", "roster"], RANKS)


def events_of(kind):
    return st.builds(kind, **{name: FIELDS.get(name, ...) for name in kind._fields})


@pytest.mark.slow
@given(st.tuples(*map(events_of, get_args(Event))))
def test_an_event_is_read_as_it_was_written(one_of_each_kind):
    for event in one_of_each_kind:
        read = event_of(*words_of(event).split(" "))
        assert (type(read), read) == (type(event), event)


def test_a_thousand_ranks_take_a_few_characters():
    assert words_of(Began(frozenset(range(1000)) - {5, 998})) == "Began 0-4,6-997,999"
    rows = tuple(Status(rank, 3 if rank != 7 else 1, *[0] * 13) for rank in range(1000))
    assert words_of(Met(rows)) == f"Met 0-6,8-999:3{',0' * 13};7:1{',0' * 13}"


def test_an_event_that_was_recorded_before_it_had_its_last_field_is_read():
    assert event_of("Reduced", "1") == Reduced(early=True, unanimous=False)
    assert [words_of(Reduced(False, unanimous)) for unanimous in (False, True)] == ["Reduced 0", "Reduced 0 1"]


def test_the_unused_word_of_an_event_is_written_and_ignored():
    assert (words_of(Restored(3)), event_of("Restored", "3", "0-1")) == ("Restored 3 -", Restored(3))
