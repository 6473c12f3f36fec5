"""The same global batches for another number of ranks.

The script's sampler is run once for each rank of the layout, with the numbers that it had there. The batches of one
update are joined and cut anew. So neither the batch size that the script computes now matters, nor how a subclass
orders its samples.
"""

import copy
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice, pairwise
from typing import Any

from coxless._internal.trees.generators import is_generator
from coxless.savepoints.rank.loading.anatomy import inner_sampler
from coxless.savepoints.rank.loading.sources import Generators, State, differing, numbers_of, set_numbers
from coxless.savepoints.rank.loading.tape import digest

_RANK_AND_SIZE = (("rank", "num_replicas"), ("rank", "world_size"), ("process_index", "num_processes"))
_PROBED = 8
"""Batches."""


def named(samplers: Sequence[Any]) -> dict[str, Any]:
    """Return the samplers of a chain by the names that they have in a state."""
    return {f"sampler{depth}": sampler for depth, sampler in enumerate(samplers)}


def layout_of(samplers: Sequence[Any], size: int) -> State:
    """Return how these samplers divide the data among `size` ranks. "rank" is None if they do not tell."""
    numbers = {path: value for path, value in numbers_of(named(samplers)).items() if not path.endswith("epoch")}
    ranks = (
        f"{name}.{rank}"
        for name in named(samplers)
        for rank, count in _RANK_AND_SIZE
        if f"{name}.{rank}" in numbers and numbers.get(f"{name}.{count}") == size
    )
    kinds = [type(sampler).__name__ for sampler in samplers]
    return {"size": size, "rank": next(ranks, None), "numbers": numbers, "kinds": kinds}


def data_parallel_place(samplers: Sequence[Any], rank: int, size: int) -> tuple[int, int]:
    """Return rank and size as the samplers have them: the ranks of a tensor-parallel group count as one."""
    for sampler in samplers:
        for names in _RANK_AND_SIZE:
            own, count = (getattr(sampler, "__dict__", {}).get(name) for name in names)
            if type(own) is int and type(count) is int and 0 <= own < count and size % count == 0:
                return own, count
    return rank, size


def share(batch: Sequence[Any], rank: int, size: int) -> list[Any]:
    """Return one of `size` parts whose lengths differ by at most 1. No part is empty: a sample is repeated instead."""
    return list(batch[len(batch) * rank // size : len(batch) * (rank + 1) // size]) or [batch[rank % len(batch)]]


class Resplit:
    """A batch sampler that gives one rank its share of the global batches of a layout."""

    def __init__(
        self, samplers: Sequence[Any], layout: State, own: State, rank: int, warn: Callable[..., None]
    ) -> None:
        """layout: the one to keep. own: that of `samplers`."""
        self._samplers, self._layout, self._warn = samplers, layout, warn
        self._rank, self._size = rank, own["size"]
        self._numbers = differing(layout["numbers"], own["numbers"])
        self._alike = layout["rank"] is not None and layout["kinds"] == own["kinds"]
        self.known: tuple[int, int, int | None] | None = None
        """A batch of the next pass as a rank of the layout had it: its number, that rank, and its digest."""
        self.growth: float = layout["size"] / self._size
        """The factor by which a rank's batch has grown."""
        self.weighted = False
        """Whether the caller makes up for uneven shares, by `share_of`."""
        self._samples: dict[int, int] = {}

    def share_of(self, number: int) -> tuple[int, float]:
        """Return how many samples of a global batch are this rank's alone, and that as a multiple of the mean."""
        samples = self._samples[number]
        own = samples * (self._rank + 1) // self._size - samples * self._rank // self._size
        return own, own * self._size / samples

    def global_batch(self) -> int | None:
        """Return the samples of the first update; None if the sampler ignores its attributes or gives no lists."""
        if not self._alike:
            return None
        with (Generators.of_process(device=True) | Generators.within(named(self._samplers))).kept():
            updates = list(islice(self._updates([self._copy(rank) for rank in range(self._layout["size"])]), _PROBED))
        if not updates or not all(isinstance(batch, list | tuple) for batch in updates[0]):
            return None
        # A sampler that asks torch.distributed for its rank gives the same to all copies.
        if self._layout["size"] > 1 and all(update[0] == update[1] for update in updates):
            return None
        return sum(map(len, updates[0]))

    def __iter__(self) -> Iterator[list[Any]]:
        copies = [self._copy(rank) for rank in range(self._layout["size"])]
        before = numbers_of(copies[0])
        (known, rank, expected), self.known = self.known or (-1, 0, None), None
        for number, update in enumerate(self._updates(copies)):
            if number == known and expected not in (None, *map(digest, update[rank : rank + 1])):
                self._warn(
                    "The sampler orders the samples in another way with %d ranks, so in this pass some may come twice "
                    "and others not at all. Let it divide them in __iter__, and seed it alike on all ranks.",
                    self._size,
                )
            batch = list(chain.from_iterable(update))
            if self.weighted:
                self._samples[number] = len(batch)
                if len(batch) != len(update[0]) * self._layout["size"]:
                    self._warn("The ranks had batches of unequal sizes. Now all samples of an update weigh the same.")
            if len(batch) < self._size:
                self._warn("A batch has fewer samples than the %d ranks, so some of them come twice.", self._size)
            elif len(batch) % self._size and not self.weighted:
                self._warn(
                    "A global batch of %d samples does not divide among %d ranks. Each update has the same samples as "
                    "before, but some ranks have one fewer, which weigh more in the mean of the gradients.",
                    len(batch),
                    self._size,
                )
            set_numbers(named(self._samplers), differing(numbers_of(copies[0]), before))
            yield share(batch, self._rank, self._size)
        set_numbers(named(self._samplers), differing(numbers_of(copies[0]), before))

    def __len__(self) -> int:
        return len(self._copy(0)["sampler0"])

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return self._numbers.get(f"sampler0.{name}") or getattr(self._samplers[0], name)

    def _updates(self, copies: list[dict[str, Any]]) -> Iterator[list[Any]]:
        """The batches of all ranks, update by update. Each rank draws as if it were alone in the process."""
        shared = Generators.of_process(device=True)
        iterators = [_lazily(samplers["sampler0"]) for samplers in copies]
        while True:
            before = shared.get()
            update: list[Any] = []
            for iterator in iterators:
                shared.set(differing(before, shared.get()))
                update += islice(iterator, 1)
            if not update:
                return
            yield update

    def _copy(self, rank: int) -> dict[str, Any]:
        """The samplers as that rank had them. Those of rank 0 draw from the script's generators, and move them on."""
        copies = [copy.copy(sampler) for sampler in self._samplers]
        for outer, inner in pairwise(copies):
            vars(outer)[inner_sampler(outer) or ""] = inner
        memo: dict[int, Any] = {}
        for attributes in (getattr(each, "__dict__", {}) for each in copies if rank):
            attributes.update({key: copy.deepcopy(it, memo) for key, it in attributes.items() if is_generator(it)})
        set_numbers(named(copies), self._numbers | {self._layout["rank"]: rank})
        return named(copies)


def _lazily(sampler: Any) -> Iterator[Any]:
    yield from sampler
