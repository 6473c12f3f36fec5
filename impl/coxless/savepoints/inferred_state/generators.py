"""Tells from their memory that the global generators of Python and numpy have not changed.

A stream has them read twice for each batch, and `get_state` makes an object for each of their 624 words.

Patches:
    - The raw memory of the global RNGs of `random` and numpy is read while a tracked loader runs, to see cheaply that
      nothing has drawn from them. A probe checks their layout first.
"""

import functools
import random
import sys
from typing import Any, override

from coxless._internal.trees.generators import StateReader, state_of
from coxless.savepoints.inferred_state.variables.bulk import memory


class CachedStateReader(StateReader):
    """Reads a global generator again only if its bytes have changed."""

    def __init__(self, generator: Any) -> None:
        super().__init__(generator)
        is_numpy = generator is sys.modules.get("numpy.random") and hasattr(generator, "get_bit_generator")
        self._owner = getattr(generator.random, "__self__", None) if is_numpy or generator is random else None
        self._bits = generator.get_bit_generator if is_numpy else lambda: None
        self._cached: tuple[object, str] = None, ""

    @override
    def __call__(self) -> str:
        if self._owner is None or (before := _bytes_of(self._owner, self._bits())) is None:
            return super().__call__()
        cls: type = type(self._owner)
        if before != (cached := self._cached)[0] or not _shows_each_change(cls):
            cached = before, super().__call__()
            if _bytes_of(self._owner, self._bits()) == before:  # else another thread has drawn
                self._cached = cached
        return cached[1]


def _bytes_of(generator: Any, bits: object) -> object:
    """All state of a Mersenne Twister, with its spare normal deviate; None for another kind. bits: numpy's."""
    if type(generator) is random.Random:
        return memory.body_of(generator), generator.gauss_next  # type: ignore[attr-defined]
    numpy = sys.modules.get("numpy.random")
    if numpy is not None and type(generator) is numpy.RandomState and type(bits) is numpy.MT19937:
        return memory.body_of(generator), memory.body_of(bits)
    return None


@functools.cache
def _shows_each_change(cls: type) -> bool:
    """Whether this version keeps the words, the position and the deviate within the objects."""
    bits = None if cls is random.Random else sys.modules["numpy.random"].MT19937(0)
    probe, states = cls(bits), dict[object, str]()
    normal = functools.partial(probe.gauss if cls is random.Random else probe.normal, 0, 1)
    for seed in (1, 2):
        for change in (functools.partial(probe.seed, seed), probe.random, probe.random, normal, normal):
            change()
            if states.setdefault(_bytes_of(probe, bits), state := state_of(probe)) != state:
                return False
    return True
