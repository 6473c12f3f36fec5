"""A tree as JSON and tensors. Nothing is unpickled, so a peer or a file can give wrong numbers but no code."""

import hashlib
import json
import math
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, cast

import torch
from torch import Tensor

from coxless._internal.pytorch.dtensors import is_dtensor
from coxless._internal.trees.bits import memory_of
from coxless._internal.trees.mapping import ATOMS
from coxless._internal.trees.subclasses import has_inner, is_wrapper, tensor_of, tree_of
from coxless.errors import CorruptStateError

LARGEST_STATE = 1 << 42
"""Bytes of tensors."""
_Place = tuple[Any, object] | None
"""In a tree: the place of the container, and the key there."""
_DTYPES = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (
        *(torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.complex64, torch.complex128),
        *(torch.int64, torch.int32, torch.int16, torch.int8),
        *(torch.uint8, torch.uint16, torch.uint32, torch.uint64, torch.bool),
        *(torch.float8_e4m3fn, torch.float8_e5m2, torch.float8_e4m3fnuz, torch.float8_e5m2fnuz),
        *(torch.complex32, torch.float8_e8m0fnu, torch.float4_e2m1fn_x2),
    )
}


def pack(tree: object) -> tuple[str, list[Tensor]]:
    """Splits nested containers of plain values and tensors into a JSON description and a list of the tensors.

    Of a subclass with `__tensor_flatten__`, the list has the inner tensors. Raises TypeError for anything else, and
    says where it is.
    """
    tensors: list[Tensor] = []
    return json.dumps(_describe(tensors, tree, None), check_circular=False), tensors


# This and `_build` are no inner functions. One that calls itself is a reference cycle, and would keep the tensors of a
# whole state until the garbage collector runs.
def _describe(tensors: list[Tensor], node: object, place: _Place) -> object:
    """It runs in each step, so the usual cases come first, and without a call."""
    match node:
        case {}:  # any mapping
            entries = [
                [
                    key if type(key) in ATOMS else _describe_key(tensors, key, place),
                    value if type(value) in ATOMS else _describe(tensors, value, (place, key)),
                ]
                for key, value in node.items()
            ]
            if isinstance(node, frozendict):
                return {"dict": entries, "frozen": True}
            return {"counter" if isinstance(node, Counter) else "dict": entries}
        case list() | tuple():
            items = [
                item if type(item) in ATOMS else _describe(tensors, item, (place, number))
                for number, item in enumerate(node)
            ]
            return items if isinstance(node, list) else {"tuple": items}
        case None | bool() | int() | float() | str():
            return node
        case Tensor():
            if type(node) is not Tensor and node.layout is torch.strided and not is_dtensor(node):
                if has_inner(node):
                    return {**cast("dict[str, Any]", _describe(tensors, tree_of(node), place)), "subclass": True}
                if is_wrapper(node) and node.numel() and not node.data_ptr():
                    raise TypeError(
                        f"a {type(node).__name__} has no memory of its own, and cannot be sent{_at(place)}: give its "
                        "class __tensor_flatten__ and __tensor_unflatten__, or use a plain tensor"
                    )
            name = str(node.dtype).removeprefix("torch.")
            if name not in _DTYPES or node.layout is not torch.strided or node.device.type == "meta":
                raise TypeError(f"a {node.layout} tensor of {name} on {node.device} cannot be sent{_at(place)}")
            tensors.append(node.detach())
            return {"tensor": [name, *node.shape]}
    raise TypeError(
        f"a {type(node).__name__} cannot be sent{_at(place)}; state is made of dictionaries, lists, numbers, "
        "strings and tensors"
    )


def _describe_key(tensors: list[Tensor], key: object, place: _Place) -> object:
    if isinstance(key, frozendict):  # a checkpoint holds it as a mutable mapping, which cannot be a key
        raise TypeError(f"a frozendict cannot be sent as a key{_at(place)}: use a tuple of its items")
    if isinstance(key, tuple):
        return {"tuple": [_describe_key(tensors, each, place) for each in key]}
    return _describe(tensors, key, place)


def _at(place: _Place) -> str:
    path = ""
    while place is not None:
        place, key = place
        path = f"[{key!r}]{path}"
    return f" (at {path[:200]})" if path else ""


def unpack(shape: str, tensors: list[Tensor]) -> Any:
    """Rebuilds the tree that `pack` split. Raises CorruptStateError if `shape` is invalid or does not fit `tensors`."""
    left = iter(tensors)
    try:
        tree = _build(left, parsed(shape))
    except StopIteration:
        raise CorruptStateError("the shape of the state names more tensors than came") from None
    except (RecursionError, TypeError, KeyError) as error:  # too deep; a key that cannot be one; half a subclass
        raise CorruptStateError(f"not the shape of a state: {error}") from None
    if next(left, None) is not None:
        raise CorruptStateError("the shape of the state names fewer tensors than came")
    return tree


def _build(left: Iterator[Tensor], node: Any) -> Any:
    match node:
        case None | bool() | int() | float() | str():
            return node
        case list():
            return [_build(left, item) for item in node]
        case {"tensor": [_name, *_sizes], **rest} if not rest:
            return next(left)
        case {"dict": list(items), **rest} if not rest:
            return {_build(left, key): _build(left, value) for key, value in map(_pair, items)}
        case {"dict": list(items), "frozen": True, **rest} if not rest:
            return frozendict(_build(left, {"dict": items}))
        case {"dict": list(items), "subclass": True, **rest} if not rest:
            return tensor_of(_build(left, {"dict": items}))
        case {"counter": list(items), **rest} if not rest:
            return Counter({_build(left, key): _build(left, value) for key, value in map(_pair, items)})
        case {"tuple": list(items), **rest} if not rest:
            return tuple(_build(left, items))  # a generator would turn the StopIteration of `left` into a RuntimeError
    raise no_state(node)


def digest_of(tree: object, hashes: Iterable[str] | None = None) -> str:
    """Returns the SHA-256 of all that a tree holds.

    It does not depend on the device of a tensor, on the order of the entries of a dictionary, or on whether that
    is frozen. A subclass has the digest of its `tree_of`.

    `hashes` stand in for those of the tensors, in the order of `pack`. Raises TypeError, as `pack`.
    """
    shape, tensors = pack(tree)
    left = iter([hashlib.sha256(memory_of(tensor)).hexdigest() for tensor in tensors] if hashes is None else hashes)

    def canonical(node: Any) -> Any:
        match node:
            case list():
                return [canonical(item) for item in node]
            case {"tensor": what}:
                return {"tensor": [*what, next(left)]}
            case {"tuple": items}:
                return {"tuple": [canonical(item) for item in items]}
            case dict():
                kind, items = next(iter(node.items()))
                return {kind: sorted([[canonical(key), canonical(value)] for key, value in items], key=json.dumps)}
        return node

    return hashlib.sha256(json.dumps(canonical(json.loads(shape))).encode()).hexdigest()


def tensors_of(shape: str) -> list[tuple[torch.dtype, list[int]]]:
    """Type and sizes of each tensor that a shape names. Raises CorruptStateError."""
    found: list[tuple[torch.dtype, list[int]]] = []
    room = LARGEST_STATE

    def walk(node: Any) -> None:
        nonlocal room
        match node:
            case {"tensor": [str(name), *sizes]}:
                dtype = _DTYPES.get(name)
                if (
                    dtype is None
                    or len(sizes) > 64
                    or not all(type(size) is int and 0 <= size <= LARGEST_STATE for size in sizes)
                ):
                    raise no_state(node)
                room -= math.prod(sizes) * dtype.itemsize
                if room < 0:
                    raise CorruptStateError(f"the shape of the state names tensors of more than {LARGEST_STATE} bytes")
                found.append((dtype, sizes))
            case {"tensor": _}:
                raise no_state(node)
            case dict():
                for value in node.values():
                    walk(value)
            case list():
                for item in node:
                    walk(item)

    try:
        walk(parsed(shape))
    except RecursionError:
        raise CorruptStateError("not the shape of a state: too deep") from None
    return found


def parsed(shape: str) -> Any:
    """The JSON of a shape. Raises CorruptStateError."""
    try:
        return json.loads(shape)
    except ValueError, RecursionError:
        raise no_state(shape) from None


def _pair(item: Any) -> tuple[Any, Any]:
    if type(item) is not list or len(item) != 2:
        raise no_state(item)
    return item[0], item[1]


def no_state(node: object) -> CorruptStateError:
    """The error for a node that `pack` cannot have written."""
    return CorruptStateError(f"not the shape of a state: {node!a:.80}")
