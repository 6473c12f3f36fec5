"""Telling whether objects have changed in place, by the identity of their entries and the bits of their numbers."""

from collections import defaultdict
from collections.abc import Iterable, ValuesView
from itertools import chain
from typing import Any

import torch
import xxhash
from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.trees.bits import memory_of, storage_of
from coxless._internal.trees.digests import weights_digest
from coxless._internal.trees.generators import state_of
from coxless.savepoints._internal.introspection.kinds import (
    NUMERIC,
    Kind,
    contents,
    fields,
    is_collection,
    kind_of,
    slots_of,
)
from coxless.savepoints._internal.numbers import SMALL_BYTES
from coxless.savepoints.inferred_state.variables.bulk.memory import same


def is_overwritten(tensor: Tensor) -> bool:
    """Whether a dense tensor is an output of a CUDA graph that has run again. torch refuses to read it then."""
    try:
        tensor.untyped_storage().data_ptr()
    except RuntimeError:
        return True
    return False


def fingerprint(value: Any) -> Any:
    """Something that differs once a bit of a tensor, an array or a generator has changed."""
    if not isinstance(value, Tensor):
        if kind_of(type(value)) is Kind.GENERATOR:
            return state_of(value)
        return value.shape, xxhash.xxh3_64_intdigest(value.tobytes())
    if not storage_of(value):
        return None
    own = local(value)
    small = own.is_cpu and own.nbytes <= SMALL_BYTES and own.is_contiguous()
    return own.dtype, own.shape, bytes(memory_of(own)) if small else weights_digest([own])


class Snapshot:
    """What some mutable objects hold now, each without what its entries hold in turn."""

    def __init__(self, objects: Iterable[Any]) -> None:
        self.objects = list(objects)
        self._views: list[Any] = []
        self._viewless: list[Any] = []
        self._numeric: list[Any] = []
        self._scalars: dict[object, list[Tensor]] = defaultdict(list)
        """A history of losses is read in one piece, and so waits for its device once."""
        for each in self.objects:
            kind = kind_of(type(each))
            if kind is Kind.TENSOR and not each.dim():
                self._scalars[each.dtype, each.device].append(each)
            elif kind in NUMERIC:
                self._numeric.append(each)
            elif is_collection(each):
                self._views.append(each)
            elif kind is Kind.CELL or slots_of(type(each)) or not isinstance(fields(each).values(), ValuesView):
                self._viewless.append(each)
            else:
                self._views += [fields(each).keys(), fields(each).values()]
        self._entries, self._marks = self._look()

    def holds(self) -> bool:
        """Whether all is as it was."""
        if any(any(map(Tensor.dim, each)) for each in self._scalars.values()):
            return False
        try:
            entries, marks = self._look()
        except RuntimeError:  # A scalar has moved to another device, or `is_overwritten`.
            return False
        return marks == self._marks and same(entries, self._entries)

    def _look(self) -> tuple[list[Any], list[Any]]:
        views = [*self._views, *map(contents, self._viewless)]
        with torch.no_grad(), torch.autocast("cpu", enabled=False):  # its `stack` refuses other types of 16 or 8 bits
            numeric = [*self._numeric, *map(torch.stack, self._scalars.values())]
        return list(chain.from_iterable(views)), [*map(len, views), *map(fingerprint, numeric)]
