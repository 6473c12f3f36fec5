"""The `Trainer` of Hugging Face's transformers. It needs the extra `transformers`.

With `CrewTrainer` or `CrewMixin` the survivors of a fault go on. With the others, all ranks resume from a savepoint.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from coxless.savepoints.trainers.transformers import protect as protect

if TYPE_CHECKING:
    from coxless.integrations.crew.transformers import CrewMixin, CrewTrainer
    from coxless.savepoints.trainers.transformers.trainer import Seq2SeqTrainer, Trainer

__all__ = ["CrewMixin", "CrewTrainer", "Seq2SeqTrainer", "Trainer"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    is_crew = name.startswith("Crew")
    module = "coxless.integrations.crew.transformers" if is_crew else "coxless.savepoints.trainers.transformers.trainer"
    return getattr(import_module(module), name)
