"""Seeds the global generators of a rank before its script can use them, so that the script's own seeds win."""

import os
import random
import sys
from functools import partial

from coxless._internal.import_hook import ImportHook
from coxless.savepoints.entropy import derived
from coxless.savepoints.trackers import Trackers

_seeded: set[int] = set()


def seed_rank(seed: str) -> None:
    """Seed the global generators, and the run IDs of experiment trackers."""
    seed_process(seed)
    Trackers(seed).install()


def seed_process(seed: str) -> None:
    """Seed `random` now, and numpy and torch as soon as they are imported."""
    _seeded.add(pid := os.getpid())
    random.seed(derived(seed, "random"))

    def seed_module(name: str) -> None:
        module, digits = sys.modules[name], derived(seed, name)
        if os.getpid() != pid:  # forked workers that import it would all draw the same
            return
        if name == "numpy.random":
            module.seed(list(bytes.fromhex(digits)))
        elif hasattr(module, "manual_seed"):  # for accelerators, torch puts this off until their first use
            module.manual_seed(int(digits[:13], 16))

    ImportHook({name: partial(seed_module, name) for name in ("numpy.random", "torch")}, ()).install()


def is_seeded() -> bool:
    """Whether this process has got its seed."""
    return os.getpid() in _seeded
