"""Gives a savepoint the names that the layers have now. `torch.compile` and activation checkpointing change them."""

from collections.abc import Iterable
from typing import Any

from coxless._internal.pytorch.private import without_wrappers
from coxless.savepoints.rank.loops.engine import Tree
from coxless.savepoints.rank.resizing.old_ranks import moments
from coxless.savepoints.trees import SHARED

_EXTRA = "extra state of "


class Names:
    """Translates the saved names of modules, parameters and buffers."""

    def __init__(self, modules: Iterable[str], parameters: Iterable[str]) -> None:
        """Take the present names. Each wrapper comes before the module within it."""
        self._parameters = {without_wrappers(each): each for each in parameters}
        self._modules = list(modules)
        self._inner = {without_wrappers(each): each for each in self._modules}

    def translate(self, tree: Tree) -> None:
        """Rename within a rank's tree."""
        own, shared = tree["own"], tree[SHARED]
        tensors, evaluating = [*shared["parameters"], *shared["buffers"]], set(own["settings"]["evaluating"])
        if list(map(self._tensor, tensors)) == tensors and evaluating.issubset(self._modules):
            return
        built = own.get("set-up", {}).get("built", {})
        by_tensor = shared["parameters"], shared["buffers"], shared["gradients"], built.get("buffers", {})
        for table in (*by_tensor, *shared["optimizers"].values()):
            _rekey(table, map(self._tensor, table))
        for settings in (built, *(each["settings"] for each in moments(own))):
            for group in (each for groups in settings.get("groups", {}).values() for each in groups):
                group["params"] = list(map(self._tensor, group["params"]))
            if "frozen" in settings:
                settings["frozen"] = list(map(self._tensor, settings["frozen"]))
                evaluating = set(map(without_wrappers, settings["evaluating"]))
                settings["evaluating"] = [each for each in self._modules if without_wrappers(each) in evaluating] + [
                    each for each in settings["evaluating"] if without_wrappers(each) not in self._inner
                ]
        _rekey(shared["objects"], map(self._object, shared["objects"]))
        for objects in (each["objects"] for each in moments(own)):
            _rekey(objects["own"]["metrics"], map(self._module, objects["own"]["metrics"]))
            _rekey(objects["own"]["others"], map(self._object, objects["own"]["others"]))
            objects["large"] = list(map(self._object, objects["large"]))

    def _module(self, name: str) -> str:
        return self._inner.get(without_wrappers(name), name)

    def _tensor(self, name: Any) -> Any:
        if not isinstance(name, str):
            return name
        module, _, own = name.rpartition(".")
        return self._parameters.get(without_wrappers(name)) or f"{self._module(module)}.{own}".removeprefix(".")

    def _object(self, name: str) -> str:
        return f"{_EXTRA}{self._module(name[len(_EXTRA) + 1 : -1])!r}" if name.startswith(_EXTRA) else name


def _rekey(table: dict[Any, Any], keys: Iterable[Any]) -> None:
    renamed = dict(zip(keys, table.values(), strict=True))
    table.clear()
    table.update(renamed)


def shown_name(path: str) -> str:
    """Return the path of a variable or an attribute as the log shows it, and as `--reset` takes it."""
    return path.removeprefix("global ").removeprefix("__main__.")
