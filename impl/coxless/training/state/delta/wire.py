"""Moves messages over the group.

What comes lands in a staging buffer, never in the model: a receive that was given up is aborted in the background, and
may complete before that.
"""

from __future__ import annotations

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
"""One is filled while the other is read."""

Deliver = Callable[[Sequence[Message], Tensor], None]
"""Takes messages, and their bytes one after the other."""


class Wire:
    """One participant's end."""

    def __init__(self, group: EpochGroup, device: torch.device | str, room: int, reserve: Reserve) -> None:
        """room: bytes of the largest exchange."""
        self._group, self._device, self._room, self._reserve = group, device, room, reserve
        self._buffers: deque[Tensor] = deque()
        self._nothing = torch.empty(0, dtype=torch.uint8, device=device)

    def carry(self, messages: Iterable[Message], tensors: Mapping[int, Tensor], deliver: Deliver, pace: Pace) -> None:
        """Send those messages that are from this participant, and deliver those that have come to it."""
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
        """part: all of the exchange, unless that is a single message."""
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
