"""Counts the hooks on the tracked modules, parameters and optimizers. They are code, which no savepoint holds."""

from collections.abc import Iterable, Mapping

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from coxless._internal.pytorch.private import MODULE_HOOKS

_OF_AN_OPTIMIZER = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")
_OF_A_TENSOR = ("_backward_hooks", "_post_accumulate_grad_hooks")


class ScriptHooks:
    """It searches only after a hook has been registered somewhere in the process."""

    def __init__(self) -> None:
        self._next_id: int | None = None
        self._tables: list[Mapping[int, object]] = []

    def count(self, modules: Iterable[nn.Module], parameters: Iterable[Tensor], optimizers: Iterable[object]) -> int:
        """How many there are now."""
        if self._next_id != RemovableHandle.next_id:
            self._next_id = RemovableHandle.next_id
            tables = [getattr(each, name, None) for each in modules for name in MODULE_HOOKS]
            tables += [getattr(each, name, None) for each in parameters for name in _OF_A_TENSOR]
            tables += [getattr(each, name, None) for each in optimizers for name in _OF_AN_OPTIMIZER]
            self._tables = [each for each in tables if each]
        # transformers adds its own on demand, or one more in each step, and any number of them does the same.
        homes = (getattr(hook, "__module__", None) or "" for table in self._tables for hook in table.values())
        return sum(not home.startswith("transformers.") for home in homes)
