"""Which global batch a job keeps, by the number of ranks that it began with."""

from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from coxless.tracking.resizing.loaders import Loaders
from coxless.training.elastic.tracked.parts.things import Things


@pytest.mark.parametrize(
    ("starts", "expected"),
    [
        ([(4, 4), (2, 4), (3, 4), (4, 4)], [24, 24, 24, 24]),
        ([(2, 4), (3, 4), (4, 4), (2, 4)], [12, 12, 24, 24]),
        ([(2, 2), (2, 4), (4, 4)], [12, 12, 12]),
    ],
)
def test_the_first_pass_with_all_ranks_fixes_the_global_batch(starts, expected, monkeypatch):
    monkeypatch.setattr(torch.autograd, "backward", torch.autograd.backward)  # so that it is put back
    saved, found, said = {}, [], []
    for size, full_size in starts:
        things = Things(per_rank=True)
        things.add(DataLoader(range(96), 6, sampler=DistributedSampler(range(96), size, 0)))
        client = SimpleNamespace(rank=0, size=size, full_size=full_size, resume=list(saved))
        loaders = Loaders(client, things, saved, lambda text, *_: said.append(text))
        loaders.load({"loaders": saved, "lengths": {}}, None)
        found += [size * len(next(feed.cursor.begin())) for feed in loaders.feeds.values()]
        saved = loaders.state_dict(None)
    assert found == expected
    assert any("The job begins with" in each for each in said) == (starts[0] == (2, 4))
