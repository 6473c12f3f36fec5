"""One mutable object, and what it held when a loop began."""

from __future__ import annotations

import functools
import sys
from typing import Any

import torch
from torch import Tensor, nn

from coxless.training.elastic.variables import numbers
from coxless.training.elastic.variables.kinds import (
    ATOMS,
    NUMERIC,
    Kind,
    contents,
    fields,
    fill,
    kind_of,
    remove_field,
    set_field,
)
from coxless.training.elastic.variables.snapshot import fingerprint, same

LARGE_BYTES = 1 << 20
"""A larger array is taken for data, unless the loop assigns to its items. Of a larger tensor no copy is kept."""
MISSING = object()


class Watched:
    """An object whose changes are carried.

    Attributes:
        path: Such as `self.history['loss']`. It names the object's counterpart in another entry.
        outlives: It may have been made before the function was entered.
        bulk: It is part of a large structure.
        keys: The fields that have changed at some time.
        whole: It is restored as a whole, not field by field.
        only: If there are any, its other attributes are not watched.
    """

    def __init__(self, path: str, value: Any, *, outlives: bool, only: frozenset[str] = frozenset()) -> None:
        self.path, self.value, self.outlives, self.only = path, value, outlives, only
        self.kind = Kind.OPAQUE if only else kind_of(type(value))
        self.bulk = self.whole = False
        self.keys: set[Any] = set()
        self.before: Any = fingerprint(value) if self.kind in NUMERIC else list(contents(value))
        small = self.kind is Kind.TENSOR and value.nbytes <= LARGE_BYTES
        self._copy = value.detach().clone() if small and outlives else None

    @functools.cached_property
    def fields_before(self) -> dict[Any, Any]:
        """The `fields` that it had."""
        return dict(zip(self.before[::2], self.before[1::2], strict=True))

    def has_changed(self) -> bool:
        """Whether it holds something else now."""
        if self.kind in NUMERIC:
            return bool(fingerprint(self.value) != self.before)
        return bool(self.changed_keys()) if self.only else not same(contents(self.value), self.before)

    def changed_keys(self) -> list[Any]:
        """The fields that are new, gone, or hold something else now."""
        now, before = fields(self.value), self.fields_before
        keys = [key for key, item in now.items() if before.get(key, MISSING) is not item]
        if len(now) - len(keys) < len(before):
            keys += [key for key in before if key not in now]
        if self.kind is not Kind.OPAQUE:
            return keys
        # Of a class, not what the interpreter keeps there. Of a module, not what torch does, nor an activation.
        module = isinstance(self.value, nn.Module)
        return [
            key
            for key in keys
            if (key in self.only if self.only else not key.startswith("_" if module else "__"))
            and not (module and (key == "training" or not _is_number(now.get(key))))
        ]

    def rewind(self) -> None:
        """Puts back what it held."""
        value = self.value
        if self.kind is Kind.TENSOR:
            if self._copy is not None:
                overwrite(value, self._copy)
        elif self.kind is Kind.ARRAY:
            overwrite(value, sys.modules["numpy"].frombuffer(self.before, value.dtype).reshape(value.shape))
        elif self.kind is Kind.GENERATOR:
            numbers.set_generator_state(value, self.before)
        elif self.kind is Kind.OPAQUE:
            for key in self.changed_keys():
                if key in self.fields_before:
                    set_field(value, key, self.fields_before[key])
                else:
                    remove_field(value, key)
        else:
            fill(value, self.before)


def _is_number(value: Any) -> bool:
    if type(value) is Tensor:
        return bool(value.dim() == 0)
    return type(value) in ATOMS or kind_of(type(value)) is Kind.CONSTANT


def overwrite(target: Any, source: Any) -> None:
    """Gives a tensor, an array or a generator the state of another."""
    if isinstance(target, Tensor):
        with torch.inference_mode(target.is_inference()), torch.no_grad():
            if (target.shape, target.dtype) == (source.shape, source.dtype):
                if 0 not in target.stride() or target.numel() <= 1:  # Else it is expanded, and changes with its base.
                    target.copy_(source)
            else:
                target.data = source.to(target.device)
    elif kind_of(type(target)) is Kind.ARRAY:
        if target.flags.writeable:  # Else it is a view, and changes with its base.
            target[...] = source
    else:
        numbers.set_generator_state(target, numbers.generator_state(source))
