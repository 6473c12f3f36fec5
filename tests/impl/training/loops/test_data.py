"""Which samples a rank gets, by the position of the training and by who takes part."""

from collections.abc import Iterator
from itertools import islice
from typing import Any

import pytest
import torch
from torch.utils.data import Dataset, TensorDataset

from coxless.training import Batches, batch_at
from tests.impl.training.loops.datasets import BATCH, SAMPLES, Numbers, Stream, step_at


def test_an_attempt_that_failed_gives_the_same_batch_and_loads_nothing_again() -> None:
    dataset = Numbers()
    batches = Batches(dataset, batch_size=BATCH)
    first = [batches(step_at(position, 1, 2)).tolist() for position in (0, 1, 1, 2)]
    assert first[1] == first[2] != first[3]
    assert len(dataset.asked) == 3 * BATCH // 2


@pytest.mark.slow
def test_a_batch_from_a_worker_is_not_loaded_again_either() -> None:
    batches = Batches(Numbers(), batch_size=BATCH, num_workers=1)
    first = batches(step_at(0))
    assert batches(step_at(0)).data_ptr() == first.data_ptr()


def test_workers_load_the_next_batches_and_begin_anew_where_the_participants_change() -> None:
    batches = Batches(Numbers(), batch_size=BATCH, num_workers=1)
    for position, index, size in [(0, 0, 2), (1, 0, 2), (2, 0, 1), (3, 0, 1), (3, 2, 3)]:
        whole = batch_at(position, samples=SAMPLES, batch_size=BATCH)
        assert torch.equal(batches(step_at(position, index, size)), whole.tensor_split(size)[index])


@pytest.mark.parametrize("size", range(1, BATCH + 1))
def test_the_parts_are_those_that_shard_takes_also_where_a_pass_ends(size: int) -> None:
    batches, position = Batches(Numbers(), batch_size=BATCH), SAMPLES // BATCH
    for index in range(size):
        loading, cutting = step_at(position, index, size), step_at(position, index, size)
        assert torch.equal(batches(loading), cutting.shard(batch_at(position, samples=SAMPLES, batch_size=BATCH)))
        assert (loading.weight, loading.whole()) == (cutting.weight, cutting.whole())


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_rows_that_are_taken_at_once_are_those_that_come_one_by_one(workers: int) -> None:
    class Doubled(TensorDataset):  # type: ignore[misc]  # torch's types are not followed
        def __getitem__(self, number: int) -> Any:
            return tuple(2 * each for each in super().__getitem__(number))

    tensors = torch.randn(3, SAMPLES).T, torch.arange(SAMPLES)
    context = "fork" if workers else None  # a local class cannot be pickled
    at_once, doubled = (
        Batches(kind(*tensors), batch_size=BATCH, num_workers=workers, multiprocessing_context=context)(
            step_at(1, 1, 2)
        )
        for kind in (TensorDataset, Doubled)
    )
    torch.testing.assert_close([2 * each for each in at_once], doubled, check_stride=True)
    assert Batches(TensorDataset(*tensors), batch_size=BATCH, collate_fn=len)(step_at(0, 0, 1)) == BATCH


def test_a_rank_without_samples_gets_none_and_does_not_count() -> None:
    step = step_at(0, 2, 3)
    assert Batches(Numbers(), batch_size=2)(step) is None
    assert step.weight == 0


def test_passes_are_counted_in_samples() -> None:
    batches = Batches(Numbers(), batch_size=BATCH)
    assert [batches.steps(epochs) for epochs in (1, 4)] == [7, 25]
    assert [batches.epoch(position) for position in (0, 6, 7, 24)] == [0, 0, 1, 3]


def test_a_dataset_without_a_length_is_refused() -> None:
    class Endless(Dataset[Any]):  # type: ignore[misc]  # torch's types are not followed
        def __getitem__(self, number: int) -> int:
            return number

    with pytest.raises(TypeError, match="Endless has no length"):
        Batches(Endless(), batch_size=1)
    with pytest.raises(TypeError, match="shuffle cannot be given"):
        Batches(Numbers(), batch_size=1, shuffle=True)


# --- streams


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_a_stream_is_divided_by_position_and_goes_back_when_the_participants_change(workers: int) -> None:
    batches = Batches(Stream(), batch_size=4, num_workers=workers)
    for position, index, size in [(0, 0, 2), (1, 0, 2), (2, 0, 2), (2, 1, 3), (3, 0, 1), (4, 3, 4)]:
        whole = torch.arange(4 * position, 4 * position + 4)
        assert torch.equal(batches(step_at(position, index, size)), whole.tensor_split(size)[index])


def test_a_change_of_the_participants_reads_nothing_of_a_stream_again() -> None:
    stream = Stream()
    batches = Batches(stream, batch_size=4)
    for position, size in [(0, 1), (1, 1), (1, 2), (2, 2), (1, 1)]:
        batches(step_at(position, 0, size))
    assert stream.read == 12


def test_a_rank_that_joins_reads_forward_unless_the_stream_can_begin_later() -> None:
    class Skipping(Stream):
        def skip(self, count: int) -> range:
            return range(count, self.length)

    for stream, read in [(Stream(), 1004), (Skipping(), 0)]:
        assert Batches(stream, batch_size=4)(step_at(250)).tolist() == [1000, 1001, 1002, 1003]
        assert stream.read == read


def test_a_stream_that_ends_begins_again() -> None:
    class Skipping(Stream):
        def skip(self, count: int) -> range:
            return range(count, self.length)

    for kind in (Stream, Skipping):
        for first in (0, 1, 2, 5):
            batches = Batches(kind(6), batch_size=4)
            for position in range(first, first + 3):
                wanted = [number % 6 for number in range(4 * position, 4 * position + 4)]
                assert batches(step_at(position)).tolist() == wanted


def test_a_stream_that_draws_random_numbers_is_the_same_on_every_rank_also_on_one_that_joins() -> None:
    class Shuffled(Stream):
        def __iter__(self) -> Iterator[int]:
            return iter(torch.randperm(self.length).tolist())

        def skip(self, count: int) -> Iterator[int]:
            return islice(self, count, None)

    alone = Batches(Shuffled(40), batch_size=4)
    wanted = [alone(step_at(position)).tolist() for position in range(3)]
    assert [Batches(Shuffled(40), batch_size=4)(step_at(2, index, 4)).item() for index in range(4)] == wanted[2]


def test_what_a_stream_cannot_do_is_refused() -> None:
    with pytest.raises(ValueError, match="the Stream has no samples"):
        Batches(Stream(0), batch_size=1)(step_at(0))
    with pytest.raises(ValueError, match="2 workers would each read a part of the Stream"):
        Batches(Stream(), batch_size=1, num_workers=2)
    with pytest.raises(TypeError, match="nobody knows how long"):
        Batches(Stream(), batch_size=1).steps(epochs=1)
