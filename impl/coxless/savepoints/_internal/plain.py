"""Small values in a form that can be stored, and compared between launches."""

from datetime import datetime
from typing import Any

import numpy as np

from coxless._internal.trees.bits import storage_of
from coxless.savepoints._internal.introspection.kinds import Kind, kind_of, may_be_address

OPAQUE = object()
"""What `plain` returns for a value that is no setting."""
ITEMS, _DEEPEST = 64, 3
"""A list or a tensor with more items is data, and so is a deeper structure."""


def plain(value: Any, depth: int = _DEEPEST) -> Any:
    """Return a copy of a number, a string or a short list of these; text for a small tensor; else `OPAQUE`."""
    cls = type(value)
    if value is None or cls in (bool, float, str) or (cls is int and value.bit_length() < 128):
        return OPAQUE if may_be_address(value) else value
    if issubclass(cls, np.floating | np.integer | np.bool_):
        return value.item() if value.itemsize <= 8 else OPAQUE
    if cls in (list, tuple) and depth and len(value) <= ITEMS:
        items = [plain(each, depth - 1) if is_assignable(each) else OPAQUE for each in value]
        return OPAQUE if any(each is OPAQUE for each in items) else cls(items)
    if kind_of(cls) is Kind.TENSOR and storage_of(value) and not value.is_quantized and value.numel() <= ITEMS:
        return f"tensor({value.tolist()})"
    if cls is np.ndarray and value.size <= ITEMS and value.dtype.kind in "biuf":
        return f"array({value.tolist()})"
    return str(value) if cls is datetime else OPAQUE


def is_assignable(value: object) -> bool:
    """Return whether the result of `plain` can take the value's place."""
    return kind_of(type(value)) not in (Kind.TENSOR, Kind.ARRAY) and type(value) is not datetime
