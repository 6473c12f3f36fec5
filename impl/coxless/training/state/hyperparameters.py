"""Reads and sets the options of the optimizer's parameter groups that the ranks compare, such as the learning rate."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from coxless.training.state.training_state import TrainingState

HYPERPARAMETERS = ("lr", "weight_decay", "momentum", "betas")
"""The entries of a parameter group that scripts set, and that the ranks compare."""


class Hyperparameters:
    """The `HYPERPARAMETERS` of each parameter group."""

    def __init__(self, state: TrainingState) -> None:
        self._optimizer = state.optimizer

    def now(self) -> list[dict[str, Any]]:
        """Return a copy of each parameter group's present `HYPERPARAMETERS`."""
        return list(map(_hyperparameters_of, self._optimizer.param_groups))

    def without_tensors(self) -> list[Any]:
        """Return the present `HYPERPARAMETERS` of all groups in one list, with None in place of each tensor."""
        return [_without_tensors(group.get(name)) for group in self._optimizer.param_groups for name in HYPERPARAMETERS]

    def assign(self, values: list[dict[str, Any]]) -> None:
        """Set the options of each parameter group to `values`, in place where an option is a tensor or a list."""
        for group, kept in zip(self._optimizer.param_groups, values, strict=False):  # a group may have been added
            for name, value in kept.items():
                group[name] = _updated_in_place(group.get(name), value)


def _hyperparameters_of(group: Mapping[str, Any]) -> dict[str, Any]:
    return {name: _cloned(group[name]) for name in HYPERPARAMETERS if name in group}


def _cloned(value: Any) -> Any:
    if type(value) in (tuple, list):  # such as Adam's betas
        return type(value)(map(_cloned, value))
    return value.clone() if isinstance(value, Tensor) else value


def _updated_in_place(present: Any, value: Any) -> Any:
    """Copy `value` into the tensor or list `present`, and return that. If they do not match, return `value`.

    A tuple's items are updated likewise. A compiled optimizer step reads those very tensors, and the script may hold
    the list.
    """
    if present is value:
        return present
    if isinstance(present, Tensor) and isinstance(value, Tensor):
        present.detach().copy_(value)
        return present
    if type(present) is type(value) and type(value) in (tuple, list) and len(present) == len(value):
        items = list(map(_updated_in_place, present, value, strict=True))
        if isinstance(present, tuple):
            return tuple(items)
        present[:] = items
        return present
    return value


def _without_tensors(value: Any) -> Any:
    if type(value) in (tuple, list):
        return list(map(_without_tensors, value))
    return None if isinstance(value, Tensor) else value
