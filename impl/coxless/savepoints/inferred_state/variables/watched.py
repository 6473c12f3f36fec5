"""One mutable object, and what it held when a loop began."""

import functools
from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch.private import storage_id, version_of
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.generators import set_state, state_of
from coxless.savepoints._internal.introspection.kinds import (
    NUMERIC,
    Kind,
    contents,
    fields,
    fill,
    kind_of,
    remove_field,
    set_field,
)
from coxless.savepoints.inferred_state.variables.bookkeeping import is_among
from coxless.savepoints.inferred_state.variables.bulk.copies import LONG, ShallowCopy
from coxless.savepoints.inferred_state.variables.bulk.memory import same
from coxless.savepoints.inferred_state.variables.snapshot import fingerprint, is_overwritten

LARGE_BYTES = 1 << 20
"""Of a larger tensor or array no copy is kept, and only a savepoint reads it: see `InPlace`."""
MISSING = object()


class Watched:
    """An object whose changes are carried.

    Attributes:
        path: Such as `self.history['loss']`. It names the object's counterpart after a restart.
        outlives: See `Baseline.outliving`.
        ignored: Attributes that are not watched: see `is_among`.
        keys: The fields that have changed at some time.
        whole: It is restored as a whole, not field by field.
    """

    def __init__(self, path: str, value: Any, *, outlives: bool, ignored: frozenset[str] = frozenset()) -> None:
        self.path, self.value, self.outlives, self.ignored = path, value, outlives, ignored
        self.kind = kind_of(type(value))
        self.whole = False
        self.keys: set[Any] = set()
        self._copy: Any = None
        self._entries: ShallowCopy | None = None
        if self.kind in NUMERIC:
            self.before: Any = self._fingerprint()
        elif self.kind in (Kind.COLLECTION, Kind.MAPPING) and len(value) >= LONG:
            self._entries = ShallowCopy.of(value)
            self.before = self._entries.items
        else:
            self.before = list(contents(value))

    def keep_copy(self) -> None:
        """Lets `rewind` put back an array or a small tensor. Call it before the object changes."""
        value = self.value
        if self.kind is Kind.ARRAY:
            self._copy = value.copy()
        elif self.kind is Kind.TENSOR and self.outlives and value.nbytes <= LARGE_BYTES and storage_of(value):
            self._copy = value.detach().to("cpu", copy=True)

    def drop_copy(self) -> None:
        """Undoes `keep_copy`."""
        self._copy = None

    def _fingerprint(self) -> object:
        value = self.value
        if self.kind is not Kind.TENSOR:
            return fingerprint(value)
        address: object = storage_of(value) and value.data_ptr()
        if address and value.is_cpu:  # a worker that is not forked has its dataset moved into shared memory
            address = storage_id(value), value.storage_offset()
        return version_of(value), address, value.is_cpu and value.nbytes <= LARGE_BYTES and fingerprint(value)

    @functools.cached_property
    def fields_before(self) -> dict[Any, Any]:
        """The `fields` that it had."""
        return dict(zip(self.before[::2], self.before[1::2], strict=True))

    def has_changed(self) -> bool:
        """Whether it holds something else now."""
        if self.kind in NUMERIC:
            return bool(self._fingerprint() != self.before)
        if self._entries.is_current() if self._entries else same(contents(self.value), self.before):
            return False
        return self.kind in (Kind.COLLECTION, Kind.MAPPING) or bool(self.changed_keys())

    def changed_keys(self) -> list[Any]:
        """The fields that are new, gone, or hold something else now."""
        now, before = dict(fields(self.value)), self.fields_before
        keys = [key for key, item in now.items() if before.get(key, MISSING) is not item]
        keys += [key for key in before if key not in now]
        return [key for key in keys if not is_among(key, self.ignored)] if self.ignored else keys

    def may_have_changed(self) -> bool:
        """As `has_changed`, which reads no device."""
        return self.has_changed() or (isinstance(self._copy, Tensor) and not self.value.is_cpu)

    def rewind(self) -> None:
        """Puts back what it held."""
        if self.kind is Kind.GENERATOR:
            set_state(self.value, self.before)
        elif self.kind in NUMERIC:
            if self._copy is not None and (self.kind is Kind.ARRAY or not is_overwritten(self.value)):
                overwrite(self.value, self._copy)
        elif self.kind in (Kind.COLLECTION, Kind.MAPPING):
            fill(self.value, self.before)
        else:
            for key in self.changed_keys():
                self.rewind_field(key)

    def rewind_field(self, key: Any) -> None:
        """Puts back one of its `fields`."""
        if key in self.fields_before:
            set_field(self.value, key, self.fields_before[key])
        elif key in fields(self.value):
            remove_field(self.value, key)


def overwrite(target: Any, source: Any) -> None:
    """Gives a tensor, an array or a generator the state of another."""
    if isinstance(target, Tensor):
        with torch.inference_mode(target.is_inference()), torch.no_grad():
            if (target.shape, target.dtype) == (source.shape, source.dtype):
                if 0 not in target.stride() or target.numel() <= 1:  # Else it is expanded, and changes with its base.
                    target.copy_(source)
            else:
                target.data = source.to(target.device, copy=True)
    elif kind_of(type(target)) is Kind.ARRAY:
        if target.flags.writeable:  # Else it is a view, and changes with its base.
            target[...] = source
    else:
        set_state(target, state_of(source))
