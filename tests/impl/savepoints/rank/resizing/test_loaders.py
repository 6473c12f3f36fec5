"""Which global batch a job keeps, and which of its updates it may save."""

import sys
from itertools import islice, product
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from coxless.errors import StateMismatchError
from coxless.savepoints.rank.parts.part import Draft, Resume
from coxless.savepoints.rank.resizing.loaders import Loaders
from coxless.savepoints.rank.state.things import Things


def saved_by(loaders, loop):
    loaders.save(draft := Draft({}, {}, None, loop))
    return draft.own["loaders"]


@pytest.mark.parametrize(
    ("starts", "expected"),
    [
        ([(4, 4), (2, 4), (3, 4), (4, 4)], [24, 24, 24, 24]),
        ([(2, 4), (3, 4), (4, 4), (2, 4)], [12, 12, 12, 12]),
        ([(2, 2), (2, 4), (4, 4)], [12, 12, 12]),
    ],
)
def test_the_first_start_fixes_the_global_batch(starts, expected, monkeypatch):
    monkeypatch.setattr(torch.autograd, "backward", torch.autograd.backward)  # so that it is put back
    saved, found, said = {}, [], []
    for size, full_size in starts:
        things = Things()
        things.add(DataLoader(range(96), 6, sampler=DistributedSampler(range(96), size, 0)))
        client = SimpleNamespace(rank=0, size=size, full_size=full_size, resume=list(saved))
        loaders = Loaders(client, things, lambda text, *_: said.append(text))
        loaders.load(Resume(None, {"loaders": saved, "lengths": {}}, None, None))
        found += [size * len(next(feed.cursor.begin())) for feed in loaders.feeds.values()]
        saved = saved_by(loaders, None)
    assert found == expected
    assert any("The job begins with" in each for each in said) == (starts[0] == (2, 4))


def boundaries(size, accumulated, length, saved=None):
    """A loop that updates at each so many-th batch of a pass, and at its last. Yields what a savepoint would hold."""
    things, data = Things(), range(4 * length)
    things.add(DataLoader(data, 1, sampler=DistributedSampler(data, size, 0)))
    loaders = Loaders(SimpleNamespace(rank=0, size=size, full_size=size, resume=[saved]), things, lambda *_: None)
    (feed,) = loaders.feeds.values()
    opened = feed.open(sys._getframe(), lazily=True, is_for=False)
    if saved:
        old = Old([{"own": {"loaders": saved}}] * 4)
        loaders.load(resume := Resume(None, {"loaders": saved, "lengths": {}}, old, None, loop=(feed, opened)))
        loaders.restore(resume)
    while True:
        while opened.consumed < length:
            feed.next(opened)
            if opened.consumed % accumulated == 0 or opened.consumed == length:
                yield saved_by(loaders, (feed, opened)) if loaders.check_accumulation() else None
        assert next(opened.iterator, None) is None
        loaders.check_accumulation()
        opened = feed.open(sys._getframe(), lazily=True, is_for=False)


class Old(list):
    donor, inherited, size = 0, (0,), 4


@pytest.mark.long
@pytest.mark.parametrize(("accumulated", "length"), list(product([1, 2, 3], [7, 12])))
def test_no_update_is_saved_before_the_accumulation_is_checked_wherever_the_job_was_stopped(
    accumulated, length, monkeypatch
):
    monkeypatch.setattr(torch.autograd, "backward", torch.autograd.backward)
    for saved in islice(boundaries(4, accumulated, length), 2 * length // accumulated):
        with pytest.raises(StateMismatchError, match=f"and took {accumulated}"):
            assert not any(islice(boundaries(2, 2 * accumulated, length, saved), 4))
        assert any(islice(boundaries(2, accumulated, length, saved), 3))
