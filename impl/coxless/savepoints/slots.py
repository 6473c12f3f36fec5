"""The format of a slot: a header, the bytes of the tensors, and an index as JSON. Nothing in it is pickled.

A slot is a file, usually one in memory. Its header is void while it is written. A tensor that is equal on several ranks
lies in the slot of one of them, its *owner*, and the others' indexes only name it. Frozen weights lie in a second
file, the *base*, which many savepoints share.

Format:
    A slot holds one rank's state, and nothing in it is pickled. Its header has unsigned little-endian numbers.

    | offset | bytes | content |
    |---:|---:|---|
    | 0 | 12 | The text "coxless slot". The whole header is zero while the slot is written. |
    | 12 | 4 | The format: 1. |
    | 16 | 8 | The number of the savepoint. |
    | 24 | 8 | The offset of the index. |
    | 32 | 8 | The length of the index, with which the file ends. |
    | 40 | 16 | The key of the frozen base, or zeros. |
    | 56 | 8 | The size of that base. |
    | 4096 | | The bytes of the tensors, each at a multiple of 64. The index follows. |

    The index is the JSON array `[tree, tensors, weights]`. `tree` is a string that encodes the rank's state, with names
    in place of tensors. `weights` maps the keys of the `state_dict` to such names. `tensors` has an array for each
    tensor, with these items:

    - `name`: an adapter's tensors are named `(adapter) KEY`. `earlier training RANK ADDRESS` is a whole slot of an
      earlier training of the script, with the number 0.
    - `dtype`, `shape`, `stride`: as in PyTorch, such as `"float32"`, of a dense layout. For a DTensor, of its local
      shard.
    - `device`: where the rank had it.
    - `owner`: the rank whose slot has its bytes. A tensor that is equal on several ranks lies in only one slot.
    - `offset`: of its bytes, or `null` if the owner's index has it. From 2^48 on they lie in the base, 2^48 lower.
    - `dtensor`: `null`, or an object with the whole tensor's `shape` and `stride`, its `mesh` as nested arrays of
      ranks, and its `placements`: `["Shard", dim]`, `["_StridedShard", dim, split factor]`, `["Replicate"]` or
      `["Partial", op]`. With `["FlatShard"]` the ranks have consecutive pieces of the flattened tensor, and there is no
      `stride`.
"""

import json
import math
import mmap
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import cache, cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coxless._internal.trees.bits import tensor_on
from coxless.errors import CorruptStateError

FORMAT = 1
DATA = 4096
"""The offset of the first tensor."""
BASE = 1 << 48
"""From this offset on, the bytes of a slot are those of its base."""
ALIGNMENT = 64
_MAGIC = b"coxless slot"
_HEADER = struct.Struct("<12sIQQQ16sQ")
"""The magic, the format, the number of the savepoint, the offset and length of the index, and the base or zeros."""


class Base(NamedTuple):
    """The frozen weights of a slot. They are written once, and never changed."""

    key: str
    """A hash of their names, layouts and bits, in 32 hexadecimal digits."""
    size: int


class Stored(NamedTuple):
    """A tensor in the index. Of a DTensor, it describes the local shard."""

    name: str
    dtype: str
    shape: list[int]
    stride: list[int]
    """Of a dense layout, so the tensor takes `nbytes` in its slot."""
    device: str
    owner: int
    offset: int | None
    """None: the owner's index has it, under the same name."""
    dtensor: dict[str, Any] | None = None
    """The whole tensor's "shape" and "stride"; "mesh", the ranks as nested lists; and "placements", one for each
    dimension of the mesh: ["Shard", dim], ["_StridedShard", dim, split factor], ["Replicate"] or ["Partial", op]."""

    @property
    def nbytes(self) -> int:
        """Its size."""
        return int(math.prod(self.shape) * getattr(torch, self.dtype).itemsize)

    @property
    def in_base(self) -> bool:
        """Whether its bytes lie in the base of this index's slot."""
        return self.offset is not None and self.offset >= BASE


class Index(NamedTuple):
    """What one rank has saved."""

    tree: str
    """See `trees`."""
    tensors: dict[str, Stored]
    weights: dict[str, str]
    """The keys of the tracked modules' `state_dict`, each with the name of its tensor."""

    def encoded(self) -> bytes:
        """The index as it lies in a slot."""
        return IndexEncoder().encode(self)


class IndexEncoder:
    """Encodes one index after the other. Their tensors are most of the work, and are usually the same."""

    def __init__(self) -> None:
        self._last: tuple[list[Stored], str] = [], "[]"

    def encode(self, index: Index) -> bytes:
        """Return the index as it lies in a slot."""
        if (tensors := list(index.tensors.values())) != self._last[0]:
            self._last = tensors, _json(tensors)
        return f"[{_json(index.tree)},{self._last[1]},{_json(index.weights)}]".encode()


def _json(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))


def aligned(size: int) -> int:
    """The room that a tensor of so many bytes takes."""
    return -(-size // ALIGNMENT) * ALIGNMENT


def void(memory: mmap.mmap) -> None:
    """Mark a slot as being written."""
    memory[: _HEADER.size] = bytes(_HEADER.size)


def seal(memory: mmap.mmap, number: int, offset: int, index: bytes, base: Base | None = None) -> None:
    """Complete a slot whose tensors are written, and end at `offset`."""
    memory[offset : offset + len(index)] = index
    key, size = base or ("", 0)
    memory[: _HEADER.size] = _HEADER.pack(_MAGIC, FORMAT, number, offset, len(index), bytes.fromhex(key), size)


def view(memory: Tensor, stored: Stored) -> Tensor:
    """A tensor within its owner's slot. memory: all of that, as bytes or, which is quicker, in the tensor's dtype."""
    assert stored.offset is not None
    dtype = getattr(torch, stored.dtype)
    if memory.dtype is not dtype:
        memory = memory[: len(memory) - len(memory) % dtype.itemsize].view(dtype)
    return memory.as_strided(stored.shape, stored.stride, stored.offset // dtype.itemsize)


class Reader(ABC):
    """A whole slot, for reading, wherever its bytes lie."""

    base: Base | None = None

    def __init__(self, number: int) -> None:
        """Raises CorruptStateError unless the slot holds the savepoint with this number."""
        self.number = number
        self._offset, length, self.base = self.verify()
        self.size: int = self._offset + length
        """The bytes that are in use, without the base."""

    @property
    def total(self) -> int:
        """Its size with the base."""
        return self.size + (self.base.size if self.base else 0)

    @abstractmethod
    def read(self, offset: int, length: int) -> memoryview:
        """Return `length` bytes of the slot at `offset`. The caller must not modify them. Raises OSError."""

    def verify(self) -> tuple[int, int, Base | None]:
        """Return the index's offset and length, and the base. Raises CorruptStateError if the slot was reused."""
        magic, version, found, offset, length, key, size = _HEADER.unpack(self.read(0, _HEADER.size))
        if magic == _MAGIC and version != FORMAT:
            raise CorruptStateError(
                f"a savepoint has the format {version}, and this coxless reads {FORMAT}: upgrade it"
            )
        if (magic, found) != (_MAGIC, self.number):
            held = found if magic == _MAGIC else "nothing"
            raise CorruptStateError(f"a slot holds {held}, not savepoint {self.number}")
        return offset, length, Base(key.hex(), size) if size else None

    @cached_property
    def index(self) -> Index:
        """Raises CorruptStateError."""
        try:
            tree, tensors, weights = json.loads(bytes(self.read(self._offset, self.size - self._offset)))
            return Index(tree, {each[0]: Stored(*each) for each in tensors}, weights)
        except (ValueError, TypeError, LookupError) as error:
            raise CorruptStateError(f"the index of a savepoint is damaged: {error}") from None

    def tensor(self, name: str) -> Tensor:
        """Return the slot's tensor `name` on the CPU, as a view of what `read` returns.

        The slot must hold its bytes.
        """
        stored = self.index.tensors[name]
        assert stored.offset is not None
        dtype = getattr(torch, stored.dtype)
        if not stored.nbytes:
            return torch.empty_strided(stored.shape, stored.stride, dtype=dtype, device="cpu")
        return tensor_on(self.read(stored.offset, stored.nbytes), dtype).as_strided(stored.shape, stored.stride)


class Readers(Sequence[Reader]):
    """The slots of a savepoint by rank. Each is opened when it is first needed."""

    def __init__(self, open_slot: Callable[[int], Reader], ranks: int) -> None:
        self._slot, self._ranks = cache(open_slot), range(ranks)

    def __len__(self) -> int:
        return len(self._ranks)

    def __getitem__(self, index: Any) -> Any:
        ranks = self._ranks[index]
        return list(map(self._slot, ranks)) if isinstance(ranks, range) else self._slot(ranks)


def tensor_of(slots: Sequence[Reader] | Mapping[int, Reader], stored: Stored) -> Tensor:
    """A tensor of any rank, on the CPU. slots: those of one savepoint, by rank."""
    return slots[stored.owner].tensor(stored.name)
