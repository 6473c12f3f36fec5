"""The trainings of one script, such as folds: which one a savepoint belongs to, and the last ones of those before it.

The code after a training needs its result, so after a fault each earlier training resumes from its own last savepoint.
Those travel within every later savepoint, as the bytes of their slots: so they are mirrored and written with it.
"""

import mmap
import os
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, Self

import numpy as np
import torch
from torch import Tensor

from coxless.savepoints import slots, trees
from coxless.savepoints.slots import Reader, Readers

KEY = "job"
"""Of a `Record` in a savepoint's tree."""
_EARLIER = "earlier training "
"""The names of their tensors begin with this. The tree does not name them."""


class Record(NamedTuple):
    """What a savepoint says of its job."""

    name: str = ""
    launch: str = ""
    """Of the command that has written it. A job that resumes a checkpoint keeps its name, and is another launch."""
    training: str | None = None
    """Its address. None: any."""
    earlier: Mapping[str, int] = {}
    """By address: how many ranks have written the last savepoint of that training; 0 if it had none."""
    is_over: bool = False
    """Whether the training's outermost loop has run out."""
    is_final: bool = False
    """Whether the training ends with this savepoint, also under a Trainer."""
    changing: Sequence[str] = ()
    """See `Frozen.changing`."""
    is_explicit: bool = False
    """Whether it was written under `--state explicit`."""
    resume_step: int | None = None
    """Set if the script has ended between two boundaries. The exported weights are then its last ones, and all other
    state is that of the savepoint of this earlier step."""

    @property
    def has_only_weights(self) -> bool:
        """Whether the script has ended before its first savepoint, so that a resume has nothing to restore."""
        return self.resume_step is not None and self.training is None

    @classmethod
    def of(cls, slot: Reader) -> Self:
        """Raises OSError if the slot's machine is lost."""
        return cls(**trees.rebuilt(slot.index.tree, str, KEY) or {})


class Earlier:
    """A rank's share of the earlier trainings: the slots of the old ranks with its number, modulo the world size."""

    def __init__(self, rank: int, size: int) -> None:
        self._rank, self._size = rank, size
        self.sizes: dict[str, int] = {}
        """As `Record.earlier`."""
        self._slots: dict[tuple[str, int], Tensor] = {}

    @property
    def tensors(self) -> dict[str, Tensor]:
        """What each savepoint has to hold, by name."""
        return {_name(*key): each for key, each in self._slots.items()}

    def keep(self, address: str, savepoint: Sequence[Reader]) -> None:
        """Copy the last savepoint of a training, which may be empty."""
        self.sizes[address] = len(savepoint)
        for rank in range(self._rank, len(savepoint), self._size):
            self._slots[address, rank] = _without_earlier(savepoint[rank])

    def drop(self, address: str) -> None:
        """This training is not run again."""
        self.sizes = {other: each for other, each in self.sizes.items() if other != address}
        self._slots = {key: each for key, each in self._slots.items() if key[0] in self.sizes}


def within(later: Sequence[Reader], address: str, ranks: int) -> Readers:
    """The last savepoint of an earlier training, as it lies in a later one."""
    return Readers(lambda rank: _Part(later[rank % len(later)], _name(address, rank)), ranks)


class _Part(Reader):
    def __init__(self, whole: Reader, name: str) -> None:
        self._whole, self._start = whole, whole.index.tensors[name].offset or 0
        super().__init__(0)

    def read(self, offset: int, length: int) -> memoryview:
        return self._whole.read(self._start + offset, length)


def _name(address: str, rank: int) -> str:
    return f"{_EARLIER}{rank} {address}"


def _without_earlier(slot: Reader) -> Tensor:
    """The bytes of a slot with the number 0, which has the tensors of its base itself, and no earlier trainings."""
    tensors = {name: each for name, each in slot.index.tensors.items() if not name.startswith(_EARLIER)}
    in_slot = (each for each in tensors.values() if not each.in_base)
    used = max([slots.DATA, *(each.offset + each.nbytes for each in in_slot if each.offset is not None)])
    start, size = slots.aligned(used), slot.total - slot.size
    for name, each in tensors.items():
        if each.offset is not None and each.in_base:
            tensors[name] = each._replace(offset=each.offset - slots.BASE + start)
    index, end = slot.index._replace(tensors=tensors).encoded(), start + size
    memory = _room(end + len(index))
    np.frombuffer(memory, np.uint8)[:used] = np.frombuffer(slot.read(0, used), np.uint8)
    if size:
        np.frombuffer(memory, np.uint8)[start:end] = np.frombuffer(slot.read(slots.BASE, size), np.uint8)
    slots.seal(memory, 0, end, index)
    return torch.frombuffer(memory, dtype=torch.uint8)


def _room(size: int) -> mmap.mmap:
    """In a file where there is room for one, so that the next training has the memory."""
    with suppress(OSError), tempfile.TemporaryFile() as file:
        os.posix_fallocate(file.fileno(), 0, size)
        return mmap.mmap(file.fileno(), size)
    return mmap.mmap(-1, size)
