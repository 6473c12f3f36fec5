"""`torch.save` for tensors that are read piece by piece, so that it needs no memory for them.

Under `skip_data`, torch writes the zip archive with a gap for each storage. The gaps are filled here, and so are their
CRCs, which torch ignores and other readers of zip files check.
"""

import mmap
import re
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Self

import torch
from torch import Tensor

from coxless._internal.trees.bits import memory_of, tensor_on

_KEY = re.compile(rb"/data/(\d+)")
_DATA_DESCRIPTOR = b"PK\x07\x08"
"""The zip signature between a record's bytes and their CRC."""
_DIRECTORY_ENTRY = re.compile(rb"(PK\x01\x02.{12})....(.{26}archive/data/(\d+))", re.DOTALL)
"""Matches a tensor's entry in the zip's central directory. The four bytes outside of the groups are the CRC."""


@dataclass(frozen=True, eq=False)
class Streamed:
    """A dense tensor whose bytes are read when it is saved."""

    dtype: torch.dtype
    shape: Sequence[int]
    stride: Sequence[int]
    pieces: Callable[[], Iterable[memoryview]]
    """Yields the tensor's bytes in memory order."""

    @classmethod
    def of(cls, dense: Tensor) -> Self:
        """Wrap a tensor on the CPU."""
        flat = dense.as_strided((dense.numel(),), (1,))
        return cls(dense.dtype, dense.shape, dense.stride(), lambda: [memoryview(memory_of(flat)).cast("B")])

    def placeholder(self) -> Tensor:
        """A tensor of the same layout that takes no memory: Linux does not count a read-only anonymous mapping."""
        if not (nbytes := torch.Size(self.shape).numel() * self.dtype.itemsize):
            return torch.empty_strided(self.shape, self.stride, dtype=self.dtype, device="cpu")
        zeros = mmap.mmap(-1, nbytes, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ)
        return tensor_on(memoryview(zeros), self.dtype).as_strided(self.shape, self.stride)


class _Outline:
    """A file-like target for `torch.save` that records the bytes written, and the gaps left for tensor data."""

    def __init__(self) -> None:
        self.parts = [bytearray()]
        self.gaps: list[int] = []

    def write(self, data: memoryview) -> None:
        self.parts[-1] += data

    def seek(self, offset: int, whence: int) -> None:
        self.gaps.append(offset)
        self.parts.append(bytearray())

    def flush(self) -> None:
        pass


def save(value: Streamed | Mapping[str, Streamed], write: Callable[[bytes | memoryview], int]) -> list[int]:
    """Write a tensor or a `state_dict`, and return the offset of each tensor's bytes. Tied tensors are written once.

    Raises:
        ValueError: A tensor has given another number of bytes than it has.
    """
    tensors = list(dict.fromkeys([value] if isinstance(value, Streamed) else value.values()))
    empty, outline = {each: each.placeholder() for each in tensors}, _Outline()
    with torch.serialization.skip_data():
        torch.save(empty[value] if isinstance(value, Streamed) else {k: empty[v] for k, v in value.items()}, outline)
    part, position = bytes(outline.parts[0]), 0
    offsets, crcs = [0] * len(tensors), dict[bytes, bytes]()
    for gap, following in zip(outline.gaps, outline.parts[1:], strict=True):
        key, crc = _KEY.findall(part)[-1], 0  # torch numbers the storages as it pickles them
        position = offsets[int(key)] = position + write(part)
        for piece in tensors[int(key)].pieces():
            crc = zlib.crc32(piece, crc)
            position += write(piece)
        if (given := position - offsets[int(key)]) != gap:
            raise ValueError(f"a tensor of {gap} bytes has given {given}")
        crcs[key] = crc.to_bytes(4, "little")
        part = bytes(following[:4] + crcs[key] + following[8:] if following[:4] == _DATA_DESCRIPTOR else following)
    write(_DIRECTORY_ENTRY.sub(lambda found: found[1] + crcs.get(found[3], bytes(4)) + found[2], part))
    return offsets
