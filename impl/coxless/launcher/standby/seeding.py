"""The global generators at the start of a process: their seed, and whether an import has used them."""

import os
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

from coxless._internal.import_hook import ImportHook

SEED = "COXLESS_SEED"
"""The variable with the rank's seed. The script does not see it, so its subprocesses are not seeded."""
_STATES: dict[str, Callable[[Any], object]] = {
    "random": lambda module: module.getstate(),
    "numpy.random": lambda module: [each.tolist() if hasattr(each, "tolist") else each for each in module.get_state()],
    "torch": lambda module: module.get_rng_state().tolist(),
}


def take_seed() -> None:
    """Apply `SEED`, and hide it from the script."""
    if seed := os.environ.pop(SEED, None):  # only the extension for savepoints sets it
        import_module("coxless.savepoints.seeding").seed_rank(seed)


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
