"""Sorts what a script gives to `track`, and names each piece the same on all ranks."""

import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import count, takewhile
from typing import Any

from torch import Tensor, nn
from torch.amp import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from coxless._internal.pytorch.private import uncompiled
from coxless._internal.trees.generators import is_generator
from coxless.savepoints.adapters.adapter import Adapter, adapter_for
from coxless.savepoints.rank.loading.anatomy import Anatomy, is_loader, is_wrapper
from coxless.savepoints.rank.state.adapters import Adapters, AdapterState
from coxless.savepoints.rank.state.fields import Fields

_PER_RANK_OPTIMIZERS = ("ZeroRedundancyOptimizer", "PostLocalSGDOptimizer", "DistributedOptimizer")


@dataclass
class Things:
    """The tracked objects by kind and name."""

    modules: dict[str, nn.Module] = field(default_factory=dict)
    """Without DDP and compilation around them. The name is the prefix of their parameters: none for the first."""
    wrappers: list[tuple[nn.Module, nn.Module]] = field(default_factory=list)
    """Each of those, with the module inside."""
    parameters: dict[str, Tensor] = field(default_factory=dict)
    optimizers: dict[str, Optimizer] = field(default_factory=dict)
    schedulers: dict[str, Any] = field(default_factory=dict)
    scalers: dict[str, GradScaler] = field(default_factory=dict)
    generators: dict[str, Any] = field(default_factory=dict)
    loaders: dict[str, Iterable[Any]] = field(default_factory=dict)
    others: dict[str, Any] = field(default_factory=dict)
    """Whatever else has `state_dict` and `load_state_dict`."""
    adapters: Adapters = field(default_factory=Adapters)
    given: list[Any] = field(default_factory=list)
    """All of them, as the script has them."""

    @property
    def stateful(self) -> dict[str, Any]:
        """The objects that are saved through their own `state_dict`."""
        return self.others | self.schedulers

    def all_optimizers(self) -> dict[str, Optimizer]:
        """The tracked optimizers, and those that the objects with a `state_dict` hold."""
        tracked = set(map(id, self.optimizers.values()))
        return self.optimizers | {
            f"{name}.{path}": each
            for name, owner in self.stateful.items()
            for path, each in optimizers_within(owner).items()
            if id(each) not in tracked
        }

    def add(self, thing: Any, name: str | None = None) -> None:
        """Add an object, or each of a list, tuple or dictionary of them. None is left out.

        Raises:
            TypeError: It has no state that can be tracked.
        """
        if thing is None or self._has(thing):
            return
        if isinstance(thing, Adapter):
            self._add_adapter(thing, name)
        elif adapter := adapter_for(type(thing)):
            self._add_adapter(adapter(thing), name)
        elif isinstance(thing, dict | frozendict | list | tuple):
            for key, each in thing.items() if isinstance(thing, Mapping) else enumerate(thing):
                self.add(each, name and f"{name}.{key}")
        else:
            self.given.append(thing)
            self._add_by_kind(thing, name)

    def _has(self, thing: object) -> bool:
        return any(thing is each for each in (*self.given, *self.adapters.values()))

    def _add_adapter(self, adapter: Adapter, name: str | None, *, is_layer: bool = False) -> None:
        """is_layer: the target lies within a tracked module, and so do the modules within the target."""
        target, parts = adapter.target, list(adapter.parts())
        names = (f"{adapter.name}{number or ''}" for number in count())
        self.adapters[key := next(each for each in names if each not in self.adapters)] = adapter
        if is_new := not self._has(target):
            self.given.append(target)
            if isinstance(target, Optimizer) or all(part is not target for part in parts):
                self.adapters.replaced[key] = target
        within = set(map(id, target.modules())) if is_layer else ()
        for number, part in enumerate(parts):
            if id(part) not in within:
                (self._add_by_kind if part is target and is_new else self.add)(part, None if number else name)
        if type(adapter).state_dict is not Adapter.state_dict:
            own = name if name and name not in self.others else _free_name(adapter.name, self.others)
            self.others[own] = AdapterState(adapter)

    def _add_by_kind(self, thing: Any, name: str | None) -> None:
        if isinstance(thing, nn.Module):
            self._add_module(thing, name)
        elif isinstance(thing, Optimizer):
            self._add_optimizer(thing, name)
        elif (found := self._kind_of(thing)) is not None:
            kind, word = found
            kind[name or _free_name(word, kind)] = thing
        else:
            raise TypeError(_refusal(thing))

    def _kind_of(self, thing: Any) -> tuple[dict[str, Any], str] | None:
        if isinstance(thing, nn.Parameter):
            return self.parameters, "parameter"
        if isinstance(thing, GradScaler):
            return self.scalers, "scaler"
        if is_generator(thing):
            return self.generators, "generator"
        if is_loader(thing):
            return self.loaders, "loader"
        if isinstance(thing, LRScheduler) or (_is_stateful(thing) and hasattr(thing, "optimizer")):
            return self.schedulers, "scheduler"
        return (self.others, "object") if _is_stateful(thing) else None

    def _add_module(self, module: nn.Module, name: str | None) -> None:
        wrappers = []
        while (inner := _inside(module)) is not None:
            wrappers.append(module)
            module = inner
            self.given.append(inner)
        self.wrappers += [(wrapper, module) for wrapper in wrappers]
        if all(module is not each for each in self.modules.values()):
            self.modules[(name or _free_name("module", self.modules)) if self.modules else ""] = module
            adapters = {kind: adapter_for(kind) for kind in set(map(type, module.modules()))}
            for layer in module.modules():
                if (kind := adapters[type(layer)]) and not self.adapters.covers(layer):
                    self._add_adapter(kind(layer), None, is_layer=True)

    def _add_optimizer(self, optimizer: Optimizer, name: str | None) -> None:
        per_rank = [each.__name__ for each in type(optimizer).__mro__ if each.__name__ in _PER_RANK_OPTIMIZERS]
        if per_rank and not isinstance(getattr(optimizer, "optim", None), Optimizer):
            raise TypeError(f"a {per_rank[0]} with overlap_with_ddp steps where coxless cannot see it: leave that out")
        name = name or _free_name("optimizer", self.optimizers)
        self.optimizers[name] = optimizer
        if per_rank:  # its `state_dict` is a collective, or repeats that of the optimizer within
            if hasattr(optimizer, "averager"):
                self.others[f"{name}.averager"] = Fields(optimizer.averager)
        elif type(optimizer).state_dict is not Optimizer.state_dict and not self.adapters.covers(optimizer):
            self.others[name] = optimizer  # it keeps more than `state` and `param_groups`
        for attribute, inner in vars(optimizer).items():
            if isinstance(inner, Optimizer):
                self.add(inner, f"{name}.{attribute}")

    def named_modules(self) -> Iterator[tuple[str, nn.Module]]:
        """Each module within the tracked ones, once."""
        seen: set[nn.Module] = set()
        for name, root in self.modules.items():
            yield from root.named_modules(seen, name)

    def drop_parts_of_loaders(self) -> None:
        """A sampler or dataset goes with its loader, and a loader with its wrapper."""
        parts = {
            id(part)
            for loader in self.loaders.values()
            for owner in (loader, getattr(loader, "batch_sampler", None))
            for part in (getattr(owner, name, None) for name in ("sampler", "batch_sampler", "dataset"))
        }
        held = {id(each): set(map(id, Anatomy(each).within())) for each in self.loaders.values() if is_wrapper(each)}
        parts |= {part for key, within in held.items() for part in within if key not in held.get(part, ())}
        self.loaders = {name: each for name, each in self.loaders.items() if id(each) not in parts}

    def names(self) -> list[str]:
        """What must be tracked again for a state to fit. A rank may have loaders and objects that others lack."""
        kinds = {"optimizer": self.optimizers, "scheduler": self.schedulers, "scaler": self.scalers}
        return sorted(f"the {word} {name!r}" for word, kind in kinds.items() for name in kind)


def is_thing(value: Any) -> bool:
    """Whether a keyword of `track` names objects, and no plain value."""
    if adapter_for(type(value)):
        return True
    if isinstance(value, dict | frozendict | list | tuple):
        return any(map(is_thing, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, nn.Parameter) or _is_stateful(value) or is_generator(value) or is_loader(value)


def optimizers_within(owner: object) -> dict[str, Optimizer]:
    """The optimizers among an object's attributes, and in its lists and dictionaries of optimizers, by path."""
    found = {}
    for name, held in getattr(owner, "__dict__", {}).items():
        if isinstance(held, Optimizer):
            found[name] = held
        elif type(held) in (list, tuple, dict):
            items = held.values() if isinstance(held, dict) else held
            leading = takewhile(lambda each: isinstance(each, Optimizer), items)
            found |= {f"{name}[{number}]": each for number, each in enumerate(leading)}
    return found


def is_a(value: object, module: str, name: str) -> bool:
    """As `isinstance`, for a class of a module that need not be imported."""
    kind = getattr(sys.modules.get(module), name, None)
    return kind is not None and isinstance(value, kind)


def _is_stateful(thing: object) -> bool:
    return callable(getattr(thing, "state_dict", None)) and callable(getattr(thing, "load_state_dict", None))


def _inside(module: nn.Module) -> nn.Module | None:
    if isinstance(module, DistributedDataParallel | nn.DataParallel):
        return module.module
    return None if (inner := uncompiled(module)) is module else inner


def _free_name(word: str, taken: Mapping[str, object]) -> str:
    return f"{word}{len(taken) or ''}"


def _refusal(thing: object) -> str:
    given = f"coxless.track is given a {type(thing).__name__}, which it cannot restore"
    if isinstance(thing, Iterator):
        return f"{given}: give it the DataLoader that the iterator comes from, or the module for its parameters()"
    return (
        f"{given}: give it modules, optimizers, loaders, generators, or objects with state_dict and load_state_dict. "
        "A plain value needs a name, as in track(model, best=0.0)"
    )
