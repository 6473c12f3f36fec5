"""What `self.log` has accumulated on one rank, and the latest value of each metric. No checkpoint has these."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from coxless.savepoints.trainers.lightning.packages import stock

_CONNECTOR = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics", "_current_fx", "_first_loop_iter")
_OPTIONS = (
    *("fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "enable_graph", "add_dataloader_idx"),
    *("dataloader_idx", "metric_attribute"),
)
_SUMS = ("value", "cumulated_batch_size")
_CACHES = ("has_reset", "_forward_cache", "_computed", "_update_count")
_MERGES = {"mean": (torch.add, 0), "sum": (torch.add, 0), "max": (torch.max, -torch.inf), "min": (torch.min, torch.inf)}
"""By reduction: how the parts of two ranks add up, and the part of a rank without samples."""


class Logged:
    """A validation is never resumed in its middle, so only the training's sums count."""

    def __init__(self, trainer: Any, modules: Mapping[str, Any]) -> None:
        """modules: the tracked ones, among which are the torchmetrics that are logged."""
        self._trainer, self._modules = trainer, modules
        self._names = {id(each): name for name, each in modules.items()}
        self._results = trainer.fit_loop.epoch_loop._results

    def unfit(self) -> str | None:
        """The name of a metric that is being accumulated, and whose process group or object a resume would not find."""
        found = (each.meta.name for each in self._results.values() if not (each.has_reset or self._is_fit(each)))
        return next(found, None)

    def _is_fit(self, result: Any) -> bool:
        return result.meta.sync.group is None and (result.is_tensor or id(result.value) in self._names)

    def state_dict(self) -> dict[str, Any]:
        """Nothing is copied."""
        results = {
            key: {
                "options": [getattr(result.meta, name) for name in _OPTIONS],
                "reduction": [result.meta.reduce_fx.__name__, result.meta.sync.should, result.meta.sync.rank_zero_only],
                "metric": None if result.is_tensor else self._names[id(result.value)],
                "held": {
                    name: value
                    for name, value in vars(result).items()
                    if name in _CACHES or (name in _SUMS and result.is_tensor)
                },
            }
            for key, result in self._results.items()
            if self._is_fit(result)
        }
        return {
            "results": results,
            "connector": {name: vars(self._trainer._logger_connector)[name] for name in _CONNECTOR},
        }

    def load_state_dict(self, tree: dict[str, Any]) -> None:
        """Undo `state_dict`."""
        kinds = stock(self._trainer, "trainer.connectors.logger_connector.result")
        self._results.clear()
        for key, saved in tree["results"].items():
            reduction, synchronized, rank_zero_only = saved["reduction"]
            meta = kinds._Metadata(reduce_fx=reduction, **dict(zip(_OPTIONS, saved["options"], strict=True)))
            meta.sync = kinds._Sync(self._trainer.strategy.reduce, synchronized, rank_zero_only)
            result = self._results[key] = kinds._ResultMetric(meta, is_tensor=saved["metric"] is None)
            result.to(self._trainer.strategy.root_device)
            vars(result).update(saved["held"])
            if not result.is_tensor:
                result.value = self._modules[saved["metric"]]
        vars(self._trainer._logger_connector).update(tree["connector"])

    def inherit(self, trees: Sequence[dict[str, Any]]) -> None:
        """With another number of ranks: let the sums be those of these old ranks, so that each sample counts once."""
        for key, result in self._results.items():
            if not (result.is_tensor and result.meta.on_epoch):
                continue
            merge, nothing = _MERGES[result.meta.reduce_fx.__name__]
            for name in vars(result).keys() & _SUMS:
                total = torch.full_like(getattr(result, name), nothing)
                for tree in (each for each in trees if key in each["results"]):
                    total = merge(total, tree["results"][key]["held"][name].to(total.device))
                setattr(result, name, total)
