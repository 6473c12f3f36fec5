"""The plain attributes that hooks change in modules and callbacks: counters, lists of outputs, torchmetrics' states.

They belong to one rank. Only those travel that differ from what the set-up has made.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import Callback, ProgressBar
from lightning.pytorch.utilities.model_helpers import is_overridden
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from torchmetrics import Metric, MetricCollection

from coxless.integrations.lightning.state.trees import SCALARS, decode, encode
from coxless.training.elastic.buffers import LARGE, version_of

_IGNORED = frozenset(vars(LightningModule())) - {"training"} | {"_last_time_checked", "_device", "_dtype"}
_LONG = 256
"""A longer container counts as unchanged while its length is."""
_MUTABLE = (list, dict, set, deque)
_ABSENT = object()


def owners_in(trainer: Trainer) -> dict[str, Any]:
    """The objects whose attributes are carried, by a name that is the same in each entry."""
    owners: dict[str, Any] = dict(trainer.lightning_module.named_modules(prefix="model"))
    for index, callback in enumerate(trainer.callbacks):
        if not type(callback).__module__.startswith("lightning.") and not isinstance(callback, ProgressBar):
            prefix = f"callbacks[{index}]"
            owners[prefix] = callback
            for name, value in vars(callback).items():
                if isinstance(value, Metric | MetricCollection):
                    owners |= value.named_modules(prefix=f"{prefix}.{name}")
    return owners


def _mark(value: Any) -> Any:
    """Equal for a value that has not changed, and cheap to take."""
    if type(value) in SCALARS:
        return value
    if isinstance(value, Tensor) and not isinstance(value, nn.Parameter):
        return id(value), version_of(value)
    if isinstance(value, (*_MUTABLE, tuple)):
        if len(value) > _LONG:
            return id(value), len(value), None
        if isinstance(value, dict):
            return {key: _mark(each) for key, each in value.items()}
        return [_mark(each) for each in value]
    if type(value).__name__ == "ndarray" and value.nbytes <= LARGE:
        return value.tobytes()
    return (id(value),)


class Attributes:
    """Compares the attributes of some objects with those that they had when this was made."""

    def __init__(self, owners: dict[str, Any], warn: Callable[..., None]) -> None:
        self.owners, self._warn = owners, warn
        self._initial = {
            path: {name: value for name, value in vars(owner).items() if name not in _IGNORED}
            for path, owner in owners.items()
        }
        self._marks = {path: {name: _mark(v) for name, v in each.items()} for path, each in self._initial.items()}
        # This also keeps the marked objects alive, whose addresses might else be used again.
        self._contents = {
            (path, name): copy.copy(value)
            for path, each in self._initial.items()
            for name, value in each.items()
            if isinstance(value, _MUTABLE)
        }
        self._trained = [(each, each.requires_grad) for each in owners["model"].parameters()]
        callbacks = {path: owner for path, owner in owners.items() if isinstance(owner, Callback)}
        self._stateful = {path for path, callback in callbacks.items() if _names_its_state(callback)}
        for path in callbacks.keys() - self._stateful:
            for name, value in self._initial[path].items():
                if isinstance(value, nn.Module) and not isinstance(value, LightningModule) and list(value.parameters()):
                    warn(
                        "%s.%s is a module, and the callback has no state_dict: if training changes its weights, "
                        "that is lost in a fault",
                        *(type(callbacks[path]).__name__, name),
                    )
        self._active = {
            path: None
            for path, owner in owners.items()
            if isinstance(owner, LightningModule | Metric) or not isinstance(owner, nn.Module)
        }
        """Those that are looked at in each step. A model has too many layers to look at all."""

    def capture(self, *, thorough: bool) -> dict[str, dict[str, Any]]:
        """Return what has changed, by owner and name. Only a thorough look finds a layer's first change."""
        tree: dict[str, dict[str, Any]] = {}
        for path in self.owners if thorough else list(self._active):
            for name, value in self._changed(path).items():
                self._active[path] = None
                if name == "forward":  # Lightning assigns it in each step
                    continue
                if isinstance(value, Tensor) and value.grad_fn is not None and value.nbytes > LARGE:
                    continue  # each forward pass computes it anew, as with weight_norm
                if path in self._stateful and _holds_large(value):
                    continue  # such as averaged weights, which need not go to all ranks in each step
                try:
                    encoded = encode(value)
                except TypeError as error:
                    self._warn(
                        "%s.%s changes during training, and starts anew after a fault: %s. If results depend on it, "
                        "save it in on_save_checkpoint or state_dict",
                        *(path, name, str(error)),
                    )
                else:
                    tree.setdefault(path, {})[name] = encoded
        return tree

    def restore(self, tree: dict[str, dict[str, Any]], device: torch.device, *, metrics: bool) -> None:
        """Set the attributes to what was captured. With `metrics=False`, torchmetrics stay empty."""
        self.reset()
        for path, values in tree.items():
            owner = self.owners.get(path)
            if owner is not None and (metrics or not isinstance(owner, Metric | MetricCollection)):
                for name, value in values.items():
                    _put(owner, name, decode(value, device))

    def reset(self, *, everything: bool = False) -> None:
        """Undo the changes. What cannot be sent stays as it is, unless `everything` is set."""
        if everything:  # the next DistributedDataParallel has to take the same parameters on all ranks
            for parameter, trained in self._trained:
                parameter.requires_grad = trained
        for path, owner in self.owners.items():
            for name, value in self._changed(path).items():
                if not everything and not _can_be_sent(value):
                    continue
                if name not in self._initial[path]:
                    if everything:
                        del vars(owner)[name]
                    continue
                vars(owner)[name] = self._initial[path][name]
                if (path, name) in self._contents:
                    _put(owner, name, self._contents[path, name])

    def _changed(self, path: str) -> dict[str, Any]:
        marks, attributes = self._marks[path], vars(self.owners[path])
        return {
            name: attributes[name]
            for name in attributes
            if name not in _IGNORED and _mark(attributes[name]) != marks.get(name, _ABSENT)
        }


def _names_its_state(callback: Callback) -> bool:
    return any(is_overridden(hook, callback, Callback) for hook in ("state_dict", "on_save_checkpoint"))


def _holds_large(value: Any) -> bool:
    return any(isinstance(leaf, Tensor) and leaf.nbytes > LARGE for leaf in tree_leaves(value))


def _can_be_sent(value: Any) -> bool:
    try:
        encode(value)
    except TypeError:
        return False
    return True


def _put(owner: Any, name: str, value: Any) -> None:
    """Lists and dictionaries are filled in place, since the script may have other references to them."""
    present = vars(owner).get(name)
    if isinstance(present, list) and isinstance(value, list):
        present[:] = value
    elif isinstance(present, dict) and type(present) is type(value):
        present.clear()
        present.update(value)
    else:
        vars(owner)[name] = copy.copy(value) if isinstance(value, _MUTABLE) else value
