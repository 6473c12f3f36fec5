"""A loader that keeps one iterator for all its passes never repeats samples silently."""

from itertools import chain, cycle, islice, repeat

import pytest
from torch.utils.data import DataLoader

from coxless.savepoints.rank.loading.cursor import resumable
from coxless.savepoints.rank.resumes.check import Context


def cursor_of(loader, warn=pytest.fail):
    return resumable(loader, rank=0, size=1, full_size=1, warn=warn)


class Infinite(DataLoader):
    def __init__(self):
        super().__init__(range(9))
        self.iterator = super().__iter__()

    def __iter__(self):
        return islice(self.iterator, 3)


class Wrapper:
    def __init__(self, make=iter, loader=None):
        self.loader = loader or DataLoader(range(9))
        self.batches = make(self.loader)

    def __iter__(self):
        self.batches = self.batches or iter(self.loader)
        return islice(self.batches, 3)


def forever(loader):
    while True:
        yield from loader


@pytest.mark.parametrize("make", [Infinite, lambda: Wrapper(loader=Infinite())])
def test_a_subclass_is_refused_before_any_pass(make):
    with pytest.raises(TypeError, match=r"\.iterator`.*persistent_workers=True"):
        cursor_of(make())


@pytest.mark.parametrize("make", [iter, cycle, forever, zip, lambda loader: chain.from_iterable(repeat(loader))])
def test_a_wrapper_is_refused_before_the_script_gets_a_batch(make):
    with pytest.raises(TypeError, match=r"`Wrapper\.batches`"):
        next(cursor_of(Wrapper(make)).begin())


def test_one_that_shows_only_in_its_second_pass_is_named_then_and_at_each_resume():
    warnings, context = [], Context()
    first, resumed = (cursor_of(Wrapper(lambda _: None), lambda _, path: warnings.append(path)) for _ in "12")
    assert [int(each) for _ in range(2) for each in first.begin()] == [*range(6)]
    resumed.load_state_dict(first.state_dict())
    context.add_loader("loader", resumed)
    assert warnings == ["Wrapper.batches"] and "`Wrapper.batches`" in context.lost


def test_a_wrapper_that_replaces_its_iterator_in_each_pass_is_accepted():
    class Renewing(Wrapper):
        def __iter__(self):
            self.batches = None
            return super().__iter__()

    cursor = cursor_of(Renewing())
    assert [int(each) for _ in range(2) for each in cursor.begin()] == [0, 1, 2] * 2
