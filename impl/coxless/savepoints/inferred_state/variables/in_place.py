"""State that only a savepoint can afford to compare: tensors, large arrays, the items of bulk data, native objects.

A write through `.data`, numpy or a collective leaves no trace but the numbers. So each is known by a checksum, from
the first loop that could reach it. Nothing is copied when a loop begins.
"""

import functools
import heapq
import io
import itertools
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from coxless._internal.garbage import Reference
from coxless._internal.pytorch.dtensors import local
from coxless._internal.pytorch.private import version_of, without_wrappers
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.mapping import mapped
from coxless.savepoints._internal.introspection.kinds import SETS, Kind, NotCarriedError, contents, kind_of
from coxless.savepoints.inferred_state.variables import checksums
from coxless.savepoints.inferred_state.variables.baseline import Baseline
from coxless.savepoints.inferred_state.variables.bulk.graph import Graph, Known, Route
from coxless.savepoints.inferred_state.variables.bulk.memory import addresses_of, same
from coxless.savepoints.inferred_state.variables.costs import Costs
from coxless.savepoints.inferred_state.variables.decoding import Decoder
from coxless.savepoints.inferred_state.variables.encoding import Encoder
from coxless.savepoints.inferred_state.variables.uncarried import Uncarried, has_position
from coxless.savepoints.inferred_state.variables.watched import overwrite

Key = tuple[int, str, str]
"""The depth and the name of a loop, and a path in it."""
_SHARED = 4
"""A new graph looks for its objects in so many of the largest. There may be thousands of small ones."""
_GONE = "changed in place before the fault, and not there this time"
_TOO_LARGE = f"a writable mapping of a file above {checksums.MAPPED_BYTES >> 30} GiB: open it read-only"


class _Seen(Reference):
    def __init__(self, value: Any) -> None:
        super().__init__(value)
        self.identity = id(value)


class _Numbers(_Seen):
    def __init__(self, value: Any, tensor: Tensor) -> None:
        super().__init__(value)
        self.first, self._version = checksums.of_tensor(tensor), version_of(tensor)
        self.changed = False
        self.had_gradient = _gradient_of(value) is not None

    def has_changed(self, tensor: Tensor) -> bool:
        """Whether it has at any time: the head of an iteration may write it again before a resume."""
        self.changed = self.changed or version_of(tensor) != self._version or checksums.of_tensor(tensor) != self.first
        return self.changed


class _Items(_Seen):
    def __init__(self, container: Any, items: list[Any], known: Baseline, graph: Graph) -> None:
        super().__init__(container)
        self.items, self.known, self.graph, self.changed = items, known, graph, set[int]()


class _Native(_Seen):
    def __init__(self, value: Any) -> None:
        super().__init__(value)
        self.first = checksums.of_native(value)

    def differs(self, value: Any) -> bool:
        return self.first is None or self.first != checksums.of_native(value)


class InPlace:
    """Those that each loop could reach when it began, and no loop around or before it.

    Args:
        saved_otherwise: Gives a tree of the tensors that need no look.
        uncarried: Is told of what changes and cannot be saved, and of what cannot be compared.
    """

    def __init__(self, saved_otherwise: Callable[[], Any], uncarried: Uncarried) -> None:
        self._saved_otherwise, self._uncarried = saved_otherwise, uncarried
        self._seen: dict[Key, _Seen] = {}
        self._keys: weakref.WeakKeyDictionary[Graph, Key] = weakref.WeakKeyDictionary()
        self.costs = Costs()

    def watch(self, depth: int, name: str, baseline: Baseline) -> None:
        """A loop begins, which can reach these objects. name: tells it from the other loops of its body."""
        lasting = ((key, each) for key, each in self._seen.items() if key[0] < max(depth, 1))
        self._seen = {key: each for key, each in lasting if each.get() is not None}
        known = {each.identity: each for each in self._seen.values()}
        others = functools.cache(self._other_storages)
        for identity, path in baseline.paths.items():
            value = baseline.objects[path]
            if identity in known or identity in baseline.left_alone:
                continue
            if (tensor := _as_tensor(value, baseline)) is not None:
                if storage_of(tensor) not in others():
                    with self.costs.of_first_look(path):
                        self._seen[depth, name, path] = _Numbers(value, tensor)
            elif _is_native(value, baseline) and not self._uncarried.resumes(value):
                with self.costs.of_first_look(path):
                    self._seen[depth, name, path] = _Native(value)
        self._watch_items(depth, name, baseline)

    def _other_storages(self) -> set[int]:
        found: set[int] = set()
        mapped(self._saved_otherwise(), lambda each: found.add(storage_of(each)))
        return found

    def _watch_items(self, depth: int, name: str, baseline: Baseline) -> None:
        earlier: dict[int, list[_Items]] = defaultdict(list)
        for each in self._seen.values():
            if isinstance(each, _Items):
                earlier[each.identity].append(each)
        bulk = (baseline.bulk | baseline.unordered).items()
        unseen = {path: new for path, items in bulk if (new := _beyond(items, earlier[id(baseline.objects[path])]))}
        if not unseen:
            return
        around = Baseline("", ())
        around.paths = {key: path for key, path in baseline.paths.items() if not _is_class(baseline.objects[path])}
        around.paths |= {id(each): f"{path}.{own}" for path, own, each in baseline.weights.values()}
        ordered = (each for found in earlier.values() for each in found if not isinstance(each.get(), SETS))
        known, graphs = Known(around.paths), [each.graph for each in ordered]
        for path, items in unseen.items():
            container, graphs = baseline.objects[path], heapq.nlargest(_SHARED, graphs, attrgetter("size"))
            with self.costs.of_first_look(path):
                graphs.append(graph := Graph(items, known, graphs))
            self._keys[graph] = depth, name, path
            self._seen[depth, name, path] = _Items(container, items, around, graph)

    def _alive(self, loops: int) -> Iterator[tuple[Key, _Seen, Any]]:
        for key, each in list(self._seen.items()):
            if (value := each.get()) is None:
                del self._seen[key]
            elif key[0] < max(loops, 1):
                yield key, each, value

    def watched(self, depth: int, name: str) -> dict[str, Tensor]:
        """The tensors of one loop, by path. An empty shard is not among them."""
        own = ((key[2], value) for key, each, value in self._alive(depth + 1) if key[:2] == (depth, name))
        return {path: tensor for path, value in own if (tensor := _as_tensor(value)) is not None}

    def state_dict(self, loops: int) -> tuple[dict[Key, Tensor], dict[Key, Any]]:
        """The tensors that have changed, which are not copied, and a tree of the rest. loops: how many are active."""
        tensors, rest, moment = {}, {}, object()
        self.costs.begin_savepoint()
        for key, each, value in self._alive(loops):
            try:
                with self.costs.of_comparison(key[2]):
                    if isinstance(each, _Numbers) and (tensor := _as_tensor(value)) is not None:
                        if each.has_changed(tensor):
                            tensors[key] = tensor
                        if (gradient := _gradient_of(value)) is not None or each.had_gradient:
                            rest[key] = self._gradient(gradient)
                        if each.first is None:
                            raise NotCarriedError(_TOO_LARGE)
                    elif isinstance(each, _Items):
                        each.changed.update(each.graph.changed(moment))
                        if each.changed and isinstance(value, SETS):
                            raise NotCarriedError("a set whose items change")
                        if each.changed:
                            rest[key] = self._changed_items(each)
                    elif isinstance(each, _Native) and each.differs(value):
                        how = "does not show whether it changes" if each.first is None else "changes"
                        raise NotCarriedError(f"a {type(value).__name__} that {how}")
            except NotCarriedError as error:
                self._uncarried.add(key[2], error, value)
        self._uncarried.tell()
        return tensors, rest

    def _gradient(self, gradient: Tensor | None) -> list[Any]:
        encoder = Encoder(Baseline("", ()), self._uncarried.resumes)
        return [{0: encoder.value(gradient)}, encoder.finish()]

    def _changed_items(self, own: _Items) -> list[Any]:
        """With where their objects were at first. One that has moved, or is shared, must not be filled by its place."""
        encoder = Encoder(own.known, self._uncarried.resumes)
        trees = {index: encoder.value(own.items[index]) for index in sorted(own.changed)}
        written = addresses_of(encoder.written)
        routes = {self._keys[graph]: graph.routes(written) for graph in (own.graph, *own.graph.needs)}
        return [trees, encoder.finish(), routes]

    def _counterparts(self, own: _Items, routes: Mapping[Key, Mapping[int, Route]]) -> dict[int, Any] | None:
        """None if this start lacks one of the containers, so that only their places can tell."""
        graphs = {self._keys[graph]: graph for graph in (own.graph, *own.graph.needs)}
        if not routes or not graphs.keys() >= routes.keys():
            return None
        return {old: new for key, each in routes.items() for old, new in graphs[key].follow(each).items()}

    def load(
        self,
        tensors: Mapping[Key, Tensor],
        rest: Mapping[Key, Any],
        fits: Callable[[Tensor, Tensor], bool] = lambda own, saved: _form(local(own)) == _form(saved),
        *,
        strict: bool,
    ) -> None:
        """Undo `state_dict`, for the loops that have begun. strict: all have, so warn of what is missing."""
        for key in (*tensors, *(each for each in rest if each not in tensors)):
            each = self._seen.get(key) or self._seen.get((key[0], key[1], without_wrappers(key[2])))  # an older path
            try:
                if each is not None and (value := each.get()) is not None:
                    if key in tensors:
                        self._load_numbers(each, value, tensors[key], fits)
                    if key in rest:
                        self._load_rest(each, value, *rest[key])
                elif strict:
                    raise NotCarriedError(_GONE)
            except NotCarriedError as error:
                self._uncarried.add_unrestored(key[2], error)
        self._uncarried.tell()

    def _load_numbers(self, each: _Seen, value: Any, saved: Tensor, fits: Callable[[Tensor, Tensor], bool]) -> None:
        if not isinstance(each, _Numbers) or (tensor := _as_tensor(value)) is None:
            raise NotCarriedError(_GONE)
        each.changed = True
        if fits(tensor, saved):
            with torch.inference_mode(tensor.is_inference()):
                local(tensor).data.copy_(saved)  # with a new version each loop would keep a copy of its own
        elif type(value) in (Tensor, nn.Parameter):  # after `tensor.data = ...`
            overwrite(tensor, saved)
        else:
            raise NotCarriedError(_GONE)

    def _load_rest(
        self, each: _Seen, value: Any, trees: Mapping[int, Any], parts: Mapping[str, Any], routes: Any = None
    ) -> None:
        """routes: older releases have none."""
        if isinstance(each, _Numbers):
            gradient = Decoder(Baseline("", ()), parts, reuse=False).value(trees[0])
            value.grad, each.had_gradient = None if gradient is None else gradient.to(value.device), True
            return
        if not isinstance(each, _Items) or max(trees) >= len(each.items):
            raise NotCarriedError(_GONE)
        each.changed.update(trees)
        decoder = Decoder(each.known, parts, reuse=True, counterparts=self._counterparts(each, routes))
        for number, tree in trees.items():
            if not _is_filled(each.items[number], decoder.value(tree, each.items[number])):
                raise NotCarriedError(f"its item {number} is of another type or shape this time")


def _as_tensor(value: Any, baseline: Baseline | None = None) -> Tensor | None:
    """The value as a tensor that shares its memory; None if it has no plain numbers of its own that can change."""
    if _is_unwatched_array(value, baseline):
        if type(value) not in (np.ndarray, np.memmap) or value.dtype.hasobject:
            return None
        try:
            value = torch.from_numpy(np.asarray(value))
        except TypeError, ValueError:  # of a dtype or with strides that torch lacks
            value = torch.from_numpy(value.reshape(-1).view("uint8")) if value.flags.c_contiguous else None
    if not issubclass(type(value), Tensor) or not storage_of(value):
        return None
    own = local(value)
    expanded = any(stride == 0 and size > 1 for stride, size in zip(own.stride(), own.shape, strict=True))
    return None if expanded else value


def _is_unwatched_array(value: Any, baseline: Baseline | None) -> bool:
    """Whether it is an array that can change, and that the baseline does not compare."""
    is_writeable = issubclass(type(value), np.ndarray) and value.flags.writeable
    return is_writeable and not (baseline and id(value) in baseline.watched)


def _is_class(value: Any) -> bool:
    return issubclass(type(value), type)


def _is_native(value: Any, baseline: Baseline) -> bool:
    if issubclass(type(value), Tensor):
        own = local(value)
        plain = type(own) in (Tensor, nn.Parameter) and own.layout is torch.strided and not own.is_quantized
        return not (plain or own.is_meta or nn.parameter.is_lazy(value))
    if issubclass(type(value), np.ndarray):
        return _is_unwatched_array(value, baseline) and value.size > 0
    return kind_of(type(value)) is Kind.NATIVE or shows_position(value)


def shows_position(value: Any) -> bool:
    """Whether it is an iterator of which a savepoint can tell that it has moved."""
    return has_position(value) and issubclass(type(value), io.IOBase | itertools.count)


def _beyond(items: list[Any], earlier: list[_Items]) -> list[Any]:
    """The items of a container that no loop around this one watches."""
    old = earlier[0].items if len(earlier) == 1 else [item for each in earlier for item in each.items]
    if old is items:
        return []
    if same(items[: len(old)], old):
        return items[len(old) :] if old else items
    is_new = np.isin(addresses_of(items), addresses_of(old), invert=True, kind="sort")
    return list(itertools.compress(items, is_new.tolist()))


def _is_filled(item: Any, decoded: Any) -> bool:
    """Whether the decoder has written into the item, or into all that a tuple holds."""
    kind = kind_of(type(item))
    if kind is Kind.TUPLE and type(decoded) is type(item) and len(decoded) == len(item):
        return all(map(_is_filled, contents(item), contents(decoded), strict=True))
    return decoded is item or kind in (Kind.ATOM, Kind.CONSTANT)


def _gradient_of(value: Any) -> Tensor | None:
    return value.grad if issubclass(type(value), Tensor) and value.is_leaf else None


def _form(tensor: Tensor) -> object:
    return tensor.shape, tensor.dtype
