"""Which gradients belong to a savepoint.

All do, except those that a step has used and that the script is going to drop unread. It counts as dropping them if it
has done so between all steps of their optimizer so far, as `zero_grad()` does, and if none of its files reads `.grad`.
"""

import functools
import os
import re
import sys
import weakref
from collections.abc import Callable, Mapping
from operator import attrgetter, call
from pathlib import Path
from types import ModuleType
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from coxless.training.elastic.tracked.parts.parameters import parameters_of
from coxless.training.elastic.variables.kinds import is_script

_GRADIENT, _VERSION = attrgetter("grad"), attrgetter("_version")
_LONG, _LONG_IN_EPOCHS = 500, 3
"""Iterations without any update, after which the user is told."""
_READ = re.compile(rb"""(?<!autograd)\._?grad\b(?!\s*=[^=])|["']grad["']""")


class Gradients:
    """Follows the steps of the tracked optimizers. It reads no number of a tensor, and so never waits for a device."""

    def __init__(self, optimizers: Mapping[str, Optimizer], warn: Callable[..., None]) -> None:
        self._warn, self._idle = warn, 0
        self._names = {optimizer: name for name, optimizer in optimizers.items()}
        self.steps = 0
        self.pending = False
        self.in_epochs = False
        """Whether the iterations hold whole passes over a loader."""
        self._used: dict[str, tuple[list[weakref.ref[Tensor]], list[int]]] = {}
        """By optimizer: the gradients that its last step has used, and their versions then."""
        self._drops: dict[str, bool] = {}
        """By optimizer, from its second step on: whether no gradient has been in two of its steps."""

    def stepped(self, optimizer: Optimizer) -> None:
        """A tracked optimizer has made a step."""
        self.steps, self.pending, name = self.steps + 1, False, self._names[optimizer]
        if self._drops.get(name) is False:
            return
        # A model has hundreds of gradients, so the loops run in C.
        gradients = [each for each in map(_GRADIENT, parameters_of(optimizer)) if each is not None]
        if name in self._used:
            self._drops[name] = set(map(id, map(call, self._used[name][0]))).isdisjoint(map(id, gradients))
        self._used[name] = list(map(weakref.ref, gradients)), list(map(_VERSION, gradients))

    def iteration_ended(self, steps_before: int) -> None:
        """An iteration of a training loop is over. steps_before: `steps` at its start."""
        if self.steps == steps_before:
            self.pending, self._idle = bool(self._names), self._idle + 1
            if self.pending and self._idle == (_LONG_IN_EPOCHS if self.in_epochs else _LONG) and not self.steps:
                self._warn(
                    "No tracked optimizer has stepped in %d iterations, so their gradients count as being accumulated, "
                    "and no savepoint is taken. If the script updates its weights by other means, track no optimizer.",
                    self._idle,
                )

    def of(self, parameters: Mapping[str, Tensor], *, may_be_read: bool) -> dict[str, Tensor]:
        """The gradients to save, by the name of their parameter. may_be_read: also those that a step has used."""
        spent = {
            id(reference()): version
            for name, used in self._used.items()
            if self._drops.get(name) and not may_be_read
            for reference, version in zip(*used, strict=True)
        }
        present = ((name, each.grad) for name, each in parameters.items())
        return {name: each for name, each in present if each is not None and spent.get(id(each)) != each._version}

    def state_dict(self) -> dict[str, Any]:
        """What is known of the script's habits."""
        return dict(self._drops)

    def load_state_dict(self, state: Mapping[str, bool]) -> None:
        """Undo `state_dict`."""
        self._drops, self._used, self.pending = dict(state), {}, False


def script_reads_gradients() -> bool:
    """Whether a file of the script reads `.grad`, as for a norm after the epoch. True if one cannot be read."""
    return _any_file_reads(len(sys.modules))


@functools.lru_cache(maxsize=1)
def _any_file_reads(imported: int) -> bool:
    """imported: the number of modules, so that a later import is searched too."""
    main = vars(sys.modules["__main__"])
    home = (main.get("__package__") or "__main__").partition(".")[0]
    # Past a lazy module's own look-up, which would load it.
    modules = (each for each in list(sys.modules.values()) if issubclass(type(each), ModuleType))
    namespaces = (object.__getattribute__(each, "__dict__") for each in modules)
    files = {str(each.get("__file__")) for each in namespaces if is_script(each, home)}
    # An older torch generates a module in a temporary folder, which a fork may have deleted.
    sources = {each for each in files if each.endswith(".py") and os.path.exists(each)} | {str(main.get("__file__"))}
    try:
        return any(_READ.search(Path(each).read_bytes()) for each in sources)
    except OSError:
        return True
