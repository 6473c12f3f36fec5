"""The values that large tensors had at the last savepoint.

A savepoint only refers to them. They are copied just before a write that is announced, such as the optimizer's step,
and the next savepoint drops the copies. So no second model lives through the forward pass.

Other writes are noticed afterwards: by torch's version counters, by a few elements of each parameter, and now and then
by a checksum. Such a tensor is copied at each savepoint from then on. A fault right after the first write finds the
savepoint torn.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import cached_property
from itertools import chain, compress
from operator import attrgetter, ne
from typing import NamedTuple

import torch
from torch import Tensor

from coxless.training.elastic.buffers import local
from coxless.training.state.delta.probes import PERIOD, Place, probe_of, turns
from coxless.training.state.delta.rooms import copies_of, room_like

_VERSION = attrgetter("_version")
_SAMPLED = 8
"""Elements. They show a write through `.data` that changes most of a tensor, as an average or a swap does."""


class Plan:
    """Which tensors a savepoint copies at once, and how it watches the others.

    Savepoints share it for as long as the tensors keep their memory: a model has hundreds, and a line of Python for
    each would cost more than the copying.
    """

    def __init__(self, tensors: Iterable[Tensor], at_once: set[int], suspects: Iterable[int]) -> None:
        """at_once, suspects: ids. A suspect may be written through `.data`."""
        self.tensors = {id(each): each for each in tensors}
        with torch.inference_mode(False):
            self.memory = {key: local(each).detach() for key, each in self.tensors.items()}
            """It keeps the old values if the script assigns to `.data`."""
            self.rooms = {key: room_like(self.memory[key]) for key in at_once}
        self.sources = [self.memory[key] for key in self.rooms]
        self.watched = self.tensors.keys() - at_once
        self.counted = {key: self.tensors[key] for key in self.watched if not self.tensors[key].is_inference()}
        """Those that have a version counter."""
        groups: dict[object, dict[int, Tensor]] = defaultdict(dict)
        for key in self.watched.intersection(suspects):
            if type(memory := self.memory[key]) is Tensor and memory.numel():
                sample = _sample(memory)
                groups[sample.device, sample.dtype, sample.shape][key] = sample
        self.samples = list(groups.values())

    @cached_property
    def _turns(self) -> dict[int, list[tuple[int, Place]]]:
        suspects = set(chain.from_iterable(self.samples))
        return turns({key: each for key, each in self.memory.items() if key in suspects})

    def probed(self, number: int, *, everything: bool) -> Iterable[tuple[int, Place]]:
        """The pieces of the suspects that the savepoint with this number takes checksums of."""
        return chain.from_iterable(self._turns.values()) if everything else self._turns.get(number % PERIOD, ())


class Unchanged(NamedTuple):
    """Tensors of a plan in which checksums have just found no write. The next savepoint need not read them again."""

    plan: Plan
    sums: list[tuple[int, Tensor, int | Tensor]]
    """The tensor's id, a piece of it, and that piece's checksum."""
    copies: dict[int, Tensor]


class Undo:
    """The tensors of a plan, by their ids, as they were when this was made. It voids the plan's last one."""

    def __init__(self, plan: Plan, probed: Iterable[tuple[int, Place]], known: Unchanged | None = None) -> None:
        """probed: the pieces to take checksums of. known: from the last savepoint, if both probe everything."""
        known = known if known is not None and known.plan is plan else Unchanged(plan, [], {})
        self._plan, self._copies = plan, plan.rooms | known.copies
        if plan.rooms:
            torch._foreach_copy_(list(plan.rooms.values()), plan.sources)
        self._unannounced = set(plan.watched)
        self._versions = list(map(_VERSION, plan.counted.values()))
        self._written: set[int] = set()
        self._torn: set[int] = set()
        self._samples = list(map(_gathered, plan.samples))
        summed = {key for key, _, _ in known.sums}
        pieces = [(key, plan.memory[key][place]) for key, place in probed if key not in summed]
        self._sums = known.sums + [(key, piece, probe_of(piece)) for key, piece in pieces]

    def copy(self, keys: Iterable[int], *, to_host: bool = False) -> None:
        """Copy these tensors now, unless they are copied or unknown. to_host: spare the accelerator's memory."""
        new = list(self._unannounced.intersection(keys).difference(self._copies))
        if sources := [self._plan.memory[key] for key in new]:
            self._copies.update(zip(new, copies_of(sources, "cpu" if to_host else None), strict=True))

    def announce(self, keys: Iterable[int], *, to_host: bool = False) -> None:
        """These tensors are about to be written: `copy` them, and watch them no longer."""
        if self._unannounced and (new := self._unannounced.intersection(keys)):
            self._look(new)
            self.copy(new, to_host=to_host)
            self._unannounced -= new

    def written(self) -> set[int]:
        """The tensors that were written without an announcement, or before it."""
        if self._unannounced:
            self._look(self._unannounced)
        return self._written

    def unchanged(self) -> Unchanged:
        """Call it right after `written`, and only if everything was probed."""
        sums = [each for each in self._sums if each[0] in self._unannounced and each[0] not in self._written]
        return Unchanged(self._plan, sums, {key: self._copies[key] for key, _, _ in sums if key in self._copies})

    def torn(self) -> set[int]:
        """Those of them whose old values are gone."""
        self.written()
        return self._torn

    def value(self, tensor: Tensor) -> Tensor:
        """The old value of a tensor that is not torn. Of a DTensor, that of its local shard."""
        return self._copies.get(id(tensor), self._plan.memory[id(tensor)])

    def _look(self, keys: set[int]) -> None:
        plan = self._plan
        found = set(compress(plan.counted, map(ne, map(_VERSION, plan.counted.values()), self._versions)))
        for group, then in zip(plan.samples, self._samples, strict=True):
            if not keys.isdisjoint(group):
                found.update(compress(group, (_gathered(group) != then).any(dim=1).tolist()))
        found.update(key for key, piece, then in self._sums if key in keys and probe_of(piece) != then)
        found &= keys
        self._written |= found
        self._torn |= found.difference(self._copies)


def _sample(memory: Tensor) -> Tensor:
    """A view of a few elements from the middle."""
    span = 1 + sum((size - 1) * stride for size, stride in zip(memory.shape, memory.stride(), strict=True))
    length = min(span, _SAMPLED)
    return memory.as_strided((length,), (1,), memory.storage_offset() + (span - length) // 2)


def _gathered(samples: Mapping[int, Tensor]) -> Tensor:
    return torch.cat(list(samples.values())).view(torch.uint8).view(len(samples), -1)
