"""Lightning is published under two names, with the same code and distinct classes."""

import logging
import re
from importlib import import_module
from typing import Any

logger = logging.getLogger(__name__)

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
TESTED = (2, 6)


def package_of(value: object) -> str | None:
    """The package of the nearest base class of an object that is Lightning's."""
    modules = (str(base.__module__) for base in value.__class__.__mro__)
    return next((name for module in modules for name in PACKAGES if module.startswith(f"{name}.")), None)


def stock(trainer: object, module: str) -> Any:
    """A module of this Trainer's package, such as "callbacks"."""
    return import_module(f"{package_of(trainer)}.{module}")


def callbacks_of(trainer: Any, kind: str) -> list[Any]:
    """This Trainer's callbacks of one of Lightning's classes, such as "ModelCheckpoint"."""
    return [each for each in trainer.callbacks if isinstance(each, getattr(stock(trainer, "callbacks"), kind))]


def check_version(package: str) -> None:
    """Raise ImportError for a version outside the supported range, and warn of one that is newer than the tested."""
    version, name = import_module(package).__version__, package.partition(".")[0]
    found = tuple(map(int, re.findall(r"\d+", version)[:2]))
    tested = "{}.{}".format(*TESTED)
    way_out = f"pip install '{name}=={tested}.*'"
    if not TESTED <= found < (TESTED[0] + 1,):
        raise ImportError(f"coxless supports {name} from {tested} to {TESTED[0]}.x, and this is {version}: {way_out}")
    if found != TESTED:
        logger.warning(
            "%s %s is untested, and a resume may differ if its loops do: %s. Or check this version once with --drill",
            name,
            version,
            way_out,
        )
