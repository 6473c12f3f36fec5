"""Making values from the trees of `encoding`.

A tree can name a class, but only one that is loaded already and whose instances are plain data. Nothing is imported,
and no constructor of the script's is called.
"""

import copy
import enum
import json
import sys
import threading
from collections import defaultdict, deque
from collections.abc import Mapping
from itertools import chain, compress, count, repeat
from types import FunctionType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from coxless._internal.pytorch.private import buffers_of, is_view
from coxless._internal.trees.bits import memory_of
from coxless.savepoints._internal import numbers
from coxless.savepoints._internal.introspection.kinds import WEAK, Kind, NotCarriedError, contents, fill, kind_of
from coxless.savepoints._internal.moved_modules import present_name
from coxless.savepoints.inferred_state.variables import encoding
from coxless.savepoints.inferred_state.variables.baseline import Baseline
from coxless.savepoints.inferred_state.variables.uncarried import has_position
from coxless.savepoints.inferred_state.variables.watched import overwrite

_BUILT_IN = (list, set, deque, defaultdict, dict, SimpleNamespace, threading.local, object)


class Decoder:
    """Reads the values of one savepoint.

    reuse: an object that the loop has made already, and that stands where the tree has one of its type, is filled
    instead of replaced. It may have been passed to a function that is running.
    counterparts: if given, just these objects are filled, wherever they stand. The keys are the ids in the tree.
    """

    def __init__(
        self, baseline: Baseline, rare: Mapping[str, Any], *, reuse: bool, counterparts: Mapping[int, Any] | None = None
    ) -> None:
        self._baseline = baseline
        self._rare = rare
        self._reuse, self._counterparts = reuse, counterparts
        self.made: dict[int, Any] = {}
        """The mutable objects, by their ids in the tree."""
        self._taken: set[int] = set()

    def value(self, tree: Any, present: Any = None) -> Any:
        """The value of a tree, to replace `present`. Raises NotCarriedError if it needs something that is not there."""
        if present is not None and self._baseline.bulk and self._baseline.item(present):
            present = None  # A row of large data is still needed, wherever it has moved, and so is all that it holds.
        match tree:
            case ["at", path]:
                return present if self._baseline.paths.get(id(present)) == path else self._at(path)
            case ["id", owner]:
                return id(self.value(owner))
            case ["item", path, number] if number < len(self._baseline.bulk.get(path, ())):
                return self._baseline.bulk[path][number]
            case ["method", owner, name] if isinstance(
                getattr(type(owner := self.value(owner)), name, 0), FunctionType
            ):
                return getattr(owner, name)
            case ["resumed"]:
                if not has_position(present):
                    raise NotCarriedError("it holds an iterator that is not there this time")
                return present
            case ["part", key]:
                return self.value(self._rare[key], present)
            case ["constant", constant]:
                return numbers.constant_from(constant)
            case ["class", module, name]:
                return _class(module, name)
            case ["member", cls, value] if issubclass(cls := self.value(cls), enum.Enum):
                return cls(self.value(value))
            case ["tuple", cls, runs] if kind_of(cls := self.value(cls)) is Kind.TUPLE:
                return _tuple(cls, self.items(runs, present if type(present) is cls else ()))
            case ["weight", path, name, itself]:
                module = self._at(path)
                if (weight := dict(chain(module.named_parameters(), module.named_buffers())).get(name)) is None:
                    raise NotCarriedError(f"`{path}.{name}`, which is not there this time")
                return weight if itself else weight.detach()
            case ["submodule", path, name, *more]:
                module = dict(self._at(path).named_modules(remove_duplicate=False)).get(name)
                if module is None or (more and type(module).__qualname__ != more[0]):
                    raise NotCarriedError("a layer with weights that the loop has made")
                return self._with_settings(module, more[1:])
            case [str(), int(identity), *_]:
                if identity not in self.made:
                    own = (self._counterparts or {}).get(identity, present)
                    self.made[identity] = self._mutable(tree, own)
                return self.made[identity]
            case list():
                raise NotCarriedError(f"something unknown ({tree!a:.60})")
        return tree

    def items(self, runs: list[Any], present: Any) -> list[Any]:
        """The `contents` that `Encoder.items` wrote."""
        kept: list[Any] = []
        if runs[0][0] == "bulk":
            if runs[0][1] not in self._baseline.bulk:
                raise NotCarriedError("of another size this time")
            kept, runs = self._baseline.bulk[runs[0][1]], runs[1:]
        values, before = list(kept), contents(present)
        for trees in (self._rare[run] if tag == "part" else run for tag, run in runs):
            match trees:
                case [(encoding.ATOM_RUN,) as tag, text] if type(tag) is tuple:
                    values += json.loads(bytes(memory_of(text)))
                case [(encoding.ROW_RUN, path) as tag, indices, *others] if type(tag) is tuple:
                    values += self._rows(path, indices.tolist(), others, before[len(values) :])
                case _:
                    pairs = zip(trees, chain(before[len(values) :], repeat(None)), strict=False)
                    values += [self.value(*pair) if type(pair[0]) is list else pair[0] for pair in pairs]
        return values

    def _rows(self, path: str, indices: list[int], others: list[Any], present: list[Any]) -> list[Any]:
        rows = self._baseline.bulk.get(path, ())
        if max(indices) >= len(rows) or not rows:
            raise NotCarriedError("of another size this time")
        values = list(map(rows.__getitem__, indices))
        for place, tree in zip(compress(count(), map((0).__gt__, indices)), others, strict=True):
            values[place] = self.value(tree, present[place] if place < len(present) else None)
        return values

    def numeric(self, tree: list[Any]) -> Any:
        """A new tensor, array or generator."""
        tag, _, data, *rest = tree
        if tag == "generator":
            return numbers.generator_from(data)
        if isinstance(data, list) and data[0] == "part":
            data = self._rare[data[1]]
        if tag == "array":
            return numbers.array_from(data)
        device, order, gradient = rest
        with torch.inference_mode(False), torch.enable_grad():
            order = order or list(range(data.dim()))
            tensor = torch.empty_permuted(data.shape, order, dtype=data.dtype, device=self._device(device)).copy_(data)
            tensor.requires_grad_(gradient is not None)
            return tensor.clone() if gradient == "result" else tensor  # `total += loss` is refused for a leaf.

    def overwrite(self, path: str, change: list[Any]) -> None:
        """Restores a large array, which the trees of older releases hold among the changes."""
        target = self._baseline.find(path)
        source = self.numeric(change[1]) if change[0] == "numbers" and kind_of(type(target)) is Kind.ARRAY else None
        if target is None or source is None or source.shape != target.shape:
            raise NotCarriedError("not there this time")
        overwrite(target, source)

    def _mutable(self, tree: list[Any], present: Any) -> Any:
        match tree:
            case ["object", _, cls, extra, runs, attributes]:
                cls = self.value(cls)
                value = present if self._take(tree, present, cls) else _empty(cls, self.value(extra))
                if attributes == "itself":  # A dictionary whose keys are its attributes.
                    object.__setattr__(value, "__dict__", value)
                elif attributes is not None:
                    vars(value).update(self.value(attributes))
                fill(value, self.items(runs, present if type(present) is cls else ()))
                return value
            case ["module", _, path, name, modes, state, *settings]:
                original = self._at(path).get_submodule(name)
                module = present if self._take(tree, present, type(original)) else copy.deepcopy(original)
                module.load_state_dict(dict(zip(module.state_dict(), map(self.value, state), strict=True)))
                for each, training in zip(module.modules(), modes, strict=True):
                    each.training = training
                return self._with_settings(module, settings)
            case ["ddp", _, inner, trained, has_device, options]:
                inner = self.value(inner)
                if self._take(tree, present, DistributedDataParallel) and present.module is inner:
                    return present
                return _wrapped(inner, trained, has_device, options)
        value = self.numeric(tree)
        alike = type(present) is type(value) and all(
            getattr(present, name, None) == getattr(value, name, None) for name in ("shape", "dtype")
        )
        if alike and not getattr(present, "requires_grad", False) and self._take(tree, present, type(value)):
            overwrite(present, value)
            return present
        return value

    def _with_settings(self, module: nn.Module, settings: list[Any]) -> nn.Module:
        """settings: what `Encoder._settings` wrote, or nothing from an older release."""
        for each, (own, unsaved, trained) in zip(module.modules(), chain(*settings), strict=False):
            vars(each).update({key: self.value(item) for key, item in own.items()})
            buffers_of(each).update({key: self.value(item) for key, item in unsaved.items()})
            for parameter, flag in zip(each.parameters(recurse=False), trained, strict=False):
                parameter.requires_grad_(flag)
        return module

    def _take(self, tree: list[Any], present: Any, cls: type) -> bool:
        if self._counterparts is not None and tree[1] not in self._counterparts:
            return False
        if not self._reuse or type(present) is not cls or id(present) in self._baseline.paths:
            return False
        if id(present) in self._taken or (isinstance(present, Tensor) and is_view(present)):
            return False
        self._taken.add(id(present))
        return True

    def _at(self, path: str) -> Any:
        if (found := self._baseline.find(path)) is None:
            raise NotCarriedError(f"`{path}`, which is not there this time")
        return found

    def _device(self, kind: str) -> torch.device:
        """The state of a slot may come from a process that had another GPU."""
        weights = (weight.device for _, _, weight in self._baseline.weights.values())
        return torch.device(kind) if kind == "cpu" else next((d for d in weights if d.type == kind), torch.device(kind))


def _class(module: str, name: str) -> type:
    found: Any = sys.modules.get(present_name(module))
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if not isinstance(found, type):
        raise NotCarriedError(f"a {name}, which {module} does not define this time")
    if kind_of(found) in (Kind.OPAQUE, Kind.NATIVE, Kind.REPORTER):
        raise NotCarriedError(f"the class {name}")
    return found


def _wrapped(module: nn.Module, trained: list[bool], has_device: bool, options: Mapping[str, Any]) -> nn.Module:
    """A DDP that averages the gradients of just these parameters. A collective."""
    parameters = list(module.parameters())
    before = [each.requires_grad for each in parameters]
    for parameter, flag in zip(parameters, trained, strict=True):
        parameter.requires_grad_(flag)
    try:
        return DistributedDataParallel(module, device_ids=[parameters[0].device] if has_device else None, **options)
    finally:
        for parameter, flag in zip(parameters, before, strict=True):
            parameter.requires_grad_(flag)


def _tuple(cls: Any, items: list[Any]) -> Any:
    if issubclass(cls, frozenset):
        return frozenset.__new__(cls, items)
    if issubclass(cls, frozendict):
        return frozendict.__new__(cls, zip(items[::2], items[1::2], strict=True))
    # What `torch.max` returns is a structure from C, which only its own constructor can make.
    return cls(items) if hasattr(cls, "n_sequence_fields") else tuple.__new__(cls, items)


def _empty(cls: Any, extra: Any) -> Any:
    if kind_of(cls) not in (Kind.COLLECTION, Kind.MAPPING, Kind.OBJECT, Kind.MODULE) or hasattr(cls, "__del__"):
        raise NotCarriedError(f"a {cls.__name__}")
    base: Any = next(each for each in _BUILT_IN if issubclass(cls, each))
    value = base.__new__(cls)
    if base is deque:
        deque.__init__(value, (), extra)
    elif base is defaultdict:
        value.default_factory = extra
    elif weak := next((each for each in WEAK if issubclass(cls, each)), None):
        weak.__init__(value)
    return value
