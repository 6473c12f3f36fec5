"""Writes one checkpoint file of `DataParallel`, and reads any part of its tensors with a checksum.

`outline` gives a file's state with a `Stored` in place of each tensor. That can be merged with other files and cut
anew, before `read` fetches only the bytes that it needs.

Format:
    A file is a `torch.save` of a dictionary, without the CRCs of a zip file. Besides the training state it has:

    - `format`: 2. Up to release 0.8.0 it is 1, with only a `digest` that covers each tensor's SHA-256.
    - `checksums`: for each tensor, in the file's order, the XXH3 of each row-major piece of at most 8 MiB.
    - `digest`: a SHA-256 of all other entries, with the dtype and shape in place of each tensor.
    - `non_finite`: the number of NaNs in trained parameters, and of NaNs and infinities in all and in the optimizer.
"""

import hashlib
import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import repeat
from pathlib import Path
from typing import IO, Any

import torch
from torch import Tensor

from coxless._internal.pytorch import serialization
from coxless._internal.trees.bits import memory_of
from coxless._internal.trees.packing import digest_of, pack
from coxless._internal.trees.pieces import checksum, cut, pieces_of
from coxless.errors import CheckpointError, CoxlessError
from coxless.storage.files import Place
from coxless.training.restart.mount import COMPUTING, SLOW, InPieces, doing
from coxless.training.restart.places import OutageError, as_outage

FORMAT = 2
"""The version of the files. Increase it when earlier versions of this library could misread a file."""
CHANGED = "changed_after_loop"
"""The key, in a saved or sent state dict, of the model's tensors that the script has changed since its last loop."""
_PIECE = 8 << 20

Tree = dict[str, Any]
Box = tuple[range, ...]
"""A range of indices for each dimension."""


@dataclass(frozen=True)
class Block:
    """A tensor in a file, as one box of a `Stored`."""

    path: Place
    start: int
    """The position of its first element in the file, in bytes."""
    dtype: torch.dtype
    box: Box
    stride: tuple[int, ...]
    is_conj: bool = False
    is_neg: bool = False
    checksums: list[int] = field(default_factory=list, compare=False)

    def moved(self, offsets: Iterable[int]) -> Block:
        """Return the block with its box shifted."""
        return replace(self, box=_shifted(self.box, offsets))

    def pieces(self) -> Iterator[Box]:
        """Yield the boxes that have a checksum each."""
        for piece in cut(0, self.dtype, _shape(self.box), _PIECE):
            parts = (slice(each, each + 1) if isinstance(each, int) else each for each in piece.place)
            yield *(whole[part] for whole, part in zip(self.box, parts, strict=False)), *self.box[len(piece.place) :]


@dataclass(frozen=True)
class Stored:
    """A tensor that is not read yet. Its blocks may reach beyond its shape."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    blocks: tuple[Block, ...]

    @property
    def nbytes(self) -> int:
        """The size that it will have in memory."""
        return math.prod(self.shape) * int(self.dtype.itemsize)


def write(content: Mapping[str, Any], file: IO[bytes], name: str) -> None:
    """Write a tree with its format and checksums to the file of this name. Raises OSError."""
    doing("checking the state", COMPUTING)
    content = {**content, "format": FORMAT, "checksums": _checksums(content)}
    content["digest"] = digest_of(content, repeat(""))
    doing(f"writing {name}", SLOW)
    try:
        serialization.save(content, InPieces(file, name))
    except RuntimeError as error:  # torch raises it for a file that cannot be written
        cause = error.__context__
        raise (cause if isinstance(cause, OSError) else OSError(str(error).partition("\n")[0])) from None
    doing(f"flushing {name}", SLOW)


def content_digest(tree: object) -> str:
    """Return a hash of all that a tree of tensors holds."""
    return digest_of(tree, map(str, _checksums(tree)))


def _checksums(tree: object) -> list[list[int]]:
    return [[*map(checksum, pieces_of(each, _PIECE))] for each in pack(tree)[1]]


def outline(path: Place, *, quick: bool = False) -> Tree:
    """Load and verify a file, except for its tensors. Of format 1, which only has one digest, these are verified too.

    With `quick`, a file of format 1 is not verified, and its tensors cannot be read.

    Raises:
        CheckpointError: The storage fails, or the format is newer. Any other error means damage.
    """
    blocks: list[Block] = []

    def stored(like: Tensor) -> Stored:
        start, box = serialization.offset_of(like), tuple(map(range, like.shape))
        blocks.append(Block(path, start, like.dtype, box, like.stride(), like.is_conj(), like.is_neg()))
        return Stored(like.dtype, tuple(like.shape), (blocks[-1],))

    with _opened(path) as file:
        try:
            saved: Tree = serialization.mapped(serialization.load_without_data(file), Tensor, stored)
            is_newer = saved["format"] > FORMAT
        except MemoryError, OSError:
            raise
        except Exception as error:  # torch's own text would advise to unpickle the file
            raise ValueError(f"{_named(path)} is cut off, or is no checkpoint") from error
        if is_newer:
            raise CheckpointError(
                f"a later version of coxless has written {path} (format {saved['format']}; this version reads formats "
                f"up to {FORMAT}). Install that version, or give another folder"
            )
        if saved["format"] > 1:
            hashes: Iterable[str] = repeat("")
            for block, checksums in zip(blocks, saved["checksums"], strict=True):
                block.checksums.extend(checksums)
        elif quick:
            return saved
        else:
            hashes = [_sha256(file, each) for each in blocks]
    shapes = serialization.mapped(saved, Stored, lambda each: _empty((), each.dtype).expand(each.shape))
    if digest_of({name: each for name, each in shapes.items() if name != "digest"}, hashes) != saved["digest"]:
        raise ValueError(f"{_named(path)} does not match its digest")
    saved.pop("checksums", None)
    return saved


def _sha256(file: InPieces, block: Block) -> str:
    """Return the hash of a tensor in format 1, and give its block the checksums by which it is read."""
    digest = hashlib.sha256()
    for box in block.pieces():
        digest.update(memory_of(piece := _fetch(file, block, box)))
        block.checksums.append(checksum(piece))
    return digest.hexdigest()


def read(tree: Any) -> Any:
    """Return an outline with its tensors, on the CPU. Besides them it needs memory for one piece. Raises as `outline`.

    Tied tensors stay tied. A subclass of Tensor stays a dictionary, for `serialization.with_subclasses`.
    """
    tensors = {each: _empty(each.shape, each.dtype) for each in leaves(tree)}
    _read_into(tensors)
    return serialization.mapped(tree, Stored, tensors.__getitem__)


def verify(tree: Any) -> None:
    """Compare all tensors of an outline with their checksums, without keeping them. Raises as `outline`."""
    _read_into(dict.fromkeys(leaves(tree)))


def leaves(tree: Any) -> list[Stored]:
    """Return the distinct tensors of an outline."""
    found: dict[Stored, Stored] = {}
    serialization.mapped(tree, Stored, lambda each: found.setdefault(each, each))
    return list(found)


def _read_into(tensors: Mapping[Stored, Tensor | None]) -> None:
    """Read each file once, from its start to its end, and skip the pieces that no tensor needs."""
    wanted: dict[Place, list[tuple[Block, Box, Tensor | None]]] = defaultdict(list)
    for stored, tensor in tensors.items():
        for block in stored.blocks:
            if all(box := overlap(block.box, tuple(map(range, stored.shape)))):
                wanted[block.path].append((block, box, tensor))
    for path, parts in wanted.items():
        with _opened(path) as file:
            for block, box, tensor in sorted(parts, key=lambda each: each[0].start):
                for piece, expected in zip(block.pieces(), block.checksums, strict=True):
                    if all(part := overlap(piece, box)):
                        target = None if tensor is None else tensor[_slices(part)]
                        came = _fetch(file, block, piece, target if part == piece else None)
                        if checksum(came) != expected:
                            raise ValueError(f"a tensor in {_named(path)} does not match its checksum")
                        if target is not None and came is not target:
                            target.copy_(came[_slices(_shifted(part, (-each.start for each in piece)))])


def _fetch(file: InPieces, block: Block, box: Box, room: Tensor | None = None) -> Tensor:
    """Read a box of a block, straight into `room` if their layouts allow that."""
    shape, stride = _shape(box), block.stride
    first = sum((part.start - whole.start) * step for part, whole, step in zip(box, block.box, stride, strict=True))
    if room is None or not room.is_contiguous() or room.stride() != stride or block.is_conj or block.is_neg:
        flat = _empty((1 + sum((size - 1) * step for size, step in zip(shape, stride, strict=True)),), block.dtype)
        room = flat.as_strided(shape, stride)
    else:
        flat = room
    file.seek(block.start + first * block.dtype.itemsize)
    if file.readinto(memoryview(memory_of(flat)).cast("B")) != flat.nbytes:
        raise ValueError(f"{_named(block.path)} is cut off")
    room = room.conj() if block.is_conj else room
    return -room if block.is_neg else room


@contextmanager
def _opened(path: Place) -> Iterator[InPieces]:
    doing(f"opening {path.name}")
    with as_outage(path), path.open("rb") if isinstance(path, Path) else path.reading() as file:
        pieces = InPieces(file, path.name)
        try:
            yield pieces
        finally:
            if pieces.failure is not None:
                raise OutageError(f"{path} cannot be read: {pieces.failure}") from None
    doing("checking the state", COMPUTING)


def unless_damaged[T](work: Callable[[], T]) -> tuple[T | None, str]:
    """Return the result of a read and "", or None and what is damaged. An outage is raised, since it proves nothing."""
    try:
        return work(), ""
    except CoxlessError, MemoryError:
        raise
    except FileNotFoundError as error:
        return None, f"{error.filename or error} is missing"
    except Exception as error:  # noqa: BLE001  (damage can cause any error)
        return None, str(error).partition("\n")[0] or type(error).__name__


def overlap(one: Box, other: Box) -> Box:
    """Return the indices that are in both. A range in it is empty if there are none."""
    return tuple(range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(one, other, strict=True))


def _named(path: Place) -> str:
    """The name of a file, with that of its shard's folder."""
    return re.sub(r".*?/(shard-\d+-of-\d+/)?(frozen/)?([^/]*)$", r"\1\2\3", f"/{path}", flags=re.DOTALL)


def _shifted(box: Box, offsets: Iterable[int]) -> Box:
    return tuple(range(each.start + by, each.stop + by) for each, by in zip(box, offsets, strict=True))


def _shape(box: Box) -> tuple[int, ...]:
    return tuple(map(len, box))


def _slices(box: Box) -> tuple[slice, ...]:
    return tuple(slice(each.start, each.stop) for each in box)


def _empty(shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
    return torch.empty(shape, dtype=dtype, device="cpu")
