"""The Trainer of `lightning` or `pytorch_lightning`. It needs the extra `lightning`.

With `CrewStrategy` the survivors of a fault go on. With `Trainer`, all ranks resume from a savepoint.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from coxless.savepoints.trainers.lightning import protect as protect

if TYPE_CHECKING:
    from coxless.integrations.crew.lightning.strategy import CrewStrategy
    from coxless.savepoints.trainers.lightning.trainer import Trainer

__all__ = ["CrewStrategy", "Trainer"]
_MODULES = {
    "CrewStrategy": "coxless.integrations.crew.lightning.strategy",
    "Trainer": "coxless.savepoints.trainers.lightning.trainer",
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_MODULES[name]), name)
