"""Who hashes and sends which piece, and in which collective. Pure: all participants compute the same."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from coxless._internal.trees.pieces import Piece

EVERYBODY = -1
"""As a receiver: the message is broadcast."""
MOST_SOURCES = 8
MOST_RECEIVERS = 8
"""With more, a broadcast is quicker than a message to each."""
WINDOW_BYTES = 256 << 20
"""So much is hashed between two collectives."""


class Message(NamedTuple):
    """Pieces that travel together, one after the other."""

    source: int
    receiver: int
    pieces: tuple[Piece, ...]
    checksums: tuple[int, ...]

    @property
    def nbytes(self) -> int:
        """Its length."""
        return sum(piece.nbytes for piece in self.pieces)


def batches(sizes: Iterable[int], most: int) -> Iterator[slice]:
    """Cuts a sequence into runs whose sizes add up to `most` at most. A larger item is a run of its own."""
    first = total = count = 0
    for count, size in enumerate(sizes, start=1):
        if total and total + size > most:
            yield slice(first, count - 1)
            first, total = count - 1, 0
        total += size
    if count:
        yield slice(first, count)


def deal(window: Sequence[Piece], sources: Sequence[int], replicated: Sequence[bool]) -> list[int]:
    """The source of each piece: the one with the least to do. Only the first has a tensor that is not replicated."""
    load = dict.fromkeys(sources, 0)
    dealt = []
    for piece in window:
        source = min(load, key=load.__getitem__) if replicated[piece.tensor] else sources[0]
        load[source] += piece.nbytes
        dealt.append(source)
    return dealt


def messages(
    window: Sequence[Piece],
    dealt: Sequence[int],
    checksums: Sequence[int],
    wanted: Sequence[Sequence[int]],
    most: int,
) -> list[Message]:
    """What has to be sent, the sources taking turns. wanted: the receivers of each piece. most: bytes of a message."""
    routes: dict[tuple[int, int], list[int]] = {}
    for at, (source, receivers) in enumerate(zip(dealt, wanted, strict=True)):
        for receiver in receivers:
            routes.setdefault((source, receiver), []).append(at)
    queues: dict[int, list[Message]] = {}
    for (source, receiver), places in routes.items():
        places.sort(key=lambda at: window[at].nbytes > most // 2)  # a piece that travels alone is sent without a copy
        for run in batches((window[at].nbytes for at in places), most):
            pieces, sums = tuple(window[at] for at in places[run]), tuple(checksums[at] for at in places[run])
            queues.setdefault(source, []).append(Message(source, receiver, pieces, sums))
    return [message for turn in itertools.zip_longest(*queues.values()) for message in turn if message is not None]


def next_exchange(queue: deque[Message], quantum: int) -> list[Message]:
    """Takes the messages of one all-to-all, by source: one of each at most, and `quantum` bytes unless it is one."""
    taken = [queue.popleft()]
    room = quantum - taken[0].nbytes
    while queue and queue[0].receiver != EVERYBODY and queue[0].nbytes <= room:
        if any(message.source == queue[0].source for message in taken):
            break
        room -= queue[0].nbytes
        taken.append(queue.popleft())
    return sorted(taken, key=lambda message: message.source)
