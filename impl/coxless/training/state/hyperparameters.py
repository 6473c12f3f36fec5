"""The snapshot of the optimizer's parameter group options, such as the learning rate."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from coxless._internal.state.originals import IN_PLACE
from coxless.training.state.optimizer_state import state_of
from coxless.training.state.param_groups import options_in_place
from coxless.training.state.several import Optimizers, optimizers_of
from coxless.training.state.training_state import TrainingState

HYPERPARAMETERS = ("lr", "weight_decay", "momentum", "betas")
"""The entries of a parameter group that scripts set, and that the ranks compare."""


class HyperparameterSnapshot:
    """The part of a `StepSnapshot` that holds the options of each parameter group."""

    def __init__(self, state: TrainingState) -> None:
        self._optimizer = state.optimizer
        # All options of each parameter group, since a schedule-free optimizer notes there what it did to the weights.
        self._entries: list[dict[str, Any]] = []
        self._originals: list[dict[str, Any]] = []  # the same options, without copies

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

    def changed(self) -> bool:
        """Whether one of the `HYPERPARAMETERS` differs from the snapshot."""
        return any(now != _hyperparameters_of(kept) for now, kept in zip(self.now(), self._entries, strict=False))

    def snapshot(self) -> None:
        """Save all options of each group. Only `HYPERPARAMETERS` and one-element tensors are copied."""
        self._entries = list(map(dict, self._optimizer.param_groups))
        for entries in self._entries:
            entries.pop("params")
            entries.pop("param_names", None)
        self._originals = list(map(dict, self._entries))
        for entries in self._entries:
            for name, value in entries.items():
                if name in HYPERPARAMETERS or (isinstance(value, Tensor) and value.numel() == 1):
                    entries[name] = _cloned(value)

    def roll_back(self) -> None:
        """Restore the options from the snapshot. An option that the step has added stays."""
        for group, originals in zip(self._optimizer.param_groups, self._originals, strict=False):
            group.update(originals)  # first, or `assign` would write into a list or tensor that the step has put in
        self.assign(self._entries)

    def put_into(self, state: dict[str, Any]) -> None:
        """Write the snapshot's options into the optimizer's part of a training state dict."""
        if not all(isinstance(each, dict) and "param_groups" in each for each in self._saved_optimizers(state)):
            state["optimizer"] = self._state_with_snapshot()  # only the optimizer knows where its format has them
        kept, originals = iter(self._entries), iter(self._originals)
        for optimizer, saved in zip(optimizers_of(self._optimizer), self._saved_optimizers(state), strict=True):
            own = [next(kept, {}) for _ in optimizer.param_groups]
            if not isinstance(saved, dict):  # a wrapper's own format
                continue
            for group, values in zip(saved.get("param_groups", ()), own, strict=False):
                group.update({name: value for name, value in values.items() if name in group})
            saved.pop(IN_PLACE, None)
            if in_place := options_in_place(optimizer, [next(originals, {}) for _ in own]):
                saved[IN_PLACE] = in_place

    def _saved_optimizers(self, state: dict[str, Any]) -> list[Any]:
        return [*state["optimizer"].values()] if isinstance(self._optimizer, Optimizers) else [state["optimizer"]]

    def _state_with_snapshot(self) -> Any:
        """Return the optimizer's state dict, taken while its groups have the snapshot's options."""
        pairs = list(zip(self._optimizer.param_groups, self._entries, strict=False))
        present = [dict(group) for group, _ in pairs]
        try:
            for group, entries in pairs:
                group.update({name: value for name, value in entries.items() if name in group})
            return state_of(self._optimizer)
        finally:
            for (group, _), options in zip(pairs, present, strict=True):
                group.update(options)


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
