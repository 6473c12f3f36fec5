"""Extension points of the savepoint engine. The base classes here implement `--state explicit` and infer nothing.

The package `inference` has a subclass for each, and is loaded only if a job wants it.

layer.py      further parts of a savepoint. Start here
variables.py  state that the script has not named
callers.py    how the script drives a tracked iterator
data.py       state within datasets, samplers and workers
sites.py      tells the trainings of a script apart
"""

from importlib import import_module
from typing import TypeVar

from coxless.runtime.config import Settings

_T = TypeVar("_T")
_PLUGIN = "coxless.inference.plugin"


def extended(base: type[_T]) -> type[_T]:
    """Return the class that this job uses at an extension point."""
    settings, chosen = Settings(), base
    if not settings.explicit_state():
        chosen = import_module(_PLUGIN).INFERENCE[base]
    elif settings.drill():
        chosen = import_module(_PLUGIN).LINTER.get(base, base)
    return chosen
