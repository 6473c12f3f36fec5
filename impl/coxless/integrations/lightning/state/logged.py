"""What `self.log` has accumulated on one rank, and the latest value of each metric. No checkpoint has these."""

from __future__ import annotations

from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.trainer.connectors.logger_connector.result import _Metadata, _ResultMetric, _Sync

from coxless.integrations.trees import decode, encode

_CONNECTOR = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics", "_current_fx", "_first_loop_iter")
_OPTIONS = (
    *("fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "enable_graph", "add_dataloader_idx"),
    *("dataloader_idx", "metric_attribute"),
)
_SUMS = ("value", "cumulated_batch_size")
_CACHES = ("has_reset", "_forward_cache", "_computed", "_update_count")


def capture(trainer: Trainer, owners: dict[str, Any]) -> dict[str, Any]:
    """Return it as a tree. A validation is never resumed in its middle, so only the training's sums count."""
    results = {}
    for key, result in trainer.fit_loop.epoch_loop._results.items():
        meta, held = result.meta, vars(result)
        if meta.sync.group is not None:
            raise ValueError(f"self.log({meta.name!r}, sync_dist_group=...) is not supported in training: leave it out")
        names = (*_SUMS, *_CACHES) if result.is_tensor else _CACHES
        results[key] = {
            "options": [getattr(meta, name) for name in _OPTIONS],
            "reduction": [meta.reduce_fx.__name__, meta.sync.should, meta.sync.rank_zero_only],
            "metric": None if result.is_tensor else _path_of(result, owners),
            "held": {name: encode(held[name]) for name in names if name in held},
        }
    connector = {name: encode(getattr(trainer._logger_connector, name)) for name in _CONNECTOR}
    return {"results": results, "connector": connector}


def _path_of(result: Any, owners: dict[str, Any]) -> str:
    path = f"model.{result.meta.metric_attribute}"
    if owners.get(path) is result.value:
        return path
    for path, owner in owners.items():
        if owner is result.value:
            return path
    raise ValueError(
        f"the metric that is logged as {result.meta.name!r} has to be an attribute of the module from setup on"
    )


def restore(trainer: Trainer, tree: dict[str, Any], owners: dict[str, Any], *, own: bool) -> None:
    """Undo `capture`. If the tree is not this rank's `own`, its sums are not counted a second time."""
    device, results = trainer.strategy.root_device, trainer.fit_loop.epoch_loop._results
    results.clear()
    for key, saved in tree["results"].items():
        reduction, synchronized, rank_zero_only = saved["reduction"]
        meta = _Metadata(reduce_fx=reduction, **dict(zip(_OPTIONS, saved["options"], strict=True)))
        meta.sync = _Sync(fn=trainer.strategy.reduce, _should=synchronized, rank_zero_only=rank_zero_only)
        result = results[key] = _ResultMetric(meta, is_tensor=saved["metric"] is None)
        held = decode(saved["held"], device)
        if not result.is_tensor:
            held["value"] = owners[saved["metric"]]
        elif not own and meta.is_sum_reduction:
            held["value"].zero_()
        vars(result).update(held)
    vars(trainer._logger_connector).update(decode(tree["connector"], device))
