"""Seeds the global random generators of torch, Python and numpy, so that a repeated step draws the same numbers."""

import random
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

import numpy as np
import torch

from coxless.training.data.sharding import seed_of


class Generators:
    """Seeds the global generators from the script's own seeds and a point in the training, such as the global step.

    So a repeated step draws the same numbers, and a restarted rank needs no generator state from its dead process.
    Ranks that the script has seeded equally draw the same numbers, and others do not.
    """

    def __init__(self, device: torch.device) -> None:
        """Record the script's seeds: that of torch, and hashes of the present RNG states of Python and numpy.

        Later seeding covers torch on the CPU and on `device`, Python and numpy.
        """
        self._device = None if device.type == "cpu" else torch.get_device_module(device)
        # Python and numpy do not expose their seeds, so their states are hashed.
        of_numpy = zlib.crc32(repr(np.random.get_bit_generator().state).encode())
        self._seeds = torch.initial_seed(), hash(random.getstate()[1]), of_numpy

    def seed(self, *place: int | str) -> None:
        """Seed the global generators of torch, Python and numpy from the script's own seeds and `place`.

        The script's seeds are those that the constructor has recorded. `place` has labels of a point in the training,
        such as the global step.
        """
        self._seed(self._seeds, place)

    def seed_alike(self, seed: int, *place: int | str) -> None:
        """Seed the generators of torch, Python and numpy so that ranks with equal arguments draw the same numbers.

        `place` has labels of a point in the training, such as the global step. The script's own seeds are ignored here,
        but the method `seed` still uses them afterwards.
        """
        self._seed((seed, seed ^ 1, seed ^ 2), place)  # three seeds: Python and numpy have the same algorithm

    def _seed(self, seeds: tuple[int, int, int], place: tuple[int | str, ...]) -> None:
        salt = seed_of(0, "global", *place)  # "global": or seed 0 would draw as `generator(0, position)` does
        of_torch, of_python, of_numpy = seeds
        torch.default_generator.manual_seed(of_torch ^ salt)
        if self._device is not None:
            self._device.manual_seed_all(of_torch ^ salt)  # the current device need not be the model's
        random.seed(of_python ^ salt)
        np.random.seed((of_numpy ^ salt) % 2**32)


def seed_generators(seed: int) -> None:
    """Seeds the global generators that augmentations use: those of torch (on the CPU), Python and numpy.

    For numpy it swaps in a separate bit generator, so the previous one keeps its state for `generators_kept`.
    """
    torch.default_generator.manual_seed(seed)
    random.seed(seed)
    # Swap in another bit generator, which is nearly free. Saving and restoring numpy's state takes 90 microseconds.
    np.random.set_bit_generator(_for_samples())
    np.random.seed(seed % 2**32)


@contextmanager
def generators_kept() -> Iterator[None]:
    """Restores the global random generators of torch (on the CPU), Python and numpy after the block.

    So a dataset that is loaded without workers does not change what the model draws. For numpy it only swaps the bit
    generator back, so the block must call `seed_generators` before it draws. If numpy has cached the second of a pair
    of normal numbers, that number is lost.
    """
    state, numbers = torch.default_generator.get_state(), random.getstate()
    own = np.random.get_bit_generator()
    try:
        yield
    finally:
        torch.default_generator.set_state(state)
        random.setstate(numbers)
        np.random.set_bit_generator(own)


@cache
def _for_samples() -> np.random.MT19937:
    """Returns the bit generator that `seed_generators` swaps into numpy, so that the script's own keeps its state."""
    return np.random.MT19937()
