"""With NCCL the host does not wait for the collectives of DDP and FSDP2, and yet no stale number is kept."""

import weakref
from functools import partial
from unittest import mock

import pytest

from coxless.savepoints.decorator.guard.receipts import Lane, Operation
from tests.impl.savepoints.decorator.guard import on_streams

NO_WAIT_AND_NO_RECEIPT = (0, True)


@pytest.mark.processes
def test_ddp_only_orders_the_stream_and_stale_gradients_reach_no_savepoint_collective_or_file(torchrun, tmp_path):
    seen = torchrun(2, partial(on_streams.with_ddp, tmp_path)).results[0]
    errors = {
        "nothing": [None, None, "CollectiveError"],
        "collective of another group": [None, "Reenter", "CollectiveError"],
        "torch.save": [None, "Reenter", "CollectiveError"],
    }
    assert seen == {
        "steady": (True, NO_WAIT_AND_NO_RECEIPT),
        "ahead": (True, True),
        "uneven": 2,
        "destroyed": None,
        "stale": (errors, b"an earlier model"),
    }


@pytest.mark.processes
@pytest.mark.long
def test_fsdp2_only_orders_the_stream_and_no_rank_settles_after_an_abort(torchrun):
    assert torchrun(2, on_streams.with_fsdp).results == (((True, NO_WAIT_AND_NO_RECEIPT), "CollectiveError"),) * 2


@pytest.mark.processes
@pytest.mark.long
def test_an_elastic_function_that_has_stepped_with_stale_gradients_ends_with_the_undisturbed_weights(crew):
    (weights, _), _ = crew(2, partial(on_streams.trained, "gloo")).results
    assert crew(2, partial(on_streams.trained, "cpu:nccl", 3)).results == ((weights, "0"), (weights, "1"))


class Work:
    completed = False

    def is_completed(self):
        return self.completed

    def wait(self):
        assert self.completed, "this would block"


def launched(lane, *, blocks_stream):
    lane.add(operation := Operation(lambda: None, []), work := Work())
    operation.blocks_stream = blocks_stream
    return weakref.ref(work)


@pytest.mark.parametrize(("blocks_stream", "kept"), [(True, [0, 99]), (False, list(range(100)))])
def test_a_host_that_runs_ahead_keeps_only_the_tensors_that_no_stream_protects(blocks_stream, kept):
    lane = Lane(mock.Mock(), None)
    works = [launched(lane, blocks_stream=blocks_stream) for _ in range(100)]
    assert [number for number, work in enumerate(works) if work() is not None] == kept


def test_one_receipt_confirms_as_many_collectives_as_the_slowest_rank_has_completed():
    lane = Lane(receipts := mock.Mock(), None)
    receipts.start.return_value.is_completed.return_value = False
    works = [launched(lane, blocks_stream=False) for _ in range(5)]
    for work in works[:4]:
        work().completed = True
    lane.poll()
    assert lane.exchange() == []
    ((count,), _), arrived = receipts.start.call_args[0][1], receipts.start.return_value
    assert count.tolist() == [4]
    count[0], arrived.is_completed.side_effect = 3, [True, False]
    assert [operation.number for operation in lane.exchange()] == [1, 2, 3]
    assert receipts.start.call_count == 2, "the fourth needs another round"
