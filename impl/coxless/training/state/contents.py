"""What a model holds, by name: looked up anew at each step, since a loop body may change any of it.

A model can have thousands of modules. So this goes through them in a few calls, without a loop in Python.
"""

from __future__ import annotations

from itertools import chain, repeat
from operator import attrgetter
from typing import Any

from torch import Tensor, nn

from coxless._internal.pytorch.private import BUFFERS, CHILDREN, PARAMETERS


class Contents:
    """The modules of a model, with their parameters and buffers."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self._modules: list[nn.Module] = []
        self._prefixes: list[str] = []
        self._children: list[dict[str, Any]] = []
        # For parameters and for buffers: what they are called in each module, and in the model.
        self._names: dict[str, tuple[list[tuple[str, ...]], list[str]]] = {}

    def modules(self) -> list[nn.Module]:
        """Returns the modules, each once for each of its names."""
        self._find_modules()
        return self._modules

    def parameters(self) -> dict[str, nn.Parameter]:
        """Returns the parameters, each under all its names."""
        return self._held(PARAMETERS)

    def buffers(self) -> dict[str, Tensor]:
        """Returns the buffers, each under all its names."""
        return self._held(BUFFERS)

    def _held(self, kind: str) -> dict[str, Any]:
        """Returns what the modules have in their dictionaries `kind`, without what is None."""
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
        """Looks for the modules again if one has come, gone or moved."""
        if self._modules and _dictionaries(self._modules, CHILDREN) == self._children:
            return
        named = list(self.model.named_modules(remove_duplicate=False))
        self._modules = [module for _, module in named]
        self._prefixes = [f"{name}." if name else "" for name, _ in named]
        self._children = list(map(dict.copy, _dictionaries(self._modules, CHILDREN)))
        self._names = {}


def _dictionaries(modules: list[nn.Module], kind: str) -> list[dict[str, Any]]:
    held = list(map(attrgetter(kind), modules))
    # A scripted module has something else there.
    return held if all(map(isinstance, held, repeat(dict))) else [dict(each.items()) for each in held]
