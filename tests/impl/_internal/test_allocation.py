"""A tensor that is allocated for a resume is like torch's, and the kernel's hints stay within it."""

import mmap
from types import SimpleNamespace

import pytest
import torch

from coxless.savepoints._internal import allocation

MIB = 1 << 20


@pytest.mark.parametrize(
    "laid_out",
    [lambda x: x, lambda x: x.permute(0, 3, 1, 2), lambda x: x[:, ::2], lambda x: x[:0]],
    ids=["contiguous", "channels last", "strided", "empty"],
)
def test_it_has_the_layout_that_torch_gives(laid_out):
    source = laid_out(torch.empty(3, 1001, 501, 3, dtype=torch.bfloat16))
    made, wanted = allocation.empty_like(source, "cpu"), torch.empty_like(source)
    assert (made.shape, made.stride(), made.dtype) == (wanted.shape, wanted.stride(), wanted.dtype)


@pytest.mark.parametrize(
    ("size", "device", "is_advised"),
    [(4 * MIB, "cpu", True), (4 * MIB + 4095, "cpu", True), (4 * MIB - 1, "cpu", False), (4 * MIB, "meta", False)],
)
def test_only_the_whole_pages_of_a_large_cpu_tensor_are_advised(size, device, is_advised, monkeypatch):
    ranges = set()
    libc = SimpleNamespace(madvise=lambda start, length, _: ranges.add((start.value, start.value + length.value)))
    monkeypatch.setattr(allocation.ctypes, "CDLL", lambda _: libc)
    begin = allocation.empty_like(torch.empty(size, dtype=torch.uint8), device).data_ptr()
    edges = [each for each in range(begin - begin % mmap.PAGESIZE, begin + size + 1, mmap.PAGESIZE) if each >= begin]
    assert ranges == ({(edges[0], edges[-1])} if is_advised else set())
