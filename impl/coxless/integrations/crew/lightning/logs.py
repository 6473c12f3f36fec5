"""Takes what a step of a LightningModule logs, and adds to torchmetrics, from each micro-batch to all ranks."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import Metric

from coxless._internal.patching import overridden
from coxless.integrations.crew.batches import refuse
from coxless.integrations.crew.effects import Effects, Record, arrived, sendable
from coxless.savepoints.trainers.lightning.packages import stock

_OPTIONS = ("prog_bar", "logger", "on_step", "on_epoch", "add_dataloader_idx", "metric_attribute")
_CACHES = ("_update_count", "_computed", "_forward_cache")


class Logs:
    """Records the effects of one step, and replays those of a whole global batch as if one device had run it."""

    def __init__(self, trainer: Any, owners: dict[str, Any], effects: Effects) -> None:
        """`owners` are the module and the callbacks whose hooks may have effects."""
        self._trainer, self._effects = trainer, effects
        self._metrics = {
            f"{owner}.{name}.{path}": metric
            for owner, each in owners.items()
            for name, held in ({"": each} if isinstance(each, nn.Module) else vars(each)).items()
            if isinstance(held, nn.Module) and (held is each or held is not trainer.lightning_module)
            for path, metric in held.named_modules()
            if isinstance(metric, Metric)
        }
        self._names = {id(metric): name for name, metric in self._metrics.items()}

    @property
    def can_merge(self) -> bool:
        """Whether the states of all torchmetrics can be merged."""
        return all(map(_can_merge, self._metrics.values()))

    @contextmanager
    def recorded(self, hook: str, rows: int = 0) -> Iterator[Record]:
        """Keep the logs and the metrics' updates of the block from taking effect, and put them into a record."""
        results, calls = self._trainer._results, list[Any]()
        totals = {name: _emptied(metric) for name, metric in self._metrics.items()}
        try:
            with self._effects.recorded(hook) as record, overridden(results, "log", partial(self._note, calls, rows)):
                yield record
            touched = {name: metric for name, metric in self._metrics.items() if metric._update_count}
            for name in (name for name, metric in touched.items() if not _can_merge(metric)):
                refuse(f"the {type(touched[name]).__name__} in {hook}", "the ranks cannot merge its states")
            states = {name: [each._forward_cache is not None, each.metric_state] for name, each in touched.items()}
            record |= sendable({"logs": calls, "metrics": states})
        finally:
            for name, total in totals.items():
                vars(self._metrics[name]).update(total)

    def _note(self, calls: list[Any], rows: int, fx: str, name: str, value: Any, **options: Any) -> None:
        reduction = str(getattr(options["reduce_fx"], "__name__", options["reduce_fx"])).lower().replace("avg", "mean")
        size = options["batch_size"] or rows
        if not size and options["on_epoch"] and reduction == "mean" and isinstance(value, Tensor):
            size = stock(self._trainer, "utilities.data").extract_batch_size(self._trainer._results.batch)
        sent = value if isinstance(value, Tensor) else self._names[id(value)]
        calls.append([fx, name, sent, size or 1, reduction, [options[each] for each in _OPTIONS]])

    def replay(self, records: Sequence[Record]) -> None:
        """Apply the records of the micro-batches of one batch."""
        device = self._trainer.strategy.root_device
        calls: dict[Any, list[Any]] = {}
        states: dict[str, list[Any]] = {}
        for record in records:
            self._effects.replay(record, device)
            for name, state in arrived(record["metrics"], device).items():
                states.setdefault(name, []).append(state)
            names: list[Any] = []
            for fx, name, *rest in arrived(record["logs"], device):
                calls.setdefault((fx, name, names.count((fx, name))), []).append(rest)
                names.append((fx, name))
        for name, parts in states.items():
            _add(self._metrics[name], [state for _, state in parts], forwards=parts[0][0])
        for (fx, name, _), parts in calls.items():
            value, _, reduction, options = parts[0]
            size = sum(size for _, size, *_ in parts)
            if isinstance(value, str):
                value = self._metrics[value]
            elif len(parts) > 1 and reduction == "mean":
                value = sum(each * (own / size) for each, own, *_ in parts)
            elif len(parts) > 1:
                value = getattr(torch, reduction)(torch.stack([each for each, *_ in parts]))
            named = dict(zip(_OPTIONS, options, strict=True), sync_dist_fn=self._trainer.strategy.reduce)
            self._trainer._results.log(fx, name, value, batch_size=size, reduce_fx=reduction, **named)


def _can_merge(metric: Any) -> bool:
    """A tensor without a reduction is stacked by rank, and only the metric's own `compute` knows what that means."""
    return not any(
        metric._reductions[name] is None and isinstance(each, Tensor) for name, each in metric._defaults.items()
    )


def _emptied(metric: Any) -> dict[str, Any]:
    """Give a metric new, empty states, and return the attributes that it had."""
    before = {name: vars(metric)[name] for name in (*metric._defaults, *_CACHES)}
    empty: dict[str, Any] = {
        name: each.to(metric.device, copy=True) if isinstance(each, Tensor) else []
        for name, each in metric._defaults.items()
    }
    vars(metric).update(empty, _update_count=0, _computed=None, _forward_cache=None)
    return before


def _add(metric: Any, states: list[dict[str, Any]], *, forwards: bool) -> None:
    """Add the states of a batch's micro-batches to a metric, as its `forward` would add the batch."""
    total = _emptied(metric)
    vars(metric).update(states[0], _update_count=1)
    for state in states[1:]:
        earlier = metric.metric_state
        vars(metric).update(state, _update_count=metric._update_count + 1)
        metric._reduce_states(earlier)
    value = metric.compute() if forwards else None
    vars(metric).update(_update_count=total["_update_count"] + 1, _computed=None, _forward_cache=value)
    metric._reduce_states(total)
