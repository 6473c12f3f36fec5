"""The pure parts of a transfer: how tensors are cut, dealt and batched, and what is announced."""

import json
import math
from collections import Counter, deque
from itertools import pairwise, permutations
from unittest.mock import Mock

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coxless._internal.trees.pieces import Piece, cut
from coxless.errors import CorruptStateError
from coxless.training.state import pace
from coxless.training.state.delta import schedule
from coxless.training.state.delta.base import _is_writable_in_place
from coxless.training.state.delta.loaded import Received
from coxless.training.state.delta.manifest import announcement, read, tensors_by_path
from coxless.training.state.delta.memory import RESERVE_FROM_BYTES, Reserve
from tests.fuzz.reach import reached, reaches

QUICK = settings(max_examples=60, deadline=None, derandomize=True)


@reaches("several pieces", "a cut within a row")
@QUICK
@given(st.lists(st.integers(0, 6), max_size=4), st.integers(1, 300))
@example([2, 3, 5], 12)
def test_the_pieces_are_the_elements_in_row_major_order(shape, most):
    tensor = torch.arange(math.prod(shape), dtype=torch.int32).view(shape)
    pieces = list(cut(0, tensor.dtype, shape, most))
    parts = [tensor[piece.place].flatten().tolist() for piece in pieces]
    assert [number for part in parts for number in part] == list(range(tensor.numel()))
    assert [piece.nbytes for piece in pieces] == [4 * len(part) for part in parts]
    assert all(0 < piece.nbytes <= max(most, 4) for piece in pieces)
    reached(len(pieces) > 1 and "several pieces", len(shape) > 1 and len(pieces) > shape[0] and "a cut within a row")


@reaches("several exchanges", "several sources at once", "several pieces in a message")
@QUICK
@given(st.lists(st.tuples(st.integers(1, 64), st.booleans(), st.sets(st.sampled_from([3, 4]))), max_size=20))
def test_each_receiver_gets_what_it_wants_once_and_a_source_sends_one_message_at_a_time(wishes):
    window = [Piece(at, 0, (), size) for at, (size, _, _) in enumerate(wishes)]
    dealt = schedule.deal(window, [2, 0, 1], [replicated for _, replicated, _ in wishes])
    wanted = [sorted(receivers) for _, _, receivers in wishes]
    queue, came = deque(schedule.messages(window, dealt, range(len(window)), wanted, 64)), Counter()
    while queue:
        exchange = schedule.next_exchange(queue, 128)
        assert sum(each.nbytes for each in exchange) <= 128
        assert [each.source for each in exchange] == sorted({each.source for each in exchange})
        reached(len(exchange) > 1 and "several sources at once", queue and "several exchanges")
        for message in exchange:
            reached(len(message.pieces) > 1 and "several pieces in a message")
            assert message.checksums == tuple(piece.tensor for piece in message.pieces)
            assert all(wishes[piece.tensor][1] or message.source == 2 for piece in message.pieces)
            came.update((piece.tensor, message.receiver) for piece in message.pieces)
    assert came == Counter((at, receiver) for at, receivers in enumerate(wanted) for receiver in receivers)


@pytest.mark.parametrize("bytes_per_second", [70e3, 1e6, 1e9])
@pytest.mark.parametrize("timeout", [1.0, 5.0, 300.0])
def test_no_collective_takes_its_timeout_on_a_slow_link_and_a_fast_one_is_soon_used(bytes_per_second, timeout):
    quantum = pace.first_quantum(timeout)
    for _ in range(4):
        seconds = quantum / bytes_per_second
        assert seconds < timeout
        quantum = pace.next_quantum(quantum, quantum, seconds / timeout)
    aim = min(max(bytes_per_second * timeout / 8, pace.SMALLEST_QUANTUM), pace.LARGEST_QUANTUM)
    assert quantum == pytest.approx(aim, rel=0.01)


def test_a_short_message_does_not_show_that_the_link_is_fast():
    assert pace.next_quantum(1 << 16, 100, 1e-9) == 1 << 16


def test_each_tensor_has_a_path_of_its_own_whatever_the_keys():
    one, two, three, four = (torch.tensor(float(number)) for number in range(4))
    found = tensors_by_path({"a": [one, (two,)], (1, 2): three, 3: {"tensor": four}})
    assert [each.item() for each in found.values()] == [0, 1, 2, 3]
    assert {("a", 0), ("a", 1, 0), (3, "tensor")} < found.keys()


@pytest.mark.parametrize(
    "change",
    [
        {"quantum": 0},
        {"quantum": 1e6},
        {"shape": "["},
        {"shape": 7},
        {"tensors": []},
        {"tensors": [[True, True, 1], [True, True, 1]]},
        {"tensors": [[True, True, 0], [True, True, 0]]},
        {"tensors": [[True, True, 0], [True, True, -1]]},
        {"tensors": [[True, True, 0], [True]]},
    ],
    ids=str,
)
def test_a_manifest_that_no_source_wrote_is_refused(change):
    text, _ = announcement([torch.ones(2), torch.ones(3)], lambda path: True, pace.LARGEST_QUANTUM)
    assert read(text.decode()).nbytes == 20
    with pytest.raises(CorruptStateError):
        read(json.dumps(json.loads(text) | change))


def test_a_load_that_changes_a_tensor_in_place_or_the_end_of_a_copy_is_noticed():
    tensor = torch.arange(100_000.0)
    received = Received({"w": tensor, "n": float("nan")})
    assert received.equals({"n": float("nan"), "w": tensor.clone()})
    assert not received.equals({"n": float("nan"), "w": torch.cat([tensor[:-1], torch.zeros(1)])})
    assert not received.equals({"n": 1.0, "w": tensor})
    assert not received.equals({"n": float("nan"), "w": tensor.mul_(2)})


def test_a_reserve_gives_each_room_once_and_only_in_its_size():
    reserve = Reserve([RESERVE_FROM_BYTES, 2 * RESERVE_FROM_BYTES])
    (room,) = reserve._rooms[RESERVE_FROM_BYTES]
    reserve.keep_only([RESERVE_FROM_BYTES])
    first, second = (reserve.take((RESERVE_FROM_BYTES // 8, 2), torch.float32, "cpu") for _ in range(2))
    assert first.data_ptr() == room.data_ptr() != second.data_ptr()
    assert (first.shape, first.is_contiguous(), first._base) == (second.shape, True, None)
    assert not any(reserve._rooms.values())


def test_a_link_that_has_stalled_still_gets_collectives_of_16_kib():
    assert pace.first_quantum(0.001) == pace.next_quantum(1 << 20, 1 << 20, 1000.0) == 16 * 1024


def test_the_collectives_between_two_agreements_on_the_pace_double_up_to_sixteen(monkeypatch):
    started, agreed_after, group = [], [], Mock(timeout=60.0)
    monkeypatch.setattr(pace, "exchange_rows", lambda _, row, device: (agreed_after.append(len(started)) or [row], 0))
    monkeypatch.setattr(pace, "next_quantum", lambda quantum, *_: quantum)
    pace.Pace(group, "cpu", Mock(total=50), quantum=1).carry(50, started.append, lambda: None)
    assert [later - earlier for earlier, later in pairwise([0, *agreed_after])] == [2, 4, 8, 16, 16]


def test_pieces_of_up_to_half_a_message_travel_together_although_larger_ones_lie_between_them():
    window = [Piece(at, 0, (), size) for at, size in enumerate([32, 40, 32])]
    sent = schedule.messages(window, [0] * 3, range(3), [[1]] * 3, 64)
    assert [message.checksums for message in sent] == [(0, 2), (1,)]


def test_a_tensor_is_written_in_place_in_any_order_of_its_dimensions_and_never_if_its_elements_overlap():
    whole = torch.empty(2, 3, 4)
    assert all(_is_writable_in_place(whole.permute(order)) for order in permutations(range(3)))
    assert not any(map(_is_writable_in_place, [whole.flatten().unfold(0, 4, 2), whole[:1].expand(2, 3, 4)]))
