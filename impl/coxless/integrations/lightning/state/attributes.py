"""The plain attributes that hooks change in modules and callbacks: counters, lists of outputs, torchmetrics' states."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import Callback, ProgressBar
from lightning.pytorch.utilities.model_helpers import is_overridden
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from torchmetrics import Metric, MetricCollection

from coxless.integrations.changes import Changes
from coxless.training.elastic.buffers import LARGE

_IGNORED = frozenset(vars(LightningModule())) - {"training"} | {"_last_time_checked", "_device", "_dtype"}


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


class Attributes(Changes):
    """Those of a LightningModule, its layers, and the script's callbacks."""

    advice = "If results depend on it, save it in on_save_checkpoint or state_dict"

    def __init__(self, owners: dict[str, Any], warn: Callable[..., None]) -> None:
        super().__init__(owners, _IGNORED, warn)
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
        for path, owner in owners.items():
            if isinstance(owner, LightningModule | Metric):
                self._glances.pop(path, None)

    def without_metrics(self, tree: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        """What was captured, for a rank whose torchmetrics have to stay empty."""
        return {p: each for p, each in tree.items() if not isinstance(self.owners.get(p), Metric | MetricCollection)}

    def _travels(self, path: str, name: str, value: Any) -> bool:
        if name == "forward":  # Lightning assigns it in each step
            return False
        if path in self._stateful and _holds_large(value):
            return False  # such as averaged weights, which need not go to all ranks in each step
        return super()._travels(path, name, value)


def _names_its_state(callback: Callback) -> bool:
    return any(is_overridden(hook, callback, Callback) for hook in ("state_dict", "on_save_checkpoint"))


def _holds_large(value: Any) -> bool:
    return any(isinstance(leaf, Tensor) and leaf.nbytes > LARGE for leaf in tree_leaves(value))
