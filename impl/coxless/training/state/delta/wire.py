"""Moves messages over the group, in collectives that are short however slow the link is.

All participants take part in each, so nobody waits for longer than one takes. What comes lands in a staging buffer,
never in the model: a receive that was given up is aborted in the background, and may complete before that.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence

import torch
from torch import Tensor

from coxless._internal.trees.bits import bytes_of
from coxless.training.group.agreement import exchange_rows
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.delta import schedule
from coxless.training.state.delta.memory import Reserve
from coxless.training.state.delta.schedule import EVERYBODY, Message, aligned

BUFFERS = 2
"""One is filled while the other is read."""
_PACE_EVERY = 16
"""Exchanges, once they have their full size."""

Deliver = Callable[[Message, Tensor], None]


class Wire:
    """One participant's end."""

    def __init__(
        self, group: EpochGroup, device: torch.device | str, quantum: int, room: int, reserve: Reserve
    ) -> None:
        """quantum: bytes of the first collective. room: of the largest exchange."""
        self._group, self._device, self._quantum = group, device, quantum
        self._room, self._reserve = room, reserve
        self._buffers: deque[Tensor] = deque()
        self._nothing = torch.empty(0, dtype=torch.uint8, device=device)
        self._exchanges, self._carried, self._slowest = 0, 0, 0.0

    def carry(self, messages: Iterable[Message], tensors: Mapping[int, Tensor], deliver: Deliver) -> None:
        """Send those messages that are from this participant, and deliver those that have come to it."""
        queue, came = deque(messages), list[tuple[Message, Tensor]]()
        while queue:
            self._pace()
            exchange = schedule.next_exchange(queue, self._quantum)
            self._carried = max(self._carried, min(self._quantum, sum(each.nbytes for each in exchange)))
            sent = next((self._body(each, tensors) for each in exchange if each.source == self._group.index), None)
            mine = [each for each in exchange if self._is_for_me(each)]
            buffer = self._buffer()[: sum(each.nbytes for each in mine)] if mine else None
            for first in range(0, max(each.nbytes for each in exchange), self._quantum):
                began = time.monotonic()
                self._start(exchange, sent, buffer, slice(first, first + self._quantum))
                self._group.finish_earlier()  # the link never idles
                self._slowest = max(self._slowest, time.monotonic() - began)
                self._group.progressed()
                while came:
                    deliver(*came.pop())
            if buffer is not None:
                came = list(zip(mine, buffer.split([each.nbytes for each in mine]), strict=True))
        self._drain()
        while came:
            deliver(*came.pop())

    def _drain(self) -> None:
        began = time.monotonic()
        self._group.finish()
        self._slowest += time.monotonic() - began

    def _is_for_me(self, message: Message) -> bool:
        return message.receiver in (self._group.index, EVERYBODY) and message.source != self._group.index

    def _start(self, exchange: Sequence[Message], sent: Tensor | None, buffer: Tensor | None, part: slice) -> None:
        group = self._group
        output, input = (self._nothing if each is None else each[part] for each in (buffer, sent))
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
        if len(parts[0]) == message.nbytes and message.receiver != EVERYBODY:
            return parts[0]
        body, first = self._buffer()[: message.nbytes].zero_(), 0
        for part in parts:
            body[first : first + len(part)].copy_(part)
            first += aligned(len(part))
        return body

    def _buffer(self) -> Tensor:
        if len(self._buffers) < BUFFERS:
            self._buffers.append(self._reserve.take((self._room,), torch.uint8, self._device))
        else:
            self._buffers.rotate()
        return self._buffers[-1]

    def _pace(self) -> None:
        """Agree on the size of the next collectives, by how long the last ones took."""
        if self._exchanges and (self._quantum < schedule.LARGEST_QUANTUM or not self._exchanges % _PACE_EVERY):
            self._drain()
            rows, _ = exchange_rows(self._group, [self._slowest / self._group.timeout], device=self._device)
            self._quantum = schedule.next_quantum(self._quantum, self._carried, max(rows)[0])
            self._carried, self._slowest = 0, 0.0
        self._exchanges += 1
