"""The `Trainer` of Hugging Face's transformers, with savepoints. It needs the extra `transformers`."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from coxless.savepoints.trainers.transformers import protect as protect

if TYPE_CHECKING:
    from coxless.savepoints.trainers.transformers.trainer import Seq2SeqTrainer, Trainer

__all__ = ["Seq2SeqTrainer", "Trainer"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("coxless.savepoints.trainers.transformers.trainer"), name)
