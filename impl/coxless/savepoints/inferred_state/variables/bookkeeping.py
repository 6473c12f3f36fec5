"""The attributes that the search for changes skips, since a library or the engine looks after them."""

import random
import sys
from collections.abc import Collection, Iterator

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset, Sampler

from coxless._internal.introspection.bytecode import assignments
from coxless._internal.introspection.packages import in_packages
from coxless._internal.pytorch.private import MODULE_CACHES, OPTIMIZER_CACHES
from coxless.savepoints._internal.introspection.kinds import has_dict
from coxless.savepoints._internal.introspection.libraries import WRAPPERS, is_subclass

_OF_A_MODULE = frozenset(vars(nn.Module())) - {"training"} | {
    *MODULE_CACHES,
    *("_trainer", "_fabric", "_current_fx_name", "_metric_attributes", "_param_requires_grad_state", "_device"),
}
_OF_A_TRACKED_MODULE = _OF_A_MODULE | {"training"}
_OF_A_LOADER = frozenset(
    {"sampler", "batch_sampler", "in_order", "next_iter_state", "dl_state_dict", "iteration", "gradient_state"}
    | {"end_of_dataloader", "remainder"}
)
_OF_AN_OPTIMIZER = frozenset({"step", *OPTIMIZER_CACHES, "grad_scale", "found_inf"})


def process_generators() -> Iterator[object]:
    """The global generators of random numbers, which each savepoint has."""
    yield from (torch.default_generator, getattr(random.random, "__self__", None))
    if numpy := sys.modules.get("numpy.random"):
        yield getattr(numpy.rand, "__self__", None)


def has_parts(owner: object) -> bool:
    """Whether `track` restores only a part of this object, so that the rest has to be looked at."""
    cls = type(owner)
    if issubclass(cls, Optimizer):
        return getattr(cls, "state_dict", None) is Optimizer.state_dict
    if issubclass(cls, IterableDataset | Sampler):
        return not hasattr(cls, "load_state_dict")
    return issubclass(cls, nn.Module | DataLoader) or is_subclass(cls, "accelerate", "Accelerator")


def bookkeeping(value: object, *, tracked: bool) -> frozenset[str]:
    """The attributes that a library keeps for itself, that `track` restores, or that `not_carried` names."""
    attributes = vars(value) if has_dict(type(value)) else {}
    own = attributes.get("not_carried", getattr(type(value), "not_carried", ()))
    names = _of_library(value, tracked=tracked)
    return names.union(own) if isinstance(own, tuple | list | set | frozenset) and own else names


def _of_library(value: object, *, tracked: bool) -> frozenset[str]:
    cls = type(value)
    if issubclass(cls, nn.Module):
        if kept := _of_a_wrapper(cls):
            return kept
        if tracked and any(is_subclass(cls, "torchmetrics", each) for each in ("Metric", "MetricCollection")):
            return frozenset(getattr(value, "_defaults", ())) | {"_*", "training"}
        return _OF_A_TRACKED_MODULE if tracked else _OF_A_MODULE
    if issubclass(cls, Optimizer):
        return _OF_AN_OPTIMIZER.union(*assignments(Optimizer))
    if issubclass(cls, DataLoader):
        return _OF_A_LOADER | {"_*"}
    if is_subclass(cls, "threading", "Thread") or is_subclass(cls, "datasets.iterable_dataset", "IterableDataset"):
        return frozenset({"_*"})
    return frozenset({"__*"} if issubclass(cls, type) else ())


def _of_a_wrapper(cls: type) -> frozenset[str]:
    """What the methods of DDP and the like assign. FSDP2 derives a class from the layer's own, and wraps nothing."""
    wrappers = [each for each in cls.__mro__ if in_packages(each.__module__, WRAPPERS)]
    if not wrappers or cls.__name__.startswith("FSDP"):
        return frozenset()
    names = _OF_A_MODULE.union({"training"}, *(each for base in wrappers for each in assignments(base)))
    return names | {"_*"} if cls.__module__.startswith("torch.") else names


def is_among(key: object, names: Collection[str]) -> bool:
    """Whether these names cover an attribute. "_*" stands for all that begin with "_", and "__*" likewise."""
    return key in names or (type(key) is str and (f"{key[:1]}*" in names or f"{key[:2]}*" in names))
