"""Digests that tell whether two ranks hold the same numbers, to the bit. They are no defence against an attacker.

The elements count in row-major order, whatever the layout. Memory of the CPU goes through XXH3 where it lies. Another
device has no XXH3: there torch reduces the bytes to a few numbers, and only those come to the host. So a digest begins
with its kind, which says how it was made and of which slices, and only digests of one kind can be compared.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence

import torch
import xxhash
from torch import Tensor

from coxless._internal.trees.bits import bytes_of, memory_of
from coxless._internal.trees.subclasses import is_wrapper, plain_tensors

SLICES = 8
"""Each tensor is cut into so many. A set of slices is a mask with a bit for each."""
WHOLE = (1 << SLICES) - 1
SMALL = 16 << 20
"""Bytes. Up to here hashing all takes less than a millisecond or so."""
_PIECE = 1 << 20
"""Bytes of a tensor that is not contiguous that are copied at a time."""
_BLOCK = 8 << 20
"""Bytes that torch reduces at a time. It needs four times as many besides the tensors."""
_ROW = 16 << 10
"""Bytes of which `separate_digests` brings one number to the host."""
_HASH_BITS = 63 - SLICES
_BY_TORCH = 1 << SLICES
_GOLDEN = 0x9E3779B97F4A7C15 - (1 << 64)
_ROUNDS = ((30, 0xBF58476D1CE4E5B9 - (1 << 64)), (27, 0x94D049BB133111EB - (1 << 64)), (31, 1))
"""Shifts and factors of the finalizer of SplitMix64."""


def weights_digest(tensors: Sequence[Tensor], slices: int = WHOLE, *, by_torch: bool = False) -> int:
    """64 bits of these slices of each tensor. by_torch: make it as another device does, also on the CPU.

    Returns 0, which is no digest, if a tensor has no values yet.
    """
    tensors = _plain(tensors)
    views = (view for tensor in tensors for view in slices_of(tensor, slices))
    return _digest(tensors, views, slices, by_torch=by_torch)


def sampled_digest(tensors: Sequence[Tensor], *, by_torch: bool = False) -> int:
    """`weights_digest` of small tensors. Of large ones, 64 bits of the beginning of each: `SMALL / 2` bytes in all."""
    if is_small(tensors):
        return weights_digest(tensors, by_torch=by_torch)
    tensors = _plain(tensors)
    share = SMALL // 2 // len(tensors)
    views = (view for each in tensors for view in _views(each, 0, min(each.numel(), share // each.element_size() or 1)))
    return _digest(tensors, views, WHOLE, by_torch=by_torch)


def separate_digests(tensors: Sequence[Tensor]) -> list[int]:
    """64 bits of each of some tensors of one device, which is awaited once. They have no kind.

    Small tensors share their kernels. Each is padded to whole rows, so its digest does not depend on the others.
    """
    zeros = torch.zeros(_ROW, dtype=torch.uint8, device=tensors[0].device)

    def padded(tensor: Tensor) -> Iterator[Tensor]:
        yield from map(bytes_of, slices_of(tensor, WHOLE))
        yield zeros[: -tensor.nbytes % _ROW]

    sums = _sums(_blocks(flat for each in tensors for flat in padded(each)), _ROW).cpu()
    return [xxhash.xxh3_64_intdigest(memory_of(own)) for own in sums.split([-(-e.nbytes // _ROW) for e in tensors])]


def unawaited_digest(tensor: Tensor) -> Tensor:
    """64 bits of a tensor, as a scalar on its device, which is not awaited. They have no kind."""
    sums = _sums(_blocks(bytes_of(view) for each in plain_tensors(tensor) for view in slices_of(each, WHOLE)))
    return (sums * torch.arange(1, 2 * len(sums) + 1, 2, device=sums.device)).sum().to(tensor.device)


def is_small(tensors: Iterable[Tensor]) -> bool:
    """Whether these tensors are always compared whole."""
    size: int = sum(each.nbytes for each in tensors)
    return size <= SMALL


def kind_of(digest: int) -> int:
    """The slices of a digest, and above them a bit if torch has made it. 0 stands for no digest, and has the kind 0."""
    return digest >> _HASH_BITS


def is_by_torch(digest: int) -> bool:
    """Whether a digest was made as on a device."""
    return bool(kind_of(digest) & _BY_TORCH)


def alike(indices: Iterable[int], digests: Sequence[int]) -> list[list[int]]:
    """These participants in groups whose digests can be compared."""
    groups: dict[int, list[int]] = {}
    for index in indices:
        groups.setdefault(kind_of(digests[index]), []).append(index)
    return list(groups.values())


def slices_of(tensor: Tensor, slices: int) -> Iterator[Tensor]:
    """Views with the elements of these slices of a tensor."""
    count = tensor.numel()
    if slices == WHOLE:
        yield from _views(tensor, 0, count)
        return
    for number in range(SLICES):
        if slices >> number & 1:
            yield from _views(tensor, count * number // SLICES, count * (number + 1) // SLICES)


def _views(tensor: Tensor, start: int, stop: int) -> Iterator[Tensor]:
    """Views with these elements in row-major order. Each is either as `bytes_of` needs it, or cheap to copy."""
    if start == stop:
        return
    tensor = tensor.detach()
    if tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg()):
        yield tensor.as_strided((stop - start,), (1,), tensor.storage_offset() + start)
        return
    tensor = torch.atleast_1d(tensor)
    width, most = tensor.numel() // len(tensor), max(1, _PIECE // tensor.element_size())
    while start < stop:
        row, column = divmod(start, width)
        if rows := 0 if column else min(stop - start, most) // width:
            yield tensor[row : row + rows]
            start += rows * width
        else:
            end = min(width, column + stop - start)
            yield from _views(tensor[row], column, end)
            start += end - column


def _digest(tensors: Sequence[Tensor], views: Iterable[Tensor], slices: int, *, by_torch: bool) -> int:
    if any(each.is_meta for each in tensors):
        return 0
    hasher = xxhash.xxh3_64(array("q", [each.nbytes for each in tensors]).tobytes())
    elsewhere = next((each.device for each in tensors if not each.is_cpu), None)
    if by_torch or elsewhere is not None or any(map(is_wrapper, tensors)):
        slices |= _BY_TORCH
        device = elsewhere or torch.device("cpu")
        hasher.update(memory_of(_sums(_blocks(bytes_of(view).to(device) for view in views)).cpu()))
    else:
        for view in views:
            # A transposition is several times as fast from a copy, which lies in the cache.
            hasher.update(memory_of(view if view.is_contiguous() else view.clone()))
    return slices << _HASH_BITS | hasher.intdigest() >> (64 - _HASH_BITS)


def _plain(tensors: Sequence[Tensor]) -> list[Tensor]:
    return [each for tensor in tensors for each in plain_tensors(tensor)]


def _blocks(flats: Iterable[Tensor]) -> Iterator[Tensor]:
    """All these bytes as words of 64 bits, in fresh tensors of `_BLOCK` bytes. The last is shorter."""
    parts: list[Tensor] = []
    room = _BLOCK
    for flat in flats:
        start = 0
        while len(flat) - start >= room:
            yield torch.cat([*parts, flat[start : start + room]]).view(torch.int64)
            parts, start, room = [], start + room, _BLOCK
        if start < len(flat):
            parts.append(flat[start:])
            room -= len(flat) - start
    if parts:
        yield torch.cat([*parts, parts[0].new_zeros(room % 8)]).view(torch.int64)


def _sums(blocks: Iterable[Tensor], row: int = _BLOCK) -> Tensor:
    """A number for each `row` bytes, on the device of the blocks, which it overwrites.

    Each word is mixed with its place before the words are added. A sum that is linear in the words misses two flipped
    signs, and differences of the same size, as roundings are.
    """
    sums, places, scratch = [], None, None
    for words in blocks:
        if places is None or scratch is None:
            places = torch.arange(len(words), device=words.device).remainder_(row // 8).mul_(_GOLDEN)
            scratch = torch.empty_like(words)
        words += places[: len(words)]
        for shift, factor in _ROUNDS:
            shifted = torch.bitwise_right_shift(words, shift, out=scratch[: len(words)])
            words ^= shifted.bitwise_and_((1 << (64 - shift)) - 1)  # the shift of a signed number fills in its sign
            words *= factor
        sums.append(words.view(-1, min(len(words), row // 8)).sum(1))
    return torch.cat(sums) if sums else torch.zeros(0, dtype=torch.int64, device="cpu")
