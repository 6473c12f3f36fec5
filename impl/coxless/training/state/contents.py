"""Fast lookup of a model's parameters and buffers by name. Each step repeats it, since a loop body may change them.

A model can have thousands of modules, so the lookup uses a few bulk calls instead of a loop in Python.
"""

from itertools import chain, repeat
from operator import attrgetter
from typing import Any

from torch import Tensor, nn

from coxless._internal.pytorch.private import BUFFERS, CHILDREN, PARAMETERS


class Contents:
    """A view of a model's present modules, parameters and buffers, which caches their names."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self._modules: list[nn.Module] = []
        self._prefixes: list[str] = []
        self._children: list[dict[str, Any]] = []
        # For parameters and for buffers: their names within each module, and their full names.
        self._names: dict[str, tuple[list[tuple[str, ...]], list[str]]] = {}

    def modules(self) -> list[nn.Module]:
        """Returns the model and all its submodules. A shared module appears once for each of its names."""
        self._find_modules()
        return self._modules

    def parameters(self) -> dict[str, nn.Parameter]:
        """Returns the model's parameters by full name. A shared one appears under each of its names."""
        return self._held(PARAMETERS)

    def buffers(self) -> dict[str, Tensor]:
        """Returns the model's buffers by full name. A shared one appears under each of its names."""
        return self._held(BUFFERS)

    def _held(self, kind: str) -> dict[str, Any]:
        """Returns the model's parameters or buffers by full name, leaving out those that are None.

        `kind` is the attribute in which each module keeps them: PARAMETERS or BUFFERS.
        """
        self._find_modules()
        held = _dictionaries(self._modules, kind)
        if not any(held):
            return {}
        own = list(map(tuple, held))
        if kind not in self._names or self._names[kind][0] != own:
            names = [prefix + name for prefix, names in zip(self._prefixes, own, strict=True) for name in names]
            self._names[kind] = own, names
        values = chain.from_iterable(map(dict.values, held))
        return {name: value for name, value in zip(self._names[kind][1], values, strict=True) if value is not None}

    def _find_modules(self) -> None:
        """Rebuilds the list of modules if one was added, removed or moved."""
        if self._modules and _dictionaries(self._modules, CHILDREN) == self._children:
            return
        named = list(self.model.named_modules(remove_duplicate=False))
        self._modules = [module for _, module in named]
        self._prefixes = [f"{name}." if name else "" for name, _ in named]
        self._children = list(map(dict.copy, _dictionaries(self._modules, CHILDREN)))
        self._names = {}


def _dictionaries(modules: list[nn.Module], kind: str) -> list[dict[str, Any]]:
    held = list(map(attrgetter(kind), modules))
    # A TorchScript module has no real dict there.
    return held if all(map(isinstance, held, repeat(dict))) else [dict(each.items()) for each in held]
