"""What the Trainer needs, besides the engine's loaders, to make the same updates with another number of ranks."""

import functools
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from accelerate.data_loader import DataLoaderDispatcher
from torch.utils.data import IterableDataset

from coxless._internal.patching import replaced
from coxless.savepoints.trainers.transformers.batches import Batches

_LABELS = ("labels", "shift_labels")
_IGNORED = -100


class WithLength:
    """A loader with the length that it has once the engine has split its batches anew."""

    def __init__(self, loader: Any, length: int) -> None:
        self._loader, self._length = loader, length

    def __len__(self) -> int:
        return self._length

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


def is_dealt(loader: Any) -> bool:
    """Whether Accelerate divides its samples or batches, and not their indices."""
    return type(loader) is DataLoaderDispatcher or isinstance(loader.dataset, IterableDataset)


class Weights:
    """Weights each rank's loss by its share of a global batch that does not divide evenly.

    Whether a loss is a mean or is divided by `num_items_in_batch` cannot be known. So that number is weighted too: in
    the second case the two factors cancel.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._waiting: deque[float] = deque()

    def get_batch_samples(self, original: Callable[..., Any], batches: Batches, *arguments: Any, **named: Any) -> Any:
        """Wraps that method of the Trainer. A sample that only keeps an idle rank in step has no tokens that count."""
        self._waiting.clear()
        hidden: list[tuple[Any, dict[str, Any]]] = []

        def noted() -> Iterator[Any]:
            for batch in batches:
                self._waiting.append(weight := batches.weight())
                if not weight and isinstance(batch, Mapping) and self._trainer.args.average_tokens_across_devices:
                    labels = {name: batch[name] for name in _LABELS if isinstance(batch.get(name), torch.Tensor)}
                    hidden.append((batch, labels))
                    hidden[-1][0].update({name: torch.full_like(each, _IGNORED) for name, each in labels.items()})
                yield batch

        samples = original(noted(), *arguments, **named)
        for batch, labels in hidden:  # a mean over no token would be NaN
            batch.update(labels)
        return samples

    def training_step(
        self, original: Callable[..., Any], model: Any, inputs: Any, num_items_in_batch: Any = None
    ) -> Any:
        """Wraps that method of the Trainer."""
        trainer, items = self._trainer, num_items_in_batch
        weight = self._waiting.popleft() if self._waiting else 1.0
        if items is not None and trainer.args.average_tokens_across_devices and weight not in (0, 1):
            items = items * weight
        backward = functools.partial(_backward, trainer.accelerator.backward, weight)
        with replaced(trainer.accelerator, "backward", backward):
            return weight * original(model, inputs, items)


def _backward(original: Callable[..., Any], weight: float, loss: Any, **named: Any) -> Any:
    """The engine does not weight a backward pass that is given its first gradient."""
    return original(loss, **named | {"gradient": weight * named.get("gradient", torch.ones_like(loss))})
