"""`enumerate` around a resumed pass counts on."""

import builtins
import io

import pytest
from torch.utils.data import DataLoader
from tqdm import tqdm

from coxless.savepoints.inferred_state.script.counting import counting_from
from tests.impl.savepoints.rank.loading import scripts as s

BUILTIN = enumerate


class Resumed:
    """A loader of the numbers 0 to 5, whose first pass resumes after some of them."""

    def __init__(self, consumed):
        first = s.cursor_of(DataLoader(range(6), None))
        rest = first.begin()
        for _ in range(consumed):
            next(rest)
        self.state, self.warnings = first.state_dict(), []
        self.cursor = s.cursor_of(DataLoader(range(6), None), warnings=self.warnings)

    def __iter__(self):
        state, self.state = self.state, None
        return self.cursor.begin(state)


def bar(iterable):
    return tqdm(iterable, file=io.StringIO())


@pytest.mark.parametrize(
    "counted",
    [
        lambda loader: enumerate(loader),
        lambda loader: enumerate(bar(loader)),
        lambda loader: bar(enumerate(loader)),
        lambda loader: enumerate(batch for batch in loader),
        lambda loader: ((number - 1, batch) for number, batch in enumerate(iterable=loader, start=1)),
    ],
)
def test_the_resumed_pass_counts_on_and_the_next_one_from_the_start(counted):
    loader = Resumed(4)
    with counting_from(loader.cursor):
        assert list(counted(loader)) == [(4, 4), (5, 5)]
        assert builtins.enumerate is BUILTIN
        assert list(counted(loader)) == [(number, number) for number in range(6)]
    assert not loader.warnings


def test_no_other_enumerate_is_moved():
    loader = Resumed(4)
    with counting_from(loader.cursor):
        assert isinstance(BUILTIN([]), enumerate)
        seen = [
            (outer, number, inner)
            for outer, _ in enumerate(iter("a"))
            for number, _ in enumerate(loader)
            for inner, _ in enumerate(iter("b"))
        ]
    assert seen == [(0, 4, 0), (0, 5, 0)]


def test_the_builtin_is_back_after_a_pass_with_nothing_left_and_after_an_error():
    loader = Resumed(6)
    with counting_from(loader.cursor):
        assert list(enumerate(loader)) == []
        assert builtins.enumerate is BUILTIN
    with pytest.raises(KeyError), counting_from(loader.cursor):
        raise KeyError
    assert builtins.enumerate is BUILTIN


def test_an_item_of_several_batches_is_reported():
    loader = Resumed(2)
    with counting_from(loader.cursor):
        batches = iter(loader)
        next(enumerate(zip(batches, batches, strict=True)))
    assert "several batches for one item" in loader.warnings[0]
