"""A receiver ends with the source's bits, and gets only the pieces that it lacks."""

import time
from datetime import timedelta

import pytest
import torch

from coxless._internal.trees import pieces
from coxless.errors import CollectiveError
from coxless.training import EpochGroup
from coxless.training.group.epoch_group import group as groups
from coxless.training.state.delta import Base, base, memory, schedule, synchronize
from coxless.training.state.delta.transfer import UnreceivedStateError
from tests.impl.training.ranks import with_groups
from tests.project.tiers.polling import until

pytestmark = pytest.mark.usefixtures("loopback", "as_if_large")


def bits(tensor):
    dense = tensor.resolve_conj().clone(memory_format=torch.contiguous_format)
    return tensor.dtype, tensor.shape, dense.reshape(-1).view(torch.uint8).tolist()


def in_place(tree, writes=None):
    return Base(tree, lambda path: True, lambda: writes is None or writes.append("torn"))


def sent(store, trees, bases, **options):
    """What each participant gets. trees: of the sources; bases: of the receivers; both by index."""

    def body(group):
        roles = {"sources": [*trees], "receivers": [*bases], "base": bases.get(group.index)}
        return synchronize(group, lambda: trees[group.index], **roles, **options)

    return with_groups(store, max(*trees, *bases) + 1, body)


def test_one_flipped_bit_costs_one_piece_which_only_the_receiver_gets(store, traffic):
    theirs = {"body": torch.randn(40, 16), "step": 3}
    own, writes = {"body": theirs["body"].clone(), "step": 0}, []
    own["body"].view(torch.int32)[17, 5] ^= 1
    *others, got = sent(store, {0: theirs, 1: theirs}, {3: in_place(own, writes)})
    assert others == [None] * 3
    assert (bits(own["body"]), got["step"], writes) == (bits(theirs["body"]), 3, ["torn"])
    assert got["body"].data_ptr() == own["body"].data_ptr()
    assert [(to, size) for (_, to), size in traffic.items()] == [(3, 64)]


def test_holders_share_what_is_replicated_and_the_first_sends_the_rest(store, traffic):
    weights = torch.randn(64, 16)
    trees = {index: {"weights": weights, "own": torch.full((32,), float(index))} for index in (1, 0)}
    got = sent(store, trees, {2: None}, replicated=lambda path: path == ("weights",))[2]
    assert (bits(got["weights"]), got["own"].tolist()) == (bits(weights), [1.0] * 32)
    assert traffic == {(0, 2): 2048, (1, 2): 2048 + 128}


@pytest.mark.parametrize("other", [{}, {"w": torch.ones(3)}, {"w": object()}], ids=["lacks it", "shape", "raises"])
def test_a_holder_that_cannot_help_is_left_out(store, traffic, other):
    theirs = {"w": torch.randn(64)}
    assert bits(sent(store, {0: theirs, 1: other}, {2: None})[2]["w"]) == bits(theirs["w"])
    assert traffic == {(0, 2): 256}


@pytest.mark.slow
@pytest.mark.parametrize("most_receivers", [8, 1], ids=["to each", "broadcast"])
def test_any_dtype_and_layout_arrives_on_receivers_that_have_different_parts(store, monkeypatch, most_receivers):
    monkeypatch.setattr(schedule, "MOST_RECEIVERS", most_receivers)

    def tree(seed):
        draw = torch.Generator().manual_seed(seed)
        return {
            "channels last": torch.randn(2, 3, 9, 5, generator=draw).to(memory_format=torch.channels_last),
            "transposed": torch.randn(7, 33, generator=draw).to(torch.bfloat16).t(),
            "conjugate": torch.randn(9, dtype=torch.complex128, generator=draw).conj(),
            "expanded": torch.randn(1, generator=draw).expand(40),
            "every other": torch.randn(80, generator=draw)[::2],
            "mask": torch.rand(67, generator=draw) < 0.5,
            "scalar": torch.tensor(seed),
            "empty": torch.ones(0, 3),
            "not a number": torch.tensor([float("nan"), -0.0 if seed else 0.0]),
        }

    theirs, expected = tree(1), {name: bits(each) for name, each in tree(1).items()}
    theirs["expanded"], expected["expanded"] = torch.arange(40.0), bits(torch.arange(40.0))
    half = {name: each.contiguous() for name, each in list(tree(1).items())[:3]}
    results = sent(store, {1: theirs, 3: theirs}, {0: in_place(tree(0)), 2: in_place(half), 4: None})
    for got in results[::2]:
        assert {name: bits(each) for name, each in got.items()} == expected
    assert {name: bits(each) for name, each in theirs.items()} == expected


def test_tied_weights_travel_once_and_tensors_that_only_the_receiver_ties_come_apart(store, traffic):
    tied, own = torch.randn(32), torch.zeros(32)
    theirs = {"in": tied, "out": tied, "weight": torch.ones(32), "best": torch.zeros(32)}
    got = sent(store, {0: theirs}, {1: in_place({"weight": own, "best": own})})[1]
    assert got["in"] is got["out"]
    assert {name: bits(each) for name, each in got.items()} == {name: bits(each) for name, each in theirs.items()}
    assert traffic == {(0, 1): 3 * 128}


@pytest.mark.parametrize("why", ["not allowed", "not writable", "small"])
def test_a_base_that_is_not_written_in_place_stays_as_it_was_and_saves_the_same_bytes(store, traffic, monkeypatch, why):
    own, writes = torch.zeros(64), []
    theirs = own.clone().index_fill_(0, torch.tensor(20), 1.0)
    take = memory.Reserve.take  # new memory may hold the right zeros by chance
    monkeypatch.setattr(memory.Reserve, "take", lambda *like: take(*like).fill_(7))
    monkeypatch.setattr(base, "STAGED_BYTES", 256 * (why == "small"))
    given = Base([own], lambda path: why != "not writable", None if why == "not allowed" else lambda: writes.append(1))
    (got,) = sent(store, {0: [theirs]}, {1: given})[1]
    assert (bits(got), own.count_nonzero(), writes, traffic) == (bits(theirs), 0, [], {(0, 1): 64})


def test_in_place_both_sides_allocate_two_buffers_however_large_the_state(store, monkeypatch):
    sizes, take = [], memory.Reserve.take
    monkeypatch.setattr(pieces, "PIECE_BYTES", 4 << 20)
    monkeypatch.setattr(schedule, "WINDOW_BYTES", 24 << 20)
    monkeypatch.setattr(memory.Reserve, "take", lambda *like: sizes.append((made := take(*like)).nbytes) or made)
    theirs, own = torch.arange(10 << 20, dtype=torch.int32), torch.zeros(10 << 20, dtype=torch.int32)
    sent(store, {0: [theirs], 1: [theirs]}, {2: in_place([own])})
    assert torch.equal(own, theirs)
    assert sizes == [16 << 20] * 2


def test_a_receiver_without_memory_says_so_and_the_other_one_gets_the_state(store):
    def fail():
        raise MemoryError("no room")

    theirs = [torch.randn(600)]
    _, failed, got = sent(store, {0: theirs}, {1: Base([torch.zeros(600)], lambda path: True, fail), 2: None})
    assert (type(failed), str(failed)) == (UnreceivedStateError, "MemoryError: no room")
    assert bits(got[0]) == bits(theirs[0])


def test_what_a_source_sends_after_the_receiver_has_given_up_does_not_reach_its_tensors(store, monkeypatch):
    """The source was stopped, and resumes before the background thread has aborted the receive."""
    own, gave_up, arrived, start = torch.zeros(16), [], [], EpochGroup.start_all_to_all

    def late(group, output, *others):
        until(lambda: group.index != 0 or gave_up)
        arrived.extend([output] * group.index)
        start(group, output, *others)

    def body(group):
        try:
            synchronize(group, lambda: [torch.ones(16)], sources=[0], receivers=[1], base=in_place([own]))
        except CollectiveError as error:
            gave_up.append(str(error))

    monkeypatch.setattr(EpochGroup, "start_all_to_all", late)
    monkeypatch.setattr(groups, "drop_gloo", lambda *arguments, abort: None)
    with_groups(store, 2, body, watch=lambda: "it hangs" if arrived and not gave_up else None)
    deadline = time.monotonic() + 20
    while arrived[0].view(torch.float32).tolist() != [1.0] * 16 and time.monotonic() < deadline:
        time.sleep(0.005)
    assert (gave_up[0], arrived[0].view(torch.float32).tolist(), own.tolist()) == ("it hangs", [1.0] * 16, [0.0] * 16)


@pytest.mark.long
def test_a_piece_that_takes_longer_than_the_timeout_arrives_and_the_bystander_does_not_time_out(store, monkeypatch):
    timeout, bytes_per_second, start = 3.0, 400e3, EpochGroup.start_all_to_all

    def slow(group, output, input, *sizes):
        time.sleep(len(input) / bytes_per_second)
        start(group, output, input, *sizes)

    def body(group):
        got = synchronize(group, lambda: [theirs], sources=[0], receivers=[2])
        group.all_reduce(torch.zeros(1))
        return got

    monkeypatch.setattr(pieces, "PIECE_BYTES", 4 << 20)
    monkeypatch.setattr(EpochGroup, "start_all_to_all", slow)
    theirs = torch.randn(int(1.5 * timeout * bytes_per_second / 4))
    source, bystander, got = with_groups(store, 3, body, timeout=timedelta(seconds=timeout))
    assert (source, bystander, torch.equal(got[0], theirs)) == (None, None, True)


def test_nothing_more_is_sent_once_the_only_receiver_has_failed(store, traffic, monkeypatch):
    def fail():
        raise MemoryError("no room")

    monkeypatch.setattr(pieces, "PIECE_BYTES", 16 << 10)
    theirs = [torch.ones(1 << 20)]
    source, failed = sent(store, {0: theirs}, {1: Base([torch.zeros(1 << 20)], lambda path: True, fail)})
    assert (source, type(failed)) == (None, UnreceivedStateError)
    assert traffic[0, 1] <= theirs[0].nbytes / 20


def test_a_large_piece_is_sent_from_the_tensor_itself_whatever_its_length_and_its_neighbours(store, monkeypatch):
    addresses, start = [], EpochGroup.start_all_to_all

    def noted(group, output, input, *sizes):
        addresses.append(input.data_ptr())
        start(group, output, input, *sizes)

    monkeypatch.setattr(EpochGroup, "start_all_to_all", noted)
    theirs = [torch.randn(length) for length in (15, 3, 9, 3, 9, 3, 3, 3)]
    assert [*map(bits, sent(store, {0: theirs}, {1: None})[1])] == [*map(bits, theirs)]
    assert {each.data_ptr() for each in theirs if len(each) > 3} <= set(addresses)


def test_a_piece_may_begin_at_any_byte_of_a_message(store, traffic):
    theirs = [torch.tensor([True, False, True]), torch.randn(3), torch.randn(1).half(), torch.randn(2).double()]
    assert [*map(bits, sent(store, {0: theirs}, {1: None})[1])] == [*map(bits, theirs)]
    assert traffic == {(0, 1): 3 + 12 + 2 + 16}
