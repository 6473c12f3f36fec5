"""Saves and loads an optimizer's state with its strides and dtypes, so that training continues bit for bit.

Transfers and checkpoints are row-major, and torch's `load_state_dict` keeps that layout. But fused kernels pair the
elements of a parameter and its state by their place in memory. Torch also casts the state to the parameter's dtype,
which rounds such float32 scalars as NAdam's `mu_product`.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from itertools import chain
from typing import Any

from torch import Tensor, optim, strided
from torch.optim import Optimizer

from coxless._internal.state.originals import IN_PLACE
from coxless.training.group.bucket import with_strides_of
from coxless.training.state.param_groups import loading_in_place, options_in_place
from coxless.training.state.several import Optimizers

logger = logging.getLogger(__name__)

_NO_MAPPING = (
    "%s.state_dict is no dictionary, so this load replaces the tensors and lists among its options with copies: set "
    "them through optimizer.param_groups, and not through a variable"
)
_ROW_MAJOR = "row_major"
"""The key that lists the state tensors which are row-major although their parameter is not, as in Adafactor."""
_preserve_dtypes = getattr(optim, "preserve_state_dtype_on_load", nullcontext)


def state_of(thing: Any) -> dict[str, Any]:
    """Return `thing.state_dict()`. For an optimizer, add what `load_state` needs for its strides and options."""
    if isinstance(thing, Optimizers):
        return {str(number): state_of(each) for number, each in enumerate(thing.each)}
    state: dict[str, Any] = thing.state_dict()
    if not _takes_extras(thing, state):
        return state
    row_major = [
        [index, key]
        for index, parameter, key, value in _optimizer_tensors(thing)
        if value.shape == parameter.shape and value.is_contiguous() and not parameter.is_contiguous()
    ]
    added = {key: each for key, each in [(_ROW_MAJOR, row_major), (IN_PLACE, options_in_place(thing))] if each}
    return {**state, **added} if added else state


def load_state(thing: Any, state: dict[str, Any], *, keep_dtypes: bool) -> None:
    """Call `thing.load_state_dict`, restore the strides of an optimizer's state, and keep its group objects.

    Args:
        thing: One or several optimizers, or anything else that has a state dict.
        state: From `state_of`, or from `thing.state_dict()`.
        keep_dtypes: Keep the saved dtypes of the optimizer's state, which torch casts to those of the parameters. Pass
            False if the parameters had other dtypes when the state was saved.
    """
    if isinstance(thing, Optimizers):
        for number, each in enumerate(thing.each):
            load_state(each, state[str(number)], keep_dtypes=keep_dtypes)
        return
    extras = {key: state[key] for key in (_ROW_MAJOR, IN_PLACE) if key in state} if _takes_extras(thing, state) else {}
    if not isinstance(state, Mapping) and options_in_place(thing):
        logger.warning(_NO_MAPPING, type(thing).__name__)
    # Left to its default, torch warns that it will stop casting.
    with _preserve_dtypes(False), loading_in_place(thing, extras.get(IN_PLACE, {})):
        thing.load_state_dict({key: each for key, each in state.items() if key not in extras} if extras else state)
    if not _takes_extras(thing, state):
        return
    for index, parameter, key, value in _optimizer_tensors(thing):
        saved = state.get("state", {}).get(index, {}).get(key)
        if keep_dtypes and isinstance(saved, Tensor) and saved.dtype != value.dtype == parameter.dtype:
            value = saved.to(value.device, copy=True)
        if value.shape == parameter.shape and [index, key] not in state.get(_ROW_MAJOR, ()):
            value = with_strides_of(parameter, value)
        thing.state[parameter][key] = value


def _takes_extras(thing: object, state: object) -> bool:
    """Whether `state_of` may add keys to this state: `thing` is an optimizer, and its state dict is a mapping."""
    return isinstance(thing, Optimizer) and isinstance(state, Mapping)


def _optimizer_tensors(thing: Optimizer) -> Iterator[tuple[int, Tensor, str, Tensor]]:
    """Yield (parameter index, parameter, key, tensor) for each dense tensor in the state of the optimizer `thing`.

    The index is the one that the optimizer's state dict uses.
    """
    for index, parameter in enumerate(chain.from_iterable(group["params"] for group in thing.param_groups)):
        entries = thing.state.get(parameter)
        for key, value in entries.items() if isinstance(entries, dict) else ():
            if isinstance(value, Tensor) and value.layout is strided:
                yield index, parameter, key, value
