"""The hooks through which savepoints can include state that the script has not passed to `track`.

The base classes here add nothing, which is `--state explicit`. `inferred_state` has a subclass for each, and
is loaded only if a job wants it.

layer.py      further parts of a savepoint. Start here
variables.py  state that the script has not named
callers.py    how the script drives a tracked iterator
data.py       state within datasets, samplers and workers
sites.py      tells apart several trainings in one script
"""

from importlib import import_module

from coxless.runtime.config import Settings

_PLUGIN = "coxless.savepoints.inferred_state.plugin"


def extended[T](base: type[T]) -> type[T]:
    """Return the subclass of the hook class `base` that infers or lints untracked state; `base` if neither is on."""
    settings, chosen = Settings(), base
    if not settings.explicit_state():
        chosen = import_module(_PLUGIN).INFERENCE[base]
    elif settings.drill():
        chosen = import_module(_PLUGIN).LINTER.get(base, base)
    return chosen
