"""The recipe for torchdata's StatefulDataLoader in docs/training.md."""

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from examples.stateful_stream import Stream
from torch.utils.data import IterableDataset

from coxless.training import DataParallel, Step
from tests.impl.training.joining import COMES_AT, TOTAL, with_a_joiner
from tests.impl.training.ranks import build

stateful = pytest.importorskip("torchdata.stateful_dataloader", reason="torchdata is not installed")
pytestmark = pytest.mark.usefixtures("loopback")

BATCH = 6


class Sums(IterableDataset[Any]):  # type: ignore[misc]  # torch's types are not followed
    """Each sample depends on all before it, so nobody can begin in the middle without the state."""

    def __init__(self) -> None:
        self.last, self.sum = 0, 0

    def __iter__(self) -> Iterator[float]:
        while True:
            self.last += 1
            self.sum += self.last
            yield float(self.sum)

    def state_dict(self) -> dict[str, int]:
        return {"last": self.last, "sum": self.sum}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.last, self.sum = state["last"], state["sum"]


@pytest.mark.slow
def test_every_rank_goes_on_with_the_next_batch_after_failed_steps_and_a_join(store: Any) -> None:
    taken: dict[int, set[tuple[float, ...]]] = {}
    streams: dict[DataParallel, Any] = {}
    failed: list[int] = []

    def prepare(trainer: DataParallel) -> None:
        streams[trainer] = Stream(stateful.StatefulDataLoader(Sums(), batch_size=BATCH))
        trainer.register("stream", streams[trainer])

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        with step:
            batch = next(streams[trainer])
            taken.setdefault(step.position, set()).add(tuple(batch.tolist()))
            if rank == 1 and step.position in (2, COMES_AT + 2) and step.position not in failed:
                failed.append(step.position)
                raise ValueError("this attempt fails")
            part = batch[step.shard(torch.arange(BATCH))].float()
            trainer.model(part[:, None].expand(-1, 6)).square().mean().backward()

    ranks = with_a_joiner(store, build, body, prepare=prepare)
    assert [rank.trainer.position for rank in ranks] == [TOTAL] * 3
    assert len(failed) == 2
    sums = torch.arange(1, TOTAL * BATCH + 1).cumsum(0).double().view(TOTAL, BATCH)
    assert taken == {position: {tuple(row)} for position, row in enumerate(sums.tolist())}
