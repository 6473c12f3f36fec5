"""What goes into a slot comes out with the same bits, layout and aliases."""

import os
from collections import Counter

import pytest
import torch

from coxless.savepoints import trees
from coxless.savepoints.images import MappedImage
from coxless.savepoints.messages import memory_file
from coxless.savepoints.rank.client.writer import Layout, Mapped
from coxless.savepoints.rank.state.tensors import Saved
from coxless.savepoints.slots import IndexEncoder

TENSORS = {
    "plain": torch.randn(400, 400),
    "channels last": torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last),
    "transposed": torch.randn(3, 5).T,
    "with gaps": torch.randn(6, 6)[::2, 1:4],
    "expanded": torch.randn(3, 1).expand(3, 4),
    "conjugated": torch.randn(3, dtype=torch.complex64).conj(),
    "bfloat16": torch.randn(7).bfloat16(),
    "bool": torch.tensor([True, False, True]),
    "scalar": torch.tensor(float("nan")),
    "empty": torch.zeros(0, 3),
}


def written(tree, rank, owners):
    layout = Layout(trees.Flattened(tree), {}, rank, owners)
    os.ftruncate(descriptor := memory_file("test"), layout.size)
    shared = layout.write(Mapped(os.dup(descriptor), pin=False), 1, {})
    return MappedImage.of_file(descriptor, 1), shared


@pytest.mark.parametrize("reader", [0, 1])
def test_each_rank_gets_back_what_it_has_saved_wherever_that_lies(reader):
    tree = TENSORS | {"values": [(1, "a"), None, Counter({3: 1}), {(0,): 2.5}], "again": TENSORS["plain"]}
    tree["sparse"] = torch.eye(3).to_sparse()
    owners = {f"[{name!r}]": number % 2 for number, name in enumerate(TENSORS)}
    (first, of_first), (second, of_second) = written(tree, 0, owners), written(tree, 1, owners)
    assert of_first == of_second
    assert first.size + second.size < 1.1 * TENSORS["plain"].nbytes
    saved = Saved.of_rank([first, second], reader)
    restored = saved.copied(saved.tree)
    for each in first, second:
        os.pwrite(each.extents[0].file.descriptor, bytes(each.size), 0)
    assert restored.pop("values") == tree.pop("values")
    torch.testing.assert_close(restored, tree, rtol=0, atol=0, equal_nan=True)
    assert restored["again"] is restored["plain"]
    assert [restored[name].stride() for name in ("channels last", "transposed")] == [(60, 1, 15, 3), (1, 5)]


def test_a_slot_and_its_index_follow_each_change_from_one_savepoint_to_the_next():
    os.ftruncate(descriptor := memory_file("test"), 6 << 20)
    slot, encoder, plain = Mapped(os.dup(descriptor), pin=False), IndexEncoder(), torch.randn(3, 3)
    weight, large = torch.nn.Parameter(plain + 1), torch.randn(5 << 18)
    for number, first in enumerate([plain, weight, plain.t(), plain.int(), large, None, plain, plain * 2]):
        tree = {"first": first, "second": torch.randn(2), "step": number}
        with torch.inference_mode(number == 0):
            Layout(trees.Flattened(tree), {}, 0, {}, encoder=encoder).write(slot, number, {})
        saved = Saved.of_rank([MappedImage.of_file(os.dup(descriptor), number)], 0)
        torch.testing.assert_close(saved.copied(saved.tree), tree, rtol=0, atol=0, check_stride=True)
    os.close(descriptor)


@pytest.mark.parametrize("place", [(0, 0), (200, 17), (399, 399)])
def test_a_checksum_sees_each_bit(place):
    changed = TENSORS["plain"].clone()
    changed.view(torch.int32)[place] ^= 1
    stored = trees.described("", changed, 0, None)
    assert trees.digest(changed, stored, torch.empty_like(changed)) != trees.digest(TENSORS["plain"], stored)


@pytest.mark.parametrize(
    ("value", "words"), [(object(), "a object .*'state'"), (torch.eye(2).to("meta"), "state.*meta")]
)
def test_what_has_no_bytes_is_refused_with_its_place(value, words):
    with pytest.raises(TypeError, match=words):
        trees.Flattened({"state": value})
