"""The submodules, hooks and parameter objects of a model's modules at one moment."""

from collections.abc import Iterator
from itertools import compress
from operator import not_
from typing import Any

from torch import nn

from coxless._internal.pytorch.private import CHILDREN, MODULE_HOOKS, PARAMETERS
from coxless.training.state.containers import copied, refill


class Wiring:
    """A snapshot of how a model is put together. It serves for many steps, while `is_current`."""

    def __init__(self, model: nn.Module) -> None:
        self.modules: dict[str, nn.Module] = dict(model.named_modules())
        self.types = {path: type(module) for path, module in model.named_modules(remove_duplicate=False)}
        self._classes = list(map(type, self.modules.values()))
        self.hooks = {path: _hooks_of(module) for path, module in self.modules.items()}
        tables = list(self._tables(CHILDREN, *MODULE_HOOKS))
        self._empty, self._filled = list(compress(tables, map(not_, tables))), list(filter(None, tables))
        self._contents = list(map(dict, self._filled))
        self._parameters = list(self._tables(PARAMETERS))
        self.copy_parameters()

    def _tables(self, *names: str) -> Iterator[dict[Any, Any]]:
        tables = (vars(module).get(name) for module in self.modules.values() for name in names)
        return (each for each in tables if isinstance(each, dict))  # a TorchScript module has no real dict there

    def copy_parameters(self) -> None:
        """Note which parameter objects the modules have now. `is_current` does not look at those."""
        self._held = list(map(dict, self._parameters))

    def is_current(self) -> bool:
        """Whether all modules still have the same submodules and hooks."""
        return not any(self._empty) and self._contents == self._filled

    def restore(self) -> None:
        """Give the modules their submodules, hooks and parameter objects back."""
        refill((each, {}) for each in self._empty)
        refill(zip([*self._filled, *self._parameters], [*self._contents, *self._held], strict=True))
        for module, kind in zip(self.modules.values(), self._classes, strict=True):
            if type(module) is not kind:  # a parametrization changes the class
                module.__class__ = kind


def _hooks_of(module: nn.Module) -> list[object]:
    return [hook for name in MODULE_HOOKS for hook in copied(vars(module).get(name, {}))[1].values()]
