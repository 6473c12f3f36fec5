"""The state of a training as numbers: what comes back is what was taken apart, and a digest tells every difference."""

from collections import Counter
from typing import Any

import pytest
import torch

from coxless._internal.trees.packing import tensors_of
from coxless.training import CorruptStateError, EpochGroup, broadcast_state, pack, unpack
from coxless.training.state.contents import Contents
from coxless.training.state.delivery import Delivery
from coxless.training.state.transfer import LONGEST_SHAPE, digest_of
from tests.impl.training.ranks import with_groups

pytestmark = pytest.mark.usefixtures("loopback")


@pytest.mark.parametrize(
    "tree", [(1, 2.5), [1, (2,)], {3: "a", "3": None}, Counter({3: 2}), float("inf"), True, {(1, 2): {}}]
)
def test_containers_come_back_as_what_they_were(tree: Any) -> None:
    """MultiStepLR needs a Counter, and the order of Adam's betas is that of a tuple."""
    again = unpack(*pack(tree))
    assert again == tree
    assert type(again) is type(tree)
    if isinstance(tree, Counter):
        assert again[4] == 0


@pytest.mark.parametrize(
    ("tensor", "told"),
    [
        (torch.zeros(3).to_sparse(), "a torch.sparse_coo tensor of float32 on cpu cannot be sent (at ['a'][1])"),
        (torch.zeros(3, device="meta"), "a torch.strided tensor of float32 on meta cannot be sent (at ['a'][1])"),
    ],
)
def test_a_tensor_without_numbers_of_its_own_is_refused_with_its_place(tensor: torch.Tensor, told: str) -> None:
    with pytest.raises(TypeError) as caught:
        pack({"a": [0, tensor]})
    assert str(caught.value) == told


@pytest.mark.parametrize(
    "dtype", [torch.uint16, torch.uint64, torch.float8_e4m3fn, torch.float8_e5m2, torch.complex128]
)
def test_rare_types_of_numbers_can_be_sent(dtype: torch.dtype) -> None:
    """With a table of one that was missing a model could not be trained at all."""
    tree = {"a": torch.ones(3).to(dtype)}
    assert tensors_of(pack(tree)[0]) == [(dtype, [3])]
    assert digest_of(tree) != digest_of({"a": torch.zeros(3).to(dtype)})


def test_the_shape_and_the_tensors_have_to_go_together() -> None:
    shape, tensors = pack([torch.zeros(1)])
    with pytest.raises(CorruptStateError, match="names fewer tensors than came"):
        unpack(shape, [*tensors, torch.zeros(1)])
    with pytest.raises(CorruptStateError, match="names tensors of more than"):
        tensors_of('[{"tensor": ["int64", 2199023255552]}]')
    half = '{"tensor": ["int8", 3000000000000]}'
    with pytest.raises(CorruptStateError, match="names tensors of more than"):
        tensors_of(f"[{half}, {half}]")


def test_a_digest_tells_every_difference_and_no_order_of_entries() -> None:
    one = {"a": torch.tensor([1.0, 2.0]), "b": (1, 2), "c": {3: 4}}
    assert digest_of(one) == digest_of({"c": {3: 4}, "b": (1, 2), "a": torch.tensor([1.0, 2.0])})
    others: list[Any] = [
        {**one, "a": torch.tensor([2.0, 1.0])},
        {**one, "a": torch.tensor([[1.0, 2.0]])},
        {**one, "a": torch.tensor([1.0, 2.0]).view(torch.int32)},
        {**one, "b": [1, 2]},
        {**one, "b": (2, 1)},
        {**one, "c": {"3": 4}},
        {**one, "d": None},
    ]
    assert len({digest_of(tree) for tree in [one, *others]}) == 1 + len(others)


def test_two_tensors_that_have_changed_places_are_another_state() -> None:
    a, b = torch.zeros(2), torch.ones(2)
    assert digest_of({"x": a, "y": b}) != digest_of({"x": b, "y": a})
    assert digest_of({"y": b, "x": a}) == digest_of({"x": a, "y": b})


def test_views_arrive_as_what_they_show(store: Any) -> None:
    whole = torch.complex(torch.arange(6.0), torch.ones(6)).reshape(2, 3)
    tree = {"conjugate": whole.conj(), "negative": whole.conj().imag, "part": whole[:, 1], "turned": whole.T}
    for state in with_groups(store, 2, lambda group: broadcast_state(group, tree if group.index == 1 else None, 1)):
        assert all(torch.equal(state[name], tree[name]) for name in tree)


def test_whoever_wants_no_state_lets_it_pass(store: Any) -> None:
    def body(group: EpochGroup) -> Any:
        came = broadcast_state(group, {"a": torch.arange(9)} if group.index == 0 else None, 0, keep=group.index != 1)
        after = torch.full((1,), float(group.index == 0))
        group.all_reduce(after)
        return came, after.item()

    first, second, third = with_groups(store, 3, body)
    assert second == (None, 1.0)
    assert torch.equal(third[0]["a"], first[0]["a"])


def test_buffers_of_any_type_are_those_of_the_source(store: Any) -> None:
    def body(group: EpochGroup) -> list[torch.Tensor]:
        model = torch.nn.Module()
        for number, dtype in enumerate((torch.int64, torch.bool, torch.float16, torch.complex64)):
            model.register_buffer(f"b{number}", torch.full((3,), group.index, dtype=dtype))
        contents = Contents(model)
        delivery = Delivery(contents, list(contents.buffers()), torch.device("cpu"))
        delivery.start(group, 2)
        group.finish()
        assert [int(each.real[0]) for each in model.buffers()] == [
            group.index,
            group.index > 0,
            group.index,
            group.index,
        ]
        delivery.take()
        return list(model.buffers())

    for came in with_groups(store, 3, body):
        assert [each.dtype for each in came] == [torch.int64, torch.bool, torch.float16, torch.complex64]
        assert [each.tolist() for each in came] == [[2] * 3, [True] * 3, [2.0] * 3, [2 + 0j] * 3]


@pytest.mark.parametrize("announced", [(1, LONGEST_SHAPE + 1), (1, 0), (3, 9), (1, -1)])
def test_what_is_announced_is_looked_at_before_memory_is_asked_for(store: Any, announced: tuple[int, int]) -> None:
    def body(group: EpochGroup) -> None:
        if group.index == 0:
            group.broadcast(torch.tensor([*announced, *[0] * 1022]), 0)
        else:
            broadcast_state(group, None, 0)

    _, error = with_groups(store, 2, body)
    assert type(error) is CorruptStateError
    assert f"the state is announced with {announced[1]} bytes of shape" in str(error)
