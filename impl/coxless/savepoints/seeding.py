"""Seeds the global generators of a rank before its script can use them, so that the script's own seeds win."""

import os
import random
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from coxless._internal.import_hook import ImportHook
from coxless.savepoints.entropy import derived
from coxless.savepoints.trackers import Trackers

SEED = "COXLESS_SEED"
"""The variable with the rank's seed. The script does not see it, so its subprocesses are not seeded."""
_STATES: dict[str, Callable[[Any], object]] = {
    "random": lambda module: module.getstate(),
    "numpy.random": lambda module: [each.tolist() if hasattr(each, "tolist") else each for each in module.get_state()],
    "torch": lambda module: module.get_rng_state().tolist(),
}
_seeded: set[int] = set()


def take_seed() -> None:
    """Apply `SEED`, and hide it from the script."""
    if seed := os.environ.pop(SEED, None):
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


class GeneratorWatch:
    """Tells a standby whether an import has used a global generator, which a fork would not repeat."""

    def __init__(self) -> None:
        self._states: dict[str, object] = {}
        self._hook: Any = ImportHook({name: partial(self._note, name) for name in _STATES}, ())
        self._hook.install()

    def _note(self, name: str) -> None:
        self._states[name] = _STATES[name](sys.modules[name])

    def used(self) -> list[str]:
        """The modules whose generator has changed since the last call."""
        before = dict(self._states)
        for name in before.keys() & sys.modules.keys():
            self._note(name)
        return [name for name, state in before.items() if state != self._states[name]]

    def close(self) -> None:
        """Stop watching."""
        sys.meta_path.remove(self._hook)
