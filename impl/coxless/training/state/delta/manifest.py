"""What the first source announces: the tree without the bytes of its tensors."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coxless._internal.trees import pieces
from coxless._internal.trees.packing import pack, tensors_of
from coxless._internal.trees.pieces import Piece, cut, identity
from coxless.errors import CorruptStateError
from coxless.training.state.pace import LARGEST_QUANTUM, SMALLEST_QUANTUM

Path = tuple[Any, ...]
"""The keys and indices that lead to a leaf."""


class Entry(NamedTuple):
    """One tensor of the state."""

    path: Path
    dtype: torch.dtype
    shape: tuple[int, ...]
    on_cpu: bool
    replicated: bool
    """All sources hold the same values."""
    same_as: int
    """The number of the first entry that is this very tensor, as tied weights are. Only that one is sent."""

    @property
    def nbytes(self) -> int:
        """Its size."""
        return math.prod(self.shape) * int(self.dtype.itemsize)

    def fits(self, tensor: Tensor | None) -> bool:
        """Whether a tensor has this dtype and shape."""
        return tensor is not None and (tensor.dtype, tuple(tensor.shape)) == (self.dtype, self.shape)


class Manifest(NamedTuple):
    """The same on all participants."""

    shape: str
    """As `pack` gives it."""
    entries: list[Entry]
    quantum: int
    """Bytes of the first collective."""

    def sent(self) -> dict[int, Entry]:
        """The entries with bytes of their own, by number."""
        return {at: entry for at, entry in enumerate(self.entries) if entry.same_as == at}

    @property
    def nbytes(self) -> int:
        """The size of the state."""
        return sum(entry.nbytes for entry in self.sent().values())

    def pieces(self) -> Iterator[Piece]:
        """All of the state."""
        for at, entry in self.sent().items():
            yield from cut(at, entry.dtype, entry.shape, pieces.PIECE_BYTES)


def announcement(tree: object, replicated: Callable[[Path], bool], quantum: int) -> tuple[bytes, list[Tensor]]:
    """What `read` takes, and the tensors of the tree. Raises TypeError, as `pack`."""
    shape, tensors = pack(tree)
    first: dict[object, int] = {}
    rows = [
        [tensor.device.type == "cpu", replicated(path), first.setdefault(identity(tensor), at)]
        for at, (path, tensor) in enumerate(zip(_paths(shape), tensors, strict=True))
    ]
    return json.dumps({"shape": shape, "tensors": rows, "quantum": quantum}).encode(), tensors


def read(text: str) -> Manifest:
    """Raises CorruptStateError for anything that `announcement` has not written."""
    try:
        told = json.loads(text)
        shape, quantum = told["shape"], told["quantum"]
        described = zip(tensors_of(shape), _paths(shape), told["tensors"], strict=True)
        entries = [Entry(path, dtype, tuple(sizes), *row) for (dtype, sizes), path, row in described]
        sound = type(quantum) is int and SMALLEST_QUANTUM <= quantum <= LARGEST_QUANTUM
        for at, entry in enumerate(entries):
            first = entries[entry.same_as]
            sound &= 0 <= first.same_as == entry.same_as <= at and first[1:3] == entry[1:3]
    except (ValueError, TypeError, LookupError, RecursionError):
        sound = False
    if not sound:
        raise CorruptStateError(f"not the manifest of a state: {text!a:.80}")
    return Manifest(shape, entries, quantum)


def tensors_by_path(tree: object) -> dict[Path, Tensor]:
    """Raises TypeError, as `pack`."""
    shape, tensors = pack(tree)
    return dict(zip(_paths(shape), tensors, strict=True))


def outline(shape: str) -> Iterator[tuple[Path, Any]]:
    """Each node of a shape, in the order of `pack`: a container as its kind, a tensor as its dictionary."""
    return _walk(json.loads(shape), ())


def _paths(shape: str) -> Sequence[Path]:
    return [path for path, node in outline(shape) if type(node) is dict]


def _walk(node: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    match node:
        case {"dict": items} | {"counter": items}:
            yield path, (*node,)
            for at, (key, value) in enumerate(items):
                if isinstance(key, list | dict):  # a tuple or a tensor
                    yield from (each for each in _walk(key, (*path, ("key", at))) if type(each[1]) is dict)
                    key = (json.dumps(key), at if "tensor" in json.dumps(key) else 0)
                yield from _walk(value, (*path, key))
        case {"tuple": items} | [*items]:
            yield path, ("list" if type(node) is list else "tuple",)
            for at, item in enumerate(items):
                yield from _walk(item, (*path, at))
        case _:
            yield path, node
