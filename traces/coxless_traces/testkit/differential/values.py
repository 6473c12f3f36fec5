"""How a value differs from that of the undisturbed run."""

import math
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

_LONGEST = 100
"""Characters of a value in a report."""
_DEEPEST = 50
"""Objects may refer to each other in a circle."""


class Tolerance(NamedTuple):
    """As for `torch.isclose`. With both 0, numbers are compared bit for bit, but each NaN equals each other."""

    rtol: float = 0.0
    atol: float = 0.0


def instead(where: str, got: object, usual: object) -> str:
    """One difference, in words."""
    return f"{where}: {_short(got)} instead of {_short(usual)}"


def _short(value: object) -> str:
    text = " ".join(repr(value).split("\n"))
    return text if len(text) <= _LONGEST else f"{text[:_LONGEST]}…"


def differences(where: str, got: Any, usual: Any, tolerance: Tolerance, depth: int = 0) -> Iterator[str]:
    """Each difference in words, which begin with `where` and the keys that lead to it."""
    if type(got) is not type(usual) and {type(got), type(usual)} != {dict, OrderedDict}:  # a transfer gives a dict
        yield instead(where, got, usual)
    elif isinstance(usual, Tensor):
        yield from _of_tensors(where, got, usual, tolerance)
    elif isinstance(usual, float):
        if not _same_number(got, usual, tolerance):
            yield instead(where, got, usual)
    elif type(usual).__module__ == "numpy" and hasattr(usual, "tolist"):
        yield from differences(f"{where}.dtype", str(got.dtype), str(usual.dtype), tolerance)
        yield from differences(where, got.tolist(), usual.tolist(), tolerance, depth)
    elif isinstance(usual, Mapping):
        yield from (f"{where}[{key!r}] is missing" for key in usual if key not in got)
        yield from (f"{where}[{key!r}] is new" for key in got if key not in usual)
        for key in filter(got.__contains__, usual):
            yield from differences(f"{where}[{key!r}]", got[key], usual[key], tolerance, depth)
    elif isinstance(usual, list | tuple):
        if len(got) != len(usual):
            yield f"{where}: {len(got)} items instead of {len(usual)}"
        for index, (one, other) in enumerate(zip(got, usual, strict=False)):
            yield from differences(f"{where}[{index}]", one, other, tolerance, depth)
    elif got is not usual and getattr(usual, "__dict__", None):  # its own == may be identity, or fail for tensors
        if depth < _DEEPEST:
            yield from differences(where, vars(got), vars(usual), tolerance, depth + 1)
    elif got != usual:
        yield instead(where, got, usual)


def _same_number(got: float, usual: float, tolerance: Tolerance) -> bool:
    if any(tolerance) and math.isfinite(usual):
        return abs(got - usual) <= tolerance.atol + tolerance.rtol * abs(usual)
    return got.hex() == usual.hex()  # it has the sign of a zero, and one word for every NaN


def _of_tensors(where: str, got: Tensor, usual: Tensor, tolerance: Tolerance) -> Iterator[str]:
    if (got.dtype, got.shape) != (usual.dtype, usual.shape):
        yield f"{where}: {got.dtype} {list(got.shape)} instead of {usual.dtype} {list(usual.shape)}"
        return
    got, usual = _plain(got), _plain(usual)
    if not usual.is_floating_point():
        same = got == usual
    elif any(tolerance):
        same = torch.isclose(got, usual, *tolerance, equal_nan=True)
    else:
        same = (got.view(torch.int64) == usual.view(torch.int64)) | (got.isnan() & usual.isnan())
    if not same.all():
        wrong = (~same).nonzero()
        first = tuple(wrong[0].tolist())
        told = instead(f"{where}{list(first) or ''}", got[first].item(), usual[first].item())
        yield f"{told} ({len(wrong)} of {same.numel()} elements differ)"


def _plain(tensor: Tensor) -> Tensor:
    """Dense, real and on the CPU. Every floating-point number is exact in float64."""
    tensor = tensor.detach().cpu()
    tensor = tensor.dequantize() if tensor.is_quantized else tensor.to_dense()
    tensor = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    return tensor.double() if tensor.is_floating_point() else tensor
