"""The manifest that begins a delta transfer: the structure of the state, without the bytes of its tensors."""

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
"""The keys and indices that lead to a leaf of a nested state dict."""


class Entry(NamedTuple):
    """The manifest's description of one tensor of the state."""

    path: Path
    dtype: torch.dtype
    shape: tuple[int, ...]
    on_cpu: bool
    replicated: bool
    """Whether all senders hold the same values, so that any of them can send it."""
    same_as: int
    """The index of the first entry for the same tensor, as with tied weights. Only that one is sent."""

    @property
    def nbytes(self) -> int:
        """The tensor's size in bytes."""
        return math.prod(self.shape) * int(self.dtype.itemsize)

    def fits(self, tensor: Tensor | None) -> bool:
        """Whether `tensor` is not None, and has the dtype and shape that this manifest entry describes."""
        return tensor is not None and (tensor.dtype, tuple(tensor.shape)) == (self.dtype, self.shape)


class Manifest(NamedTuple):
    """Describes the state that is about to be transferred. All ranks have the same manifest."""

    shape: str
    """The state's structure as JSON, from `pack`."""
    entries: list[Entry]
    quantum: int
    """The most bytes in the transfer's first collective."""

    def sent(self) -> dict[int, Entry]:
        """Return the entries whose bytes may have to be sent, by index: all, but of tied tensors only the first."""
        return {at: entry for at, entry in enumerate(self.entries) if entry.same_as == at}

    @property
    def nbytes(self) -> int:
        """The size of the state's tensors in bytes, with tied ones counted once."""
        return sum(entry.nbytes for entry in self.sent().values())

    def pieces(self) -> Iterator[Piece]:
        """Yield the chunks, of at most `PIECE_BYTES` each, into which the tensors are cut for hashing and sending."""
        for at, entry in self.sent().items():
            yield from cut(at, entry.dtype, entry.shape, pieces.PIECE_BYTES)


def announcement(tree: object, replicated: Callable[[Path], bool], quantum: int) -> tuple[bytes, list[Tensor]]:
    """Return the manifest of the state dict `tree` as JSON, and its tensors in the manifest's order.

    The manifest describes the structure without the tensors' bytes. Raises TypeError if `tree` cannot be serialized.

    Args:
        tree: The nested state dict to send.
        replicated: Says by its path whether a tensor is equal on all senders.
        quantum: The most bytes in the first collective of tensor data. The manifest carries it, so all ranks agree.
    """
    shape, tensors = pack(tree)
    first: dict[object, int] = {}
    rows = [
        [tensor.device.type == "cpu", replicated(path), first.setdefault(identity(tensor), at)]
        for at, (path, tensor) in enumerate(zip(_paths(shape), tensors, strict=True))
    ]
    return json.dumps({"shape": shape, "tensors": rows, "quantum": quantum}).encode(), tensors


def read(text: str) -> Manifest:
    """Parse the JSON from `announcement`, which describes a state dict. Raises CorruptStateError if it is malformed."""
    try:
        told = json.loads(text)
        shape, quantum = told["shape"], told["quantum"]
        described = zip(tensors_of(shape), _paths(shape), told["tensors"], strict=True)
        entries = [Entry(path, dtype, tuple(sizes), *row) for (dtype, sizes), path, row in described]
        sound = type(quantum) is int and SMALLEST_QUANTUM <= quantum <= LARGEST_QUANTUM
        for at, entry in enumerate(entries):
            first = entries[entry.same_as]
            sound &= 0 <= first.same_as == entry.same_as <= at and first[1:3] == entry[1:3]
    except ValueError, TypeError, LookupError, RecursionError:
        sound = False
    if not sound:
        raise CorruptStateError(f"not the manifest of a state: {text!a:.80}")
    return Manifest(shape, entries, quantum)


def tensors_by_path(tree: object) -> dict[Path, Tensor]:
    """Return the tensors of a nested state dict by their key paths. Raises TypeError if it cannot be serialized."""
    shape, tensors = pack(tree)
    return dict(zip(_paths(shape), tensors, strict=True))


def outline(shape: str) -> Iterator[tuple[Path, Any]]:
    """Yield (key path, node) for each container and leaf of `shape`, a state dict's structure as JSON from `pack`.

    For a container the node is its kind, such as `("list",)`. For a leaf it is the parsed JSON: a dict for a tensor.
    """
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
