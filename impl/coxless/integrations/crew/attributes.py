"""The state of objects that need not have a state dict, such as a Trainer's callbacks."""

import copy
from argparse import Namespace
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn

from coxless.training.state.attributes.held import ModuleAttributes


def by_class(things: Iterable[object]) -> dict[str, Any]:
    """Name objects by their classes, so that a name is the same on all ranks even if some have a further object."""
    named: dict[str, Any] = {}
    for thing in things:
        name = type(thing).__name__
        while name in named:
            name += "'"
        named[name] = thing
    return named


class Attributes:
    """The plain attributes of some objects that have changed since this was made, and the objects' own modules.

    So an edited argument applies at a resume, and a rank keeps what its set-up has made for it alone.
    """

    def __init__(self, owners: dict[str, Any], model: nn.Module) -> None:
        self._owners, self._trained, self._device = owners, set(model.modules()), next(model.parameters()).device
        holder = nn.Module()
        for name, owner in owners.items():
            vars(holder)[name] = view = Namespace()
            view.__dict__ = vars(owner)
        self._plain = ModuleAttributes(holder)
        self._plain.snapshot()

    def _modules(self) -> dict[str, nn.Module]:
        """Return the modules that are no part of the model, and do not wrap it, such as an average of its weights."""
        return {
            f"{owner}.{name}": value
            for owner, each in self._owners.items()
            for name, value in vars(each).items()
            if isinstance(value, nn.Module) and self._trained.isdisjoint(value.modules())
        }

    def state_dict(self) -> dict[str, Any]:
        """Return the state. Its tensors are not copies."""
        self._plain.snapshot()
        return self._plain.state_dict() | {"modules": {key: each.state_dict() for key, each in self._modules().items()}}

    def load_state_dict(self, state: dict[str, Any], *, reverts: bool = True) -> None:
        """Load a state. An attribute that it lacks gets its first value back, if this `reverts`."""
        if reverts:
            self._plain.snapshot()
        self._plain.load(state, self._device)
        for key, module in self._modules().items():
            if key in state["modules"]:
                module.load_state_dict(state["modules"][key])

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Restore the state after a block that repeats a hook. Other attributes, such as an open file, stay."""
        state = copy.deepcopy(self.state_dict())
        yield
        self.load_state_dict(state, reverts=False)
