"""Tensors and large arrays in a script's variables that its loops change in place.

A write through `.data`, numpy or a collective leaves no trace but the numbers, so each savepoint compares checksums.
"""

import weakref
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from coxless.savepoints import trees
from coxless.tracking.tensors import Saved
from coxless.training.elastic.buffers import local
from coxless.training.elastic.variables.watched import LARGE_BYTES, overwrite

_GONE = "The variable `%s` was changed in place before the fault, and is not there this time, so results can differ."


@dataclass
class _Seen:
    reference: "weakref.ref[Any]"
    fingerprint: object
    """From the start of the first loop that could reach it; None once it has changed."""
    mapped: bool
    """It is a mapped file, which may be far larger than the memory."""

    def tensor(self) -> Tensor | None:
        return _as_tensor(self.reference())


class InPlace:
    """Those that each loop could reach when it began, and no loop around or before it."""

    def __init__(self, saved_otherwise: Callable[[], Iterable[Tensor]], warn: Callable[..., None]) -> None:
        self._saved_otherwise, self._warn = saved_otherwise, warn
        self._seen: dict[tuple[int, str], dict[str, _Seen]] = {}
        """By the loop's depth and name, and then by path."""

    def watch(self, depth: int, name: str, objects: Mapping[str, Any]) -> None:
        """A loop begins, which can reach these objects. name: tells it from the other loops of its body."""
        lasting = {key: seen for key, seen in self._seen.items() if key[0] < max(depth, 1)}
        alive = {
            key: {path: each for path, each in seen.items() if each.reference() is not None}
            for key, seen in lasting.items()
        }
        self._seen = {key: seen for key, seen in alive.items() if seen}
        known = {id(each.reference()) for seen in self._seen.values() for each in seen.values()}
        new: dict[str, Tensor] = {}
        for path, value in objects.items():
            if id(value) not in known and (tensor := _as_tensor(value)) is not None:
                known.add(id(value))
                new[path] = tensor
        others = {_storage(each) for each in self._saved_otherwise()} if new else ()
        own = self._seen[depth, name] = {}
        for path, tensor in new.items():
            if _storage(tensor) not in others:
                mapped = _is_mapped_file(local(tensor))
                own[path] = _Seen(weakref.ref(objects[path]), _fingerprint(tensor, mapped=mapped), mapped)

    def watched(self, depth: int, name: str) -> dict[str, Tensor]:
        """Those of one loop, by path. An empty shard is not among them."""
        return {path: tensor for path, each in self._seen[depth, name].items() if (tensor := each.tensor()) is not None}

    def state_dict(self, loops: int) -> dict[tuple[int, str, str], Tensor]:
        """Those that have changed. Nothing is copied. loops: how many are active."""
        changed = {}
        for (depth, name), seen in self._seen.items():
            for path, each in seen.items() if depth < loops else ():
                if (tensor := each.tensor()) is None:
                    continue
                if each.fingerprint is None or each.fingerprint != _fingerprint(tensor, mapped=each.mapped):
                    each.fingerprint, changed[depth, name, path] = None, tensor
        return changed

    def load(self, saved: Saved, state: Mapping[tuple[int, str, str], Tensor], *, strict: bool) -> None:
        """Undo `state_dict`, for the loops that have begun. strict: all have, so warn of what is missing."""
        for (depth, name, path), view in state.items():
            each = self._seen.get((depth, name), {}).get(path)
            if each is None or (tensor := each.tensor()) is None:
                if strict:
                    self._warn(_GONE, path)
                continue
            each.fingerprint = None
            if trees.fits(tensor, saved.stored(view)):
                with torch.inference_mode(tensor.is_inference()):
                    local(tensor).data.copy_(view)  # with a new version each loop would keep a copy of its own
            elif type(each.reference()) in (Tensor, nn.Parameter):  # after `tensor.data = ...`
                overwrite(tensor, saved.copied(view))
            else:
                self._warn(_GONE, path)


def _as_tensor(value: Any) -> Tensor | None:
    """The value as a tensor that shares its memory; None if it has no numbers of its own that can change."""
    if type(value) is np.ndarray and value.nbytes > LARGE_BYTES and value.flags.writeable:
        try:
            value = torch.from_numpy(value)
        except (TypeError, ValueError):  # of a dtype or with strides that torch lacks
            return None
    if not issubclass(type(value), Tensor) or not _storage(value):
        return None
    own = local(value)
    expanded = any(stride == 0 and size > 1 for stride, size in zip(own.stride(), own.shape, strict=True))
    return None if expanded else value


def _storage(tensor: Tensor) -> int:
    own = local(tensor)
    plain = type(own) in (Tensor, nn.Parameter) and own.layout is torch.strided
    return own.untyped_storage().data_ptr() if plain and not (own.is_nested or own.is_quantized or own.is_meta) else 0


def _fingerprint(tensor: Tensor, *, mapped: bool) -> object:
    version = None if tensor.is_inference() else tensor._version
    return version, None if mapped else trees.digest(tensor, trees.described("", tensor, 0, None))


def _is_mapped_file(tensor: Tensor) -> bool:
    if not tensor.is_cpu or tensor.nbytes <= LARGE_BYTES or tensor.untyped_storage().resizable():
        return False
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, _, _, _, inode, *_ = line.split()
        start, end = (int(each, 16) for each in addresses.split(b"-"))
        if start <= tensor.data_ptr() < end:
            return inode != b"0" and not line.endswith(b"(deleted)")  # shared memory is a deleted file
    return False
