"""The Trainer of `lightning` or `pytorch_lightning`, with savepoints. It needs the extra `lightning`."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from coxless.savepoints.trainers.lightning import protect as protect

if TYPE_CHECKING:
    from coxless.savepoints.trainers.lightning.trainer import Trainer

__all__ = ["Trainer"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("coxless.savepoints.trainers.lightning.trainer"), name)
