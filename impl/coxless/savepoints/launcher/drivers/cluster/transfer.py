"""Copies slots from another machine. A tensor whose bytes are on this one already is neither sent nor kept twice."""

import os
import threading
import weakref
from collections.abc import Callable
from functools import partial
from itertools import chain, zip_longest
from typing import NamedTuple

import numpy as np
import xxhash

from coxless._internal.codec import Decoder, Json, encode, message
from coxless.errors import CorruptStateError
from coxless.launcher.records import Machine
from coxless.launcher.wire import Answer, Check, Wire
from coxless.savepoints.frozen import write_at
from coxless.savepoints.images import Bases, Extent, File, Held, Image
from coxless.savepoints.launcher.drivers.cluster import striping
from coxless.savepoints.progress import count, expect
from coxless.savepoints.slots import ALIGNMENT, BASE, Base, Stored

_WORTH_A_DIGEST = 16 << 10
_CACHED = 256 << 10
"""Bytes."""


class Piece(NamedTuple):
    """A tensor in a slot that another machine may have, too."""

    offset: int
    length: int
    digest: str


@message
class Describe:
    """Asks for a `Description` of a rank's slot of a savepoint."""

    number: int
    rank: int


@message
class Description:
    """The bytes of a slot, and its tensors that need not be sent to a machine which has them."""

    size: int
    pieces: tuple[Piece, ...]
    base: Base | None


@message
class Read:
    """Asks for raw bytes of a rank's slot, by offset and length."""

    number: int
    rank: int
    spans: tuple[tuple[int, int], ...]


_decode = Decoder(Describe, Description, Read)


class Transfers:
    """Both sides of a copy. Any thread may call its methods, which raise OSError or CorruptStateError."""

    def __init__(self, bases: Bases | None = None) -> None:
        """bases: those of this machine, which are not fetched again."""
        self._bases = bases or Bases()
        self._pieces: weakref.WeakKeyDictionary[Image, list[Piece]] = weakref.WeakKeyDictionary()
        self._hashing = threading.Lock()

    def answer(self, held: Held | None, fields: Json) -> Answer:
        """Answer `Describe` or `Read`. held: what is here of the savepoint that is meant."""
        call: Describe | Read = _decode(fields)
        if held is None or (image := held.slot(call.rank)) is None:
            raise ConnectionError("it no longer has that savepoint")
        if isinstance(call, Describe):
            return encode(Description(image.size, tuple(self._pieces_of(image, held.saved.ranks)), image.base)), ()
        return {}, [extent for span in call.spans for extent in image.cut(*span)]

    def pull(
        self,
        wire: Wire,
        peer: Machine,
        held: Held,
        ranks: range,
        allocate: Callable[[int | None, int], int],
        check: Check,
    ) -> list[Image]:
        """Fetch the slots of these ranks.

        Args:
            wire: This launcher's.
            peer: A machine that has them.
            held: What is here of their savepoint.
            ranks: One part.
            allocate: Gives the descriptor of a file, for the nth of the ranks and a number of bytes. With None it is
                a new one, for a base.
            check: See `Check`.
        """
        here = {
            (piece.length, piece.digest): next(image.cut(piece.offset, piece.length))
            for images in list(held.parts.values())
            for image in images
            for piece in self._pieces_of(image, held.saved.ranks)
        }
        images, reads = [], []
        bases: dict[Base, tuple[int, File | None]] = {}
        for rank in ranks:
            described: Description = _decode(wire.call(peer, encode(Describe(held.saved.number, rank)), check))
            if described.base:
                bases.setdefault(described.base, (rank, self._bases.get(described.base)))
            pieces = list(described.pieces)
            known = [each for each in pieces if each[1:] in here]
            # Each span begins on a multiple of the alignment, so that the tensors keep theirs in the file.
            ends = [0, *(each.offset + each.length for each in known)]
            stops = [*(each.offset for each in known), described.size]
            spans = [
                (end - end % ALIGNMENT, stop - end + end % ALIGNMENT) for end, stop in zip(ends, stops, strict=True)
            ]
            reads.append((rank, pieces, known, ends, spans))
        new = {base: File(allocate(None, base.size)) for base, (_, file) in bases.items() if file is None}
        expect(sum(length for *_, spans in reads for _, length in spans) + sum(base.size for base in new))
        files = [File(allocate(nth, sum(length for _, length in spans))) for nth, (*_, spans) in enumerate(reads)]
        calls = [
            _calls(wire, peer, Read(held.saved.number, rank, tuple(spans)), partial(_write, file))
            for file, (rank, *_, spans) in zip(files, reads, strict=True)
        ]
        calls += [
            _calls(wire, peer, Read(held.saved.number, bases[base][0], ((BASE, base.size),)), partial(_write, file))
            for base, file in new.items()
        ]
        # The files take turns, since the kernel lets one thread at a time write to each.
        striping.run(filter(None, chain.from_iterable(zip_longest(*calls))), check)
        found = {base: file or self._bases.add(base, new[base]) for base, (_, file) in bases.items()}
        for file, (_, pieces, known, ends, spans) in zip(files, reads, strict=True):
            extents, position = [], 0
            for (start, length), end, piece in zip(spans, ends, [*known, None], strict=True):
                extents.append(Extent(file, position + end - start, start + length - end))
                extents += [here[piece[1:]]] if piece else []
                position += length
            images.append(Image([each for each in extents if each.length], held.saved.number, found.get))
            self._pieces[images[-1]] = pieces
        return images

    def _pieces_of(self, image: Image, world_size: int) -> list[Piece]:
        with self._hashing:
            if image not in self._pieces:
                buffer = memoryview(bytearray(_CACHED))
                self._pieces[image] = sorted(
                    Piece(each.offset, each.nbytes, _digest(next(image.cut(each.offset, each.nbytes)), buffer))
                    for each in image.index.tensors.values()
                    if each.offset is not None and each.nbytes >= _WORTH_A_DIGEST and not _is_unique(each, world_size)
                    if not each.in_base
                )
            return self._pieces[image]


def fill(
    wire: Wire,
    peer: Machine,
    check: Check,
    number: int,
    rank: int,
    offset: int,
    buffer: memoryview,
    on_bytes: Callable[[int], object] = int,
) -> None:
    """Copy bytes of a rank's slot from a peer. on_bytes: gets the size of each piece. Raises OSError."""

    def write(piece: memoryview, position: int) -> None:
        on_bytes(len(piece))
        buffer[position : position + len(piece)] = piece

    striping.run(_calls(wire, peer, Read(number, rank, ((offset, len(buffer)),)), write), check)


def _calls(wire: Wire, peer: Machine, read: Read, write: Callable[..., None]) -> list[Callable[[Check], None]]:
    """One call for each stripe of a read. write: gets each piece, and its position among the bytes of the read."""

    def call(position: int, spans: tuple[striping.Span, ...], check: Check) -> None:
        def sink(piece: memoryview) -> None:
            nonlocal position
            write(piece, position)
            position += len(piece)

        wire.call(peer, encode(Read(read.number, read.rank, spans)), check, sink=sink)

    return [partial(call, *stripe) for stripe in striping.stripes(read.spans)]


def _write(file: File, piece: memoryview, position: int) -> None:
    """Write without a mapping, whose page faults would take longer than the copy."""
    count(len(piece))
    write_at(file.descriptor, piece, position)


def _is_unique(stored: Stored, world_size: int) -> bool:
    """Whether it is a shard that no other rank has."""
    division = stored.dtensor
    return bool(division and ["Replicate"] not in division["placements"] and np.size(division["mesh"]) == world_size)


def _digest(extent: Extent, buffer: memoryview) -> str:
    hasher, end = xxhash.xxh3_128(), extent.offset + extent.length
    for position in range(extent.offset, end, len(buffer)):
        piece = buffer[: end - position]
        if os.preadv(extent.file.descriptor, [piece], position) < len(piece):
            raise CorruptStateError("a slot was cut short")
        hasher.update(piece)
    return hasher.hexdigest()
