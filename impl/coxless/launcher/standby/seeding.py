"""The global generators at the start of a process: their seed, and whether an import has used them."""

import os
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

from coxless._internal.import_hook import ImportHook

SEED = "COXLESS_SEED"
"""The variable with a function, as "module:name", and the seed with which a rank calls it.

The script does not see it, so its subprocesses are not seeded.
"""
_STATES: dict[str, Callable[[Any], object]] = {
    "random": lambda module: module.getstate(),
    "numpy.random": lambda module: [each.tolist() if hasattr(each, "tolist") else each for each in module.get_state()],
    "torch": lambda module: module.get_rng_state().tolist(),
}


def seed_variable(apply: Callable[[str], None], seed: str) -> dict[str, str]:
    """Return the variable with which a new process calls `apply(seed)` before its script."""
    return {SEED: f"{apply.__module__}:{apply.__name__} {seed}"}


def take_seed() -> None:
    """Apply `SEED`, and hide it from the script."""
    if told := os.environ.pop(SEED, None):
        module, name, seed = told.replace(":", " ", 1).split(" ", 2)
        getattr(import_module(module), name)(seed)


class GeneratorWatch:
    """Tells a standby whether an import has used a global generator, which a fork would not repeat."""

    def __init__(self) -> None:
        self._states: dict[str, object] = {}
        ImportHook({name: partial(self._note, name) for name in _STATES}, ()).install()

    def _note(self, name: str) -> None:
        self._states[name] = _STATES[name](sys.modules[name])

    def used(self) -> list[str]:
        """The modules whose generator has changed since the last call."""
        before = dict(self._states)
        for name in before.keys() & sys.modules.keys():
            self._note(name)
        return [name for name, state in before.items() if state != self._states[name]]
