"""Counts the NaNs and infinities in a training state, by which checkpoints are compared."""

import cmath
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from torch import Tensor

from coxless._internal.pytorch.private import tree_leaves
from coxless._internal.trees.subclasses import plain_tensors


class NonFinite(NamedTuple):
    """The counts of NaN and infinity in a state. Fewer is better: 0 is not required, as -inf may be on purpose."""

    nans: int
    """The NaNs in the parameters that are trained."""
    values: int
    """The NaNs and infinities in all parameters and in the state of the optimizer."""


def non_finite(state: Mapping[str, Any]) -> NonFinite:
    """Return two overlapping counts of the non-finite values in a training state dict.

    `nans` is the NaNs in the trained parameters. `values` is the NaNs and infinities in all parameters, frozen ones
    included, and in the optimizer state. Tensors of one-byte dtypes, such as float8, are skipped.
    """
    held = {**state.get("model", {}), **state.get("parameters", {})}
    trained = state.get("trained", dict.fromkeys(held, True))  # has all parameters, and no buffers
    # Frozen ones count among the values, or a constant infinity would seem new when its parameter is unfrozen.
    everything = [*map(held.get, trained), *tree_leaves(state.get("optimizer"))]
    return NonFinite(
        sum(int(each.isnan().sum()) for each in _suspects(held.get(name) for name in trained if trained[name])),
        sum(int((~each.isfinite()).sum()) for each in _suspects(everything)),
    )


def _suspects(values: Iterable[object]) -> list[Tensor]:
    """Return the tensors among `values` that may have NaN or infinity: those whose sum is not finite.

    A sum needs no memory, unlike `isfinite`. One-byte dtypes are skipped, since torch cannot add up float8.
    """
    plain = (own for each in tree_leaves([*values]) if isinstance(each, Tensor) for own in plain_tensors(each))
    tensors = [each for each in plain if each.element_size() > 1]
    return [each for each in tensors if not cmath.isfinite(each.detach().sum().item())]
