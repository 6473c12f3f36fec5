"""Plans which rank hashes and sends each piece of a state, and in which collective. All ranks get the same plan."""

import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from coxless._internal.trees.pieces import Piece

EVERYBODY = -1
"""The `receiver` of a message that is broadcast."""
MOST_SOURCES = 8
MOST_RECEIVERS = 8
"""With more receivers than this, a broadcast is faster than a message to each."""
WINDOW_BYTES = 256 << 20
"""The bytes of the state that are hashed between two collectives."""


class Message(NamedTuple):
    """Pieces (chunks of tensors) that go from one rank to another in one buffer. Both ranks are group indices."""

    source: int
    receiver: int
    pieces: tuple[Piece, ...]
    checksums: tuple[int, ...]

    @property
    def nbytes(self) -> int:
        """The size of the message's tensor data in bytes."""
        return sum(piece.nbytes for piece in self.pieces)


def batches(sizes: Iterable[int], most: int) -> Iterator[slice]:
    """Yields slices of consecutive items whose sizes add up to at most `most`. A larger item gets its own slice."""
    first = total = count = 0
    for count, size in enumerate(sizes, start=1):
        if total and total + size > most:
            yield slice(first, count - 1)
            first, total = count - 1, 0
        total += size
    if count:
        yield slice(first, count)


def deal(window: Sequence[Piece], sources: Sequence[int], replicated: Sequence[bool]) -> list[int]:
    """Returns the group index of the rank that hashes and sends each tensor chunk in `window`.

    `replicated[piece.tensor]` says whether all `sources` have the same values in that tensor. If so, the chunk goes to
    the source that was assigned the fewest bytes of `window` so far, and otherwise to the first source.
    """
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
    """Groups the tensor chunks in `window` into messages of at most `most` bytes, ordered so that senders take turns.

    For each chunk, `dealt` has its sender, `checksums` its checksum, and `wanted` the receivers that lack it. Senders
    and receivers are group indices, or `EVERYBODY` for a broadcast. A chunk above `most` bytes gets its own message.
    """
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
    """Pops the messages for the next collective: at most one from each sender, and `quantum` bytes in all.

    They are returned sorted by sender. The first message of the queue is taken even if it is larger.
    """
    taken = [queue.popleft()]
    room = quantum - taken[0].nbytes
    while queue and queue[0].receiver != EVERYBODY and queue[0].nbytes <= room:
        if any(message.source == queue[0].source for message in taken):
            break
        room -= queue[0].nbytes
        taken.append(queue.popleft())
    return sorted(taken, key=lambda message: message.source)
