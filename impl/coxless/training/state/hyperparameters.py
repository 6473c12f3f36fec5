"""What scripts set in an optimizer by hand, such as its learning rate, as it was at one moment."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

NAMES = ("lr", "weight_decay", "momentum", "betas")
"""Not all entries of a parameter group: a schedule-free optimizer notes there what it has done to the weights."""

Group = dict[str, Any]


class Hyperparameters:
    """Those of each parameter group, as they were when this was made."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._kept = [_copied(group) for group in optimizer.param_groups]

    def changed(self) -> bool:
        """Whether one of them has another value now."""
        return any(group[name] != value for group, name, value in self._beside(self._optimizer.param_groups))

    def restore(self) -> None:
        """Puts them back."""
        for group, name, value in self._beside(self._optimizer.param_groups):
            if isinstance(value, Tensor) and isinstance(group[name], Tensor):
                with torch.no_grad():
                    group[name].copy_(value)  # a compiled step reads this very tensor
            else:
                group[name] = value

    def put_into(self, state: dict[str, Any]) -> None:
        """Has these values in what `state_dict` of the optimizer has given."""
        for group, name, value in self._beside(state.get("param_groups", ())):
            group[name] = value

    def _beside(self, groups: Iterable[Group]) -> Iterator[tuple[Group, str, Any]]:
        for group, kept in zip(groups, self._kept, strict=False):  # a group may have been added since
            for name, value in kept.items():
                yield group, name, value


def _copied(group: Group) -> Group:
    return {
        name: group[name].clone() if torch.is_tensor(group[name]) else group[name] for name in NAMES if name in group
    }
