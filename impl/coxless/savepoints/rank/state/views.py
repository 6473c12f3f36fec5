"""Restores the named tensors that a loop has made as views: of each other, or of the tracked weights."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, UntypedStorage

from coxless._internal.pytorch.dtensors import local
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.in_place import overwrite
from coxless._internal.trees.mapping import mapped_with_paths
from coxless.savepoints.rank.inexact import Inexact

_NO_VIEW = Inexact(
    "`state.%s` was a view of another tensor, which has another layout now. After this resume it is a separate copy. "
    "Make the view again after the resume, or name a clone."
)


class _Layout(NamedTuple):
    """Where a tensor lies in its storage."""

    storage_bytes: int
    offset: int
    strides: list[int]


def shared_storages(named: Mapping[str, Tensor], weights: object) -> list[dict[str, list[Any]]]:
    """Return the layouts by path, for each storage that a named tensor shares with another one or with a weight.

    Args:
        named: The named tensors by path, each once.
        weights: A tree of the tracked tensors.
    """
    users: dict[tuple[int, int], dict[str, Tensor]] = {}
    for path, each in named.items():
        if _is_plain(each):
            users.setdefault(_storage_key(each), {})[path] = each
    for path, each in by_path(weights).items():
        if storage_of(each) and (key := _storage_key(each)) in users:
            users[key][path] = each
    return [{path: [*_layout(each)] for path, each in one.items()} for one in users.values() if len(one) > 1]


def restore_views(
    storages: list[dict[str, list[Any]]],
    copies: Mapping[str, Tensor],
    built: Mapping[str, Tensor],
    weights: object,
    warn: Callable[..., None],
) -> None:
    """Make restored tensors views of the storages that they shared at the savepoint.

    A tensor that the script has built keeps its storage.

    Args:
        storages: What `shared_storages` has returned.
        copies: The named tensors that the resume has made, by path.
        built: The other named tensors.
        weights: A tree of the tracked tensors.
        warn: Called like `Logger.warning`.
    """
    tracked = by_path(weights)
    bases = {**built, **tracked}
    for users in storages:
        layouts = {path: _Layout(*each) for path, each in users.items()}
        if not (views := [path for path in users if path in copies]):
            continue
        base = next((path for path in reversed(users) if path in bases), views[0])  # weights come last
        tensor, device = bases.get(base, copies[views[0]]), copies[views[0]].device
        if storage_of(tensor) and (_layout(tensor), tensor.device) == (layouts[base], device):
            storage = local(tensor).untyped_storage()
        elif base in copies:
            storage = UntypedStorage(layouts[base].storage_bytes, device=device)
        else:
            warn(_NO_VIEW, views[0])
            continue
        for path in views:
            _move(local(copies[path]), storage, layouts[path], with_values=base not in tracked)


def _move(tensor: Tensor, storage: UntypedStorage, layout: _Layout, *, with_values: bool) -> None:
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        view = tensor.new_empty(0).set_(storage, layout.offset, tensor.shape, layout.strides)
        if with_values:
            overwrite(view, tensor)
        tensor.data = view


def by_path(tree: object) -> dict[str, Tensor]:
    """The tensors of a tree by path. These paths begin with a bracket, unlike those of named values."""
    found: dict[str, Tensor] = {}
    mapped_with_paths(tree, found.__setitem__)
    return found


def _is_plain(tensor: Tensor) -> bool:
    """Whether a tensor is dense, and no lazy conjugate or negation of its storage."""
    return bool(storage_of(tensor)) and not (local(tensor).is_conj() or local(tensor).is_neg())


def _storage_key(tensor: Tensor) -> tuple[int, int]:
    return storage_of(tensor), local(tensor).untyped_storage().nbytes()


def _layout(tensor: Tensor) -> _Layout:
    own = local(tensor)
    return _Layout(own.untyped_storage().nbytes(), int(own.storage_offset()), list(own.stride()))
