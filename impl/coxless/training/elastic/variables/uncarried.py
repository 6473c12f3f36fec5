"""State that is not carried, and of which the user is told: iterators, files, and modules that nobody tracks."""

from __future__ import annotations

import gc
import io
import sys
import types
from collections.abc import Collection, Iterable, Mapping
from itertools import chain
from typing import Any

import torch
from torch import nn

from coxless.training.elastic.variables.frames import package_of

_DEPTH, _WIDTH = 5, 2000
"""Of the search for a tracked loader within an iterator."""
_SUMMED = (torch.float64, torch.float32, torch.float16, torch.bfloat16)


def has_position(value: Any) -> bool:
    """Whether it is an iterator, as a file is."""
    return hasattr(type(value), "__next__")


def describe(iterator: Any) -> str:
    """Says what it is."""
    return "an open file" if isinstance(iterator, io.IOBase) else "an iterator"


def resumes(iterator: Any, tracked: Collection[int]) -> bool:
    """Whether another entry finds the position again: it is the end of a file, or that of a tracked loader.

    tracked: the `id` of each object that resumes by itself.
    """
    if isinstance(iterator, io.IOBase):
        return iterator.closed or iterator in (sys.stdout, sys.stderr) or "a" in str(getattr(iterator, "mode", ""))
    layer = [iterator]
    for _ in range(_DEPTH):
        for each in layer:
            if id(each) in tracked or str(type(each).__module__).partition(".")[0] == "coxless":
                return True
            if isinstance(each, types.GeneratorType) and (
                each.gi_running or (each.gi_frame and package_of(each.gi_frame.f_globals) == "coxless")
            ):
                return True
        code = (type, types.ModuleType, types.FunctionType, types.CodeType, types.FrameType)
        layer = [each for each in gc.get_referents(*layer)[:_WIDTH] if not issubclass(type(each), code)]
    return False


class Untracked:
    """The modules, scalers, parameters and DTensors among a loop's objects that are not saved in another way.

    A teacher or a loss function stays as it is. An average of the weights, or a metric, does not.
    """

    def __init__(self, objects: Mapping[str, Any], tracked: Iterable[Any], *, tensors: bool) -> None:
        """tensors: False if the parameters and DTensors are saved."""
        owners = [each for owner in tracked for each in (owner, *getattr(owner, "__dict__", {}).values())]
        saved, weights = set(map(id, owners)), list[Any]()
        for owner in owners:
            if issubclass(type(owner), nn.Module):
                saved.update(map(id, chain(owner.modules(), owner.parameters())))
                weights += chain(owner.parameters(), owner.buffers())
            elif issubclass(type(owner), torch.optim.Optimizer):
                saved.update(id(each) for group in owner.param_groups for each in group["params"])
        self._saved = saved
        others = {id(each): (path, each) for path, each in reversed(list(objects.items())) if id(each) not in saved}
        self._scalers = [
            path for path, each in others.values() if issubclass(type(each), torch.amp.GradScaler) and each.is_enabled()
        ]
        self._modules = {
            path: (each, self._sample(each)) for path, each in others.values() if issubclass(type(each), nn.Module)
        }
        special = {path: each for path, each in others.values() if tensors and _is_special(each)}
        memory = set(map(_address, weights)) if special else ()  # a `state_dict` refers to it
        self._tensors = {path: (each, each._version) for path, each in special.items() if _address(each) not in memory}

    def changed(self) -> list[str]:
        """The paths of those that have state which the loop has changed."""
        modules = [path for path, (module, first) in self._modules.items() if self._sample(module) != first]
        tensors = [path for path, (tensor, first) in self._tensors.items() if tensor._version != first]
        return self._scalers + modules + tensors[:3]

    def _sample(self, root: nn.Module) -> object:
        """An average is often updated through `.data`, which leaves the versions. So two tensors are summed."""
        modules = [each for each in root.modules() if id(each) not in self._saved]
        parameters = [
            each
            for module in modules
            for each in module.parameters(recurse=False)
            if type(each) is nn.Parameter and id(each) not in self._saved and not each.is_inference()
        ]
        plain = [
            each for each in parameters if each.dtype in _SUMMED and each.layout is torch.strided and each.data_ptr()
        ]
        sums = [repr(each.detach().flatten()[:4096].sum().item()) for each in plain[:1] + plain[-1:]]
        return sums, [each._version for each in parameters], [vars(each).get("_update_count") for each in modules]


def _is_special(value: Any) -> bool:
    """Whether it is of a subclass of Tensor, and counts its writes. Only plain tensors are carried."""
    is_subclass = issubclass(type(value), torch.Tensor) and type(value) is not torch.Tensor
    return is_subclass and _address(value) != 0 and not value.is_inference()


def _address(tensor: Any) -> int:
    if nn.parameter.is_lazy(tensor) or tensor.layout is not torch.strided:
        return 0
    return int(getattr(tensor, "_local_tensor", tensor).data_ptr())
