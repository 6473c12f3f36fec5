"""Finds the lists that a sampler or a stream shuffles in place. They are too large for a savepoint."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from coxless.training.elastic.loading.tape import digest

_VALUES = 8


class ShuffledInPlace:
    """Watches a few items of each list, array and tensor that some objects hold."""

    def __init__(self, owners: Mapping[str, object]) -> None:
        self._watched = {
            f"{type(owner).__name__}.{key}": (value, _digest(value))
            for owner in owners.values()
            for key, value in getattr(owner, "__dict__", {}).items()
            if _is_sequence(value) and len(value) > 1
        }
        self.known: set[str] = set()
        """The names of those that have changed."""

    def names(self) -> list[str]:
        """Look again, and return `known`."""
        self.known |= {name for name, (value, first) in self._watched.items() if _digest(value) != first}
        return sorted(self.known)


def _is_sequence(value: Any) -> bool:
    kind = type(value)
    return kind is list or ((kind is torch.Tensor or kind.__name__ == "ndarray") and value.ndim == 1)


def _digest(values: Any) -> int:
    few = values[:: max(1, len(values) // _VALUES)]
    return digest(few if isinstance(few, list | torch.Tensor) else few.tolist())
