"""Restores an optimizer's options, such as the learning rate, into the tensors and lists that the script may hold."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from coxless._internal.state.originals import Originals, options_of
from coxless._internal.trees.mapping import copied
from coxless._internal.trees.pieces import same_trees

logger = logging.getLogger(__name__)

_NEW_TENSOR = (
    "The loop had replaced the tensor param_groups[%d][%r], so this resume has made a new one with its value. A "
    "variable for it no longer reaches the optimizer: set it through the group."
)


class OptionObjects:
    """The tensors and lists that an optimizer has as options when this is made, before the training loop.

    A load writes into one only if it was still the option at the savepoint. Otherwise it may be a base rate.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer, self._originals = optimizer, Originals()
        self._originals.add(options_of(optimizer.param_groups))

    def state_dict(self) -> dict[str, Any]:
        """Return which options are still those objects, and which share a tensor: these have the same number."""
        options, numbers = options_of(self._optimizer.param_groups), dict[int, int]()
        tensors = {repr(place): id(each) for place, each in options.items() if isinstance(each, Tensor)}
        return {
            "places": self._originals.places(options),
            "tensors": {place: numbers.setdefault(each, len(numbers)) for place, each in tensors.items()},
        }

    def load(self, saved: Sequence[Mapping[str, Any]], state: Mapping[str, Any] | None) -> None:
        """Give the parameter groups that exist so far their saved options.

        Args:
            saved: The saved parameter groups.
            state: The `state_dict` of the same moment. With None, each tensor that is an option now is written.
        """
        groups = self._optimizer.param_groups
        saved = [_with_dtypes_of(group, copied(each)) for group, each in zip(groups, saved, strict=False)]
        options = self._originals.filled(options_of(saved), state["places"] if state else {})
        protected = self._originals if state else ()
        by_number: dict[int, Tensor] = {}
        written: set[int] = set()
        for (index, key), value in options.items():
            present, number = groups[index].get(key), state["tensors"].get(repr((index, key))) if state else None
            if number in by_number and value not in protected and same_trees(by_number[number], value):
                value = by_number[number]
            elif isinstance(present, Tensor) and isinstance(value, Tensor) and value not in protected:
                if present in protected:
                    logger.warning(_NEW_TENSOR, index, key)
                elif id(present) not in written or same_trees(present, value):  # else the groups no longer share it
                    present.detach().copy_(value)  # a compiled step reads this very tensor
                    value = present
            groups[index][key] = value
            written.add(id(value))
            if number is not None:
                by_number.setdefault(number, value)
        for group, each in zip(groups, saved, strict=False):
            if "param_names" in each:
                group["param_names"] = each["param_names"]


def _with_dtypes_of(group: Mapping[str, Any], saved: dict[str, Any]) -> dict[str, Any]:
    """Return the saved options with the devices and dtypes of the group's tensors, which the user may have edited."""
    both = [key for key, each in saved.items() if isinstance(each, Tensor) and isinstance(group.get(key), Tensor)]
    return saved | {key: saved[key].to(group[key]) for key in both}
