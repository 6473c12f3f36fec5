"""Keeps programs working that use the names of an earlier release. Each use gives a DeprecationWarning.

    __init__.py    where each module and name has moved, and the import hook that finds it there
    signatures.py  arguments and attributes that are gone
    removed.py     functions that have no successor
    distributed/   `coxless.distributed`
    traces/        on the `__path__` of coxless_traces

The library imports this file and `signatures.py`, so they import it only by name, when an old name is used.
"""

import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any

_REMOVED = "coxless_deprecated.removed"
_DISTRIBUTED = "coxless.distributed"
_ELASTIC = "coxless.training.elastic"
_SAVEPOINTS = "coxless.savepoints"
_INFERRED, _RANK = f"{_SAVEPOINTS}.inferred_state", f"{_SAVEPOINTS}.rank"
_LIFECYCLE = f"{_SAVEPOINTS}.launcher.lifecycle"
_STATUS = ("coxless.status", "coxless.launcher.status")
_SUPERVISOR = "coxless.launcher.supervisor"

MOVED_MODULES: Mapping[str, tuple[str, ...]] = {
    "coxless.address": ("coxless.stores.address", "coxless.stores.etcd.address", "coxless.stores.local_stores"),
    "coxless.crew": ("coxless.runtime.crew",),
    "coxless.dead_marks": ("coxless.launcher.dead_marks",),
    _DISTRIBUTED: ("coxless_deprecated.distributed",),
    "coxless.iteration": ("coxless.runtime.iteration",),
    "coxless.keys": ("coxless.protocol.keys",),
    "coxless.output": ("coxless.launcher.output",),
    "coxless.records": ("coxless.protocol.values",),
    "coxless.server": ("coxless.stores.server",),
    "coxless.savepoints.cluster": (),
    "coxless.savepoints.cluster.planning": (f"{_LIFECYCLE}.planning",),
    "coxless.savepoints.lifecycle": (_LIFECYCLE,),
    **{
        f"coxless.savepoints.lifecycle.{name}": (f"{_LIFECYCLE}.{name}",)
        for name in ("effects", "events", "state", "transition")
    },
    **dict.fromkeys(_STATUS, ("coxless.cli.crew_status",)),
    **{
        f"{old}.{name}": (f"coxless.cli.crew_status.{name}",)
        for old in _STATUS
        for name in ("command", "diagnosis", "look", "observation", "report", "screen", "source")
    },
    "coxless.store": ("coxless.stores.connect",),
    "coxless.stores.local_etcd": ("coxless_traces.testkit.local_etcd",),
    "coxless.supervisor": (_SUPERVISOR,),
    "coxless.torch_environment": ("coxless.launcher.torch_environment",),
    "coxless.training.average": ("coxless.training.group.gradients",),
    "coxless.training.background": ("coxless.training.group.pending_work",),
    _ELASTIC: (),
    f"{_ELASTIC}.guard": (f"{_SAVEPOINTS}.decorator.guard.groups",),
    f"{_ELASTIC}.loading": (f"{_RANK}.loading.cursor",),
    f"{_ELASTIC}.tracked": (f"{_RANK}.loops.state",),
    f"{_ELASTIC}.variables": (f"{_INFERRED}.variables.carried",),
    "coxless.training.groups": ("coxless.training.group.epoch_group", "coxless.errors"),
    "coxless.training.sharding": ("coxless.training.data.sharding",),
    "coxless.training.state.values": ("coxless._internal.state.values",),  # pickles name it
    "coxless.training.transfer": ("coxless.training.state.transfer", "coxless.errors"),
    "coxless_traces.validation": ("coxless_traces.validate.verdict",),
}
"""A module that is gone, and the modules in which its names are looked up, in this order."""

RENAMED: Mapping[str, str] = {
    "coxless.adapters": f"{_SAVEPOINTS}.adapters",
    "coxless.inference": _INFERRED,
    "coxless.integrations": f"{_SAVEPOINTS}.trainers",
    "coxless.launcher.drivers": f"{_SAVEPOINTS}.launcher.drivers",
    "coxless.launcher.lifecycle": _LIFECYCLE,
    "coxless.reentry": f"{_SAVEPOINTS}.decorator",
    "coxless.reentry.decorator": f"{_SAVEPOINTS}.decorator.elastic",
    "coxless.stores.objects": "coxless.storage.objects",
    "coxless.tracking": _RANK,
}
"""A package or module with its new name. All modules below it have moved with it."""

MOVED_NAMES: Mapping[str, str] = {
    **{f"coxless.events.{name}": _SUPERVISOR for name in ("Event", "Exited", "Kind", "RestartPolicy", "backoff")},
    "coxless.events.never": _REMOVED,
    "coxless.supervisor.never": _REMOVED,
    "coxless.training.average.average_buffers": _REMOVED,
    "coxless.training.average_buffers": _REMOVED,
    f"{_ELASTIC}.guard.check_torch": "coxless._internal.pytorch.c10d",
    f"{_ELASTIC}.loading.counting_from": f"{_INFERRED}.script.counting",
    f"{_ELASTIC}.loading.is_loader": f"{_RANK}.loading.anatomy",
    f"{_ELASTIC}.tracked.track": f"{_RANK}.track",
    f"{_ELASTIC}.variables.can_resume": f"{_INFERRED}.script.frame_variables",
    f"{_ELASTIC}.variables.loop_frame": "coxless._internal.introspection.frames",
    "coxless.training.trainer.CrewFinished": "coxless.errors",
}
"""A name that has moved by itself, and the module that has it now."""

_INSTEAD = {
    "never": "use coxless.launcher.supervisor.backoff(0)",
    "average_buffers": "see docs/upgrade.md for averaged buffers",
}

_INSTEAD_OF_MODULE = {
    **{f"coxless.{name}": "import its names from coxless" for name in ("crew", "iteration", "records")},
    **{
        f"coxless.training.{name}": "import its names from coxless.training"
        for name in ("average", "background", "groups", "sharding", "transfer")
    },
    **dict.fromkeys(_STATUS, "use the command `coxless status`"),
    _DISTRIBUTED: "use torch.distributed with coxless.track, as docs/upgrade.md shows",
    **{
        old: "use coxless.track. The other names are internal now, and their own warnings say where they are"
        for old in MOVED_MODULES
        if old.startswith(_ELASTIC)
    },
    "coxless.savepoints.cluster": f"import planning from {_LIFECYCLE}",
}
"""The advice for a module whose successor is not the first of its homes in MOVED_MODULES."""


def warn(what: str, instead: str, *, stacklevel: int = 3) -> None:
    """Warn of a deprecated use. By default the warning points at the caller of the function that calls this."""
    warnings.warn(f"{what} is deprecated: {instead}", DeprecationWarning, stacklevel=stacklevel)


def present_name(module: str) -> str:
    """Return the name that a module has now, for one that a release has written into a checkpoint."""
    old = max((each for each in RENAMED if f"{module}.".startswith(f"{each}.")), key=len, default=None)
    return module if old is None else RENAMED[old] + module.removeprefix(old)


def _homes_of(module: str) -> tuple[str, ...] | None:
    """Return the modules that have the names of a module that is gone; None if there never was such a module."""
    if module in MOVED_MODULES:
        return MOVED_MODULES[module]
    with suppress(ModuleNotFoundError):  # its parent is no package
        if (new := present_name(module)) != module and find_spec(new) is not None:
            return (new,)
    return None


def getattr_of(module: str) -> Callable[[str], Any]:
    """Return the `__getattr__` through which `module` offers the names and submodules that it once had."""

    def __getattr__(name: str) -> Any:
        old = f"{module}.{name}"
        if _homes_of(old) is not None:
            return import_module(old)
        homes = (MOVED_NAMES[old],) if old in MOVED_NAMES else _homes_of(module) or ()
        if name == "__all__" and homes:
            singly = [each.rpartition(".")[2] for each in MOVED_NAMES if each.rpartition(".")[0] == module]
            return [*_exports(import_module(homes[0])), *singly]
        for home in () if name.startswith("__") else homes:
            if name in (names := vars(import_module(home))):
                warn(old, _INSTEAD.get(name) or f"import it from {_public_home(name, home)}")
                return names[name]
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return __getattr__


def _exports(module: ModuleType) -> list[str]:
    """Return the names that `from module import *` binds."""
    return list(getattr(module, "__all__", (name for name in vars(module) if not name.startswith("_"))))


def _public_home(name: str, home: str) -> str:
    """The nearest package above `home` that exports the name, or else `home`."""
    parents = (home.rsplit(".", levels)[0] for levels in range(1, home.count(".") + 1))
    return next((each for each in parents if name in getattr(sys.modules[each], "__all__", ())), home)


class _MovedModuleImporter:
    """An import hook that serves the old module names of MOVED_MODULES and RENAMED, so that they need no stub files."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec of a moved module, or None for any other."""
        if _homes_of(name) is None:
            return None
        is_package = name not in MOVED_MODULES or any(each.startswith(f"{name}.") for each in MOVED_MODULES)
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Return None, which makes Python create an ordinary, empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Warn that the module is deprecated, and make it forward attribute look-ups to the new modules."""
        old = module.__name__
        homes = _homes_of(old) or ()
        warn(old, _INSTEAD_OF_MODULE.get(old) or f"use {homes[0]}")
        if old == _DISTRIBUTED:  # its functions are called in each step, so it warns only here
            sys.modules[_DISTRIBUTED] = import_module(homes[0])
        vars(module)["__getattr__"] = getattr_of(old)


sys.meta_path.append(_MovedModuleImporter())  # last, so it sees only imports that would fail
