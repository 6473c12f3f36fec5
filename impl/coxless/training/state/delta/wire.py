"""Sends the messages of a delta transfer over the process group.

Data is received into a staging buffer, never into the model: an abandoned receive is aborted in the background, and may
still complete before that.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from coxless._internal.trees.bits import bytes_of
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.delta import schedule
from coxless.training.state.delta.memory import Reserve
from coxless.training.state.delta.schedule import EVERYBODY, Message
from coxless.training.state.pace import Pace

BUFFERS = 2
"""The number of staging buffers. One is filled while the other is read."""

Deliver = Callable[[Sequence[Message], Tensor], None]
"""A callback that gets received messages, and their concatenated bytes."""


class Wire:
    """One rank's sending and receiving of the messages of a delta transfer, with its staging buffers."""

    def __init__(self, group: EpochGroup, device: torch.device | str, room: int, reserve: Reserve) -> None:
        """Prepares to send and receive the messages of a delta transfer, without allocating staging buffers yet.

        `room` is the size of each staging buffer in bytes, and must hold the data of any one collective. The buffers
        come from `reserve`, the preallocated memory, when they are first needed.
        """
        self._group, self._device, self._room, self._reserve = group, device, room, reserve
        self._buffers: deque[Tensor] = deque()
        self._nothing = torch.empty(0, dtype=torch.uint8, device=device)

    def carry(self, messages: Iterable[Message], tensors: Mapping[int, Tensor], deliver: Deliver, pace: Pace) -> None:
        """Send and receive the tensor chunks that the receivers lack. All ranks call it with the same `messages`.

        Args:
            messages: Which tensor chunks go from which rank to which.
            tensors: The tensors that this rank sends from, by their index in the manifest.
            deliver: Called with each batch of messages that this rank has received, which may be empty, and their
                concatenated bytes. These are in a staging buffer that is reused after the call.
            pace: Sizes and runs the collectives. The transfer stops early once no rank needs more data.
        """
        queue = deque(messages)
        while queue and pace.is_wanted:
            exchange = schedule.next_exchange(queue, pace.quantum)
            sent = next((self._body(each, tensors) for each in exchange if each.source == self._group.index), None)
            mine = [each for each in exchange if self._is_for_me(each)]
            buffer = self._buffer()[: sum(each.nbytes for each in mine)] if mine else self._nothing
            start = partial(self._start, exchange, sent, buffer)
            pace.carry(sum(each.nbytes for each in exchange), start, partial(deliver, mine, buffer))
        pace.finish()

    def _is_for_me(self, message: Message) -> bool:
        return message.receiver in (self._group.index, EVERYBODY) and message.source != self._group.index

    def _start(self, exchange: Sequence[Message], sent: Tensor | None, buffer: Tensor, part: slice) -> None:
        """Start the broadcast or all-to-all for the byte range `part` of the messages in `exchange`.

        `sent` has the bytes that this rank sends, or is None. `buffer` receives this rank's incoming bytes. Only an
        exchange of a single message is ever split into several ranges.
        """
        group = self._group
        output, input = buffer[part], self._nothing if sent is None else sent[part]
        if exchange[0].receiver == EVERYBODY:
            group.start_broadcast(output if sent is None else input, exchange[0].source)
            return
        incoming, outgoing = [0] * group.size, [0] * group.size
        for message in exchange:
            if message.receiver == group.index:
                incoming[message.source] = len(range(message.nbytes)[part])
            if message.source == group.index:
                outgoing[message.receiver] = len(input)
        group.start_all_to_all(output, input, incoming, outgoing)

    def _body(self, message: Message, tensors: Mapping[int, Tensor]) -> Tensor:
        parts = [bytes_of(tensors[piece.tensor][piece.place]).to(self._device) for piece in message.pieces]
        # A broadcast may write into its source, too.
        if len(parts) == 1 and message.receiver != EVERYBODY:
            return parts[0]
        body = self._buffer()[: message.nbytes]
        for part, room in zip(parts, body.split([*map(len, parts)]), strict=True):
            room.copy_(part)
        return body

    def _buffer(self) -> Tensor:
        if len(self._buffers) < BUFFERS:
            self._buffers.append(self._reserve.take((self._room,), torch.uint8, self._device))
        else:
            self._buffers.rotate()
        return self._buffers[-1]
