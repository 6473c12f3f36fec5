"""Writing values as trees.

An atom stands for itself, and all else is a list that begins with a tag. A mutable value carries its `id`, so that
two names for one object are that again afterwards. What is large or long goes into *parts*. A savepoint has trees from
several moments, and they share a part for as long as its objects do not change.
"""

import enum
import functools
import json
import os
import types
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from coxless._internal.pytorch.private import DDP_EXTRAS, buffers_of, non_persistent_buffers_of
from coxless._internal.trees.bits import storage_of, tensor_from
from coxless._internal.trees.packing import pack
from coxless._internal.trees.pieces import content_key
from coxless.savepoints._internal import numbers
from coxless.savepoints._internal.introspection.kinds import (
    ATOMS,
    MAPPINGS,
    SETS,
    WEAK,
    Kind,
    NotCarriedError,
    contents,
    kind_of,
    may_be_address,
)
from coxless.savepoints._internal.pytorch.ddp_buckets import bucketed_parameters
from coxless.savepoints.inferred_state.variables.baseline import Baseline
from coxless.savepoints.inferred_state.variables.bookkeeping import bookkeeping, is_among
from coxless.savepoints.inferred_state.variables.bulk.memory import same
from coxless.savepoints.inferred_state.variables.snapshot import Snapshot, is_overwritten

_LONG, _CHUNK = 32, 8
"""Of a container with as many entries as the first, fewer than the second lie outside of parts."""
_PACKED = 1024
"""The fewest entries of a run that is kept as a tensor."""
ATOM_RUN, ROW_RUN = "atoms", "rows"
_DEEPEST = 40
_DATA = (Kind.ATOM, Kind.CONSTANT, Kind.TUPLE, Kind.COLLECTION, Kind.MAPPING, Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR)
_DDP_OPTIONS = (
    *("dim", "forward_sync_buffers", "find_unused_parameters", "gradient_as_bucket_view", "static_graph"),
    *("batched_grad_copy", "skip_all_reduce_unused_params"),
)

_Slot = tuple[int, int, int]
"""The `id` of an object, and the range of its contents."""


@dataclass(eq=False)
class _Part:
    key: str
    tree: Any
    owner: Any
    """Held, so that its `id` is not given to another."""
    items: list[Any]
    snapshot: Snapshot
    needs: dict[_Slot, _Part]


class Encoder:
    """Writes the values of one savepoint after another."""

    def __init__(self, baseline: Baseline, resumes: Callable[[Any], bool]) -> None:
        """resumes: whether a value is an iterator that finds its position by itself."""
        self.rare: dict[str, Any] = {}
        """The parts of the last savepoint, by keys that always name the same content."""
        self._resumes = resumes
        self._baseline = baseline
        self._parts: dict[_Slot, _Part] = {}
        self._used: dict[_Slot, _Part] = {}
        self._held: list[Any] = []
        """What this tree names by its `id`. The tensors of a `state_dict()` would be freed, and the ids used again."""
        self._mutable: list[Any] | None = None
        """Within a part: the objects on which it depends."""

    @property
    def written(self) -> list[Any]:
        """Until `finish`: the mutable objects that the trees name by their `id`."""
        return list(self._held)

    def finish(self) -> dict[str, Any]:
        """Ends a savepoint, forgets the parts that it did not use, and returns `rare`."""
        if self._used != self._parts:
            self.rare = {part.key: part.tree for part in self._used.values()}
        self._parts, self._used, self._held = self._used, {}, []
        return self.rare

    def value(self, value: Any, depth: int = 0) -> Any:
        """The tree of a value. Raises NotCarriedError."""
        if type(value) in ATOMS:
            return self._baseline.addresses.get(value, value) if may_be_address(value) else value
        if (path := self._baseline.paths.get(id(value))) is not None:
            return ["at", path]
        if self._baseline.bulk and (place := self._baseline.item(value)):
            return ["item", *place]
        if depth > _DEEPEST:
            raise NotCarriedError("a structure that contains itself")
        cls = type(value)
        kind = kind_of(cls)
        if kind is Kind.TENSOR or cls is nn.Parameter:
            path, name, weight = self._baseline.weights.get(storage_of(value) and value.data_ptr(), ("", "", None))
            if weight is not None and _layout(value) == _layout(weight):
                return ["weight", path, name, value is weight]
        match kind:
            case Kind.TENSOR | Kind.ARRAY | Kind.GENERATOR:
                return self.numeric(value)
            case Kind.CONSTANT if isinstance(value, enum.Enum):
                return ["member", self._class(cls), self.value(value.value, depth + 1)]
            case Kind.CONSTANT:
                return ["constant", numbers.constant_tree(value)]
            case Kind.TUPLE:
                return ["tuple", self._class(cls), self.items(value, depth)]
            case Kind.COLLECTION | Kind.MAPPING | Kind.OBJECT if not (
                hasattr(cls, "__del__") or isinstance(value, Optimizer)
            ):
                self._depend_on(value)
                extra = value.maxlen if isinstance(value, deque) else None
                if isinstance(value, defaultdict):
                    extra = self.value(value.default_factory, depth + 1)
                attributes = (
                    None if kind is Kind.OBJECT or isinstance(value, WEAK) else getattr(value, "__dict__", None)
                )
                more = "itself" if attributes is value else self.value(attributes, depth + 1) if attributes else None
                return ["object", id(value), self._class(cls), extra, self.items(value, depth), more]
            case Kind.MODULE:
                return self._module(value, depth)
        if isinstance(value, type):
            return self._class(value)
        is_method = cls is types.MethodType and getattr(type(value.__self__), value.__name__, None) is value.__func__
        if is_method and id(value.__self__) in self._baseline.paths:
            return ["method", self.value(value.__self__), value.__name__]
        if depth and self._resumes(value):
            return ["resumed"]
        raise NotCarriedError(f"a {cls.__name__}")

    def numeric(self, value: Any) -> Any:
        """The tree of a tensor, an array or a generator, even if the baseline has it."""
        kind = kind_of(type(value))
        if kind is Kind.GENERATOR:
            self._depend_on(value)
            return ["generator", id(value), numbers.generator_tree(value)]
        if kind is Kind.TENSOR and value.layout is torch.strided and is_overwritten(value):
            raise NotCarriedError("an output that its CUDA graph has overwritten: keep a clone of it")
        if kind is Kind.TENSOR and not storage_of(value) and (value.layout is not torch.strided or value.numel()):
            raise NotCarriedError(f"a {value.layout} tensor on {value.device}")
        if kind is Kind.TENSOR and not _can_be_sent(value.dtype):
            raise NotCarriedError(f"a tensor of {value.dtype}")
        large = value.nbytes > numbers.SMALL_BYTES

        def data() -> Any:
            self._depend_on(value)
            if kind is Kind.ARRAY:
                return numbers.array_tree(value)
            device = "cpu" if large else value.device  # A small one waits for the GPU only at a savepoint.
            return value.detach().to(device, copy=True, memory_format=torch.contiguous_format)

        tree = self._part((id(value), 0, 0), value, [], data) if large else data()
        if kind is Kind.ARRAY:
            return ["array", id(value), tree]
        # Channels last has other kernels, which round otherwise.
        order = None if value.is_contiguous() else sorted(range(value.dim()), key=value.stride, reverse=True)
        gradient = None if not value.requires_grad else "leaf" if value.is_leaf else "result"
        return ["tensor", id(value), tree, value.device.type, order, gradient]

    def items(self, owner: Any, depth: int = 0) -> list[Any]:
        """The trees of the `contents` of an object: a list of runs, each a list of trees or a part that holds one.

        The lengths of the parts are falling powers of two. So a list that grows has few parts, and an entry is written
        again only a few times.
        """
        self.check_keys(owner)
        items = contents(owner)
        runs, start = list[Any](), 0
        path = self._baseline.paths.get(id(owner), "")
        if (old := self._baseline.bulk.get(path)) and same(items[: len(old)], old):
            runs, start = [["bulk", path]], len(old)
        while len(items) >= _LONG and len(items) - start >= _CHUNK:
            stop = start + (1 << (len(items) - start).bit_length() - 1)
            run = items[start:stop]
            runs.append(
                self._part((id(owner), start, stop), owner, run, functools.partial(self._packed, run, path, depth))
            )
            start = stop
        return [*runs, ["run", self._run(items[start:], depth)]]

    def check_keys(self, owner: Any) -> None:
        """Raises NotCarriedError for a dictionary or a set of addresses that another process cannot find again."""
        keys = owner if isinstance(owner, MAPPINGS + SETS) else ()
        baseline = self._baseline

        def is_address(key: object) -> bool:  # What malloc has made can lie at an address as small as a counter.
            return may_be_address(key) or (type(key) is int and (key in baseline.weights or key in baseline.addresses))

        if all(map(is_address, keys)) and not all(may_be_address(key) and key in baseline.addresses for key in keys):
            raise NotCarriedError("keyed by id() or data_ptr(): use names or positions as keys")

    def _run(self, items: list[Any], depth: int) -> list[Any]:
        return items if _are_plain(items) else [self.value(item, depth + 1) for item in items]

    def _packed(self, items: list[Any], path: str, depth: int) -> list[Any]:
        """As `_run`, but a long one is a tensor, which later savepoints copy without a look at each entry.

        It begins with a tuple, which no tree is. Rows of large data, as after a shuffle, are named by their indices,
        and followed by the trees of all others. path: that of the owner of the items.
        """
        if len(items) < _PACKED:
            return self._run(items, depth)
        baseline = self._baseline
        if path not in baseline.bulk:
            if _are_plain(items):
                with suppress(ValueError):  # an integer of thousands of digits
                    return [(ATOM_RUN,), tensor_from(json.dumps(items).encode())]
            if not (place := baseline.item(items[0])) or not ATOMS.isdisjoint(map(type, items)):
                return self._run(items, depth)
            path = place[0]
        indices = baseline.indices(path, items)
        others = [items[each] for each in np.flatnonzero(indices < 0).tolist()]
        return [(ROW_RUN, path), torch.from_numpy(indices), *self._run(others, depth)]

    def _part(self, slot: _Slot, owner: Any, items: list[Any], write: Callable[[], Any]) -> list[Any]:
        part = self._used.get(slot)
        if part is None:
            part = self._parts.get(slot)
            if part is None or not same(part.items, items) or not part.snapshot.holds():
                outer, used = self._mutable, self._used
                self._mutable, self._used = [], {}
                try:
                    tree = write()
                    # Equal tensors get one key on all ranks and at all times, so that they are held once.
                    key = content_key(tree) if isinstance(tree, Tensor) else os.urandom(8).hex()
                    tree = self.rare.get(key, tree)
                    part = _Part(key, tree, owner, items, Snapshot(self._mutable), self._used)
                finally:
                    self._mutable, self._used = outer, used
            self._used[slot] = part
            self._used.update(part.needs)
        if self._mutable is not None:
            self._mutable += part.snapshot.objects
        return ["part", part.key]

    def _depend_on(self, value: Any) -> None:
        self._held.append(value)
        if self._mutable is not None:
            self._mutable.append(value)

    def _class(self, cls: type) -> list[Any]:
        if (path := self._baseline.paths.get(id(cls))) is not None:
            return ["at", path]
        if "<locals>" in cls.__qualname__:
            raise NotCarriedError(f"a {cls.__name__}, whose class is not defined in a module")
        return ["class", cls.__module__, cls.__qualname__]

    def _module(self, module: nn.Module, depth: int) -> list[Any]:
        """`best_model = copy.deepcopy(model)` is made again in that way, and given its numbers and attributes."""
        roots = self._baseline.modules
        known = [(path, name, each) for path, root in roots.items() for name, each in root.named_modules()]
        path, name = next(((path, name) for path, name, each in known if each is module), ("", ""))
        if not [*module.parameters(), *module.buffers()] and (not path or id(roots[path]) in self._baseline.watched):
            self._depend_on(module)  # A transform, a loss function or an activation.
            return ["object", id(module), self._class(type(module)), None, self.items(module, depth), None]
        if path:  # Its weights are saved with those of its root, and the script has to make it again.
            return ["submodule", path, name, type(module).__qualname__, self._settings(module, depth)]
        weights = {id(each) for root in roots.values() for each in root.parameters()}
        if not weights.isdisjoint(map(id, module.parameters())):
            return self._wrapper(module)  # A copy would cut the forward pass off from the optimizer.
        structure = _structure(module)
        for path, name, each in known:
            if type(each) is type(module) and _structure(each) == structure:
                modes = [part.training for part in module.modules()]
                numbers = list(map(self.value, module.state_dict().values()))
                return ["module", id(module), path, name, modes, numbers, self._settings(module, depth)]
        raise NotCarriedError(f"a {type(module).__name__} that is no copy of a module from before the loop")

    def _settings(self, module: nn.Module, depth: int) -> list[Any]:
        """For each of its parts, the attributes that hold data, and the parameters that are frozen."""
        trees = []
        for part in module.modules():
            self._depend_on(part)
            ignored, own = bookkeeping(part, tracked=False), {}
            for key, item in vars(part).items():
                if not is_among(key, ignored) and kind_of(type(item)) in _DATA:
                    with suppress(NotCarriedError):  # It has code, which the copy takes from its original.
                        own[key] = self.value(item, depth + 1)
            unsaved = {key: self.value(buffers_of(part).get(key)) for key in sorted(non_persistent_buffers_of(part))}
            trees.append([own, unsaved, [each.requires_grad for each in part.parameters(recurse=False)]])
        return trees

    def _wrapper(self, ddp: nn.Module) -> list[Any]:
        """A script that unfreezes layers wraps its model anew, so that their gradients are averaged too."""
        plain = type(ddp) is DistributedDataParallel and ddp.process_group is dist.group.WORLD
        if not plain or any(getattr(ddp, name, None) for name in DDP_EXTRAS):
            raise NotCarriedError(f"a new {type(ddp).__name__} around parameters from before the loop")
        options = {name: getattr(ddp, name) for name in _DDP_OPTIONS if hasattr(ddp, name)}
        options["bucket_cap_mb"] = None if ddp.bucket_bytes_cap_default else ddp.bucket_bytes_cap / 2**20
        averaged = {id(each) for bucket in bucketed_parameters(ddp) for each in bucket}
        trained = [id(each) in averaged for each in ddp.parameters()]
        return ["ddp", id(ddp), self.value(ddp.module), trained, bool(ddp.device_ids), options]


def _are_plain(items: list[Any]) -> bool:
    classes = set(map(type, items))
    return classes <= ATOMS and not (int in classes and any(map(may_be_address, items)))


@functools.cache
def _can_be_sent(dtype: torch.dtype) -> bool:
    try:
        pack(torch.empty(0, dtype=dtype, device="cpu"))
    except TypeError, RuntimeError:
        return False
    return True


def _layout(tensor: Tensor) -> object:
    return tensor.shape, tensor.dtype, tensor.stride()


def _structure(module: nn.Module) -> object:
    shapes = [(name, getattr(each, "shape", None)) for name, each in module.state_dict().items()]
    return shapes, [type(each) for each in module.modules()]
