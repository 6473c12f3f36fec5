"""Saves and loads an optimizer's state with its strides and dtypes, so that training continues bit for bit.

Transfers and checkpoints are row-major, and torch's `load_state_dict` keeps that layout. But fused kernels pair the
elements of a parameter and its state by their place in memory. Torch also casts the state to the parameter's dtype,
which rounds such float32 scalars as NAdam's `mu_product`, master weights and integer codes.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from functools import partial
from itertools import chain
from typing import Any

from torch import Tensor, nn, optim, strided
from torch.optim import Optimizer

from coxless._internal.pytorch.dtensors import local
from coxless._internal.state.originals import IN_PLACE
from coxless._internal.trees.pieces import identity
from coxless._internal.trees.subclasses import copy_inner, has_inner, with_inner
from coxless.errors import StateMismatchError
from coxless.training.group.bucket import with_strides_of
from coxless.training.state.optimizer_attributes import ATTRIBUTES, changed_numbers, put_numbers
from coxless.training.state.param_groups import loading_in_place, options_in_place
from coxless.training.state.several import Optimizers

logger = logging.getLogger(__name__)

_NO_MAPPING = (
    "%s.state_dict is no dictionary, so this load replaces the tensors and lists among its options with copies: set "
    "them through optimizer.param_groups, and not through a variable"
)
_ROW_MAJOR = "row_major"
"""The key that lists the state tensors which are row-major although their parameter is not, as in Adafactor."""
_EXTRAS = (_ROW_MAJOR, IN_PLACE, ATTRIBUTES)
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
    extras = {_ROW_MAJOR: row_major, IN_PLACE: options_in_place(thing), ATTRIBUTES: changed_numbers(thing)}
    added = {key: each for key, each in extras.items() if each}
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
    extras = {key: state[key] for key in _EXTRAS if key in state} if _takes_extras(thing, state) else {}
    if not isinstance(state, Mapping) and options_in_place(thing):
        logger.warning(_NO_MAPPING, type(thing).__name__)
    # Left to its default, torch warns that it will stop casting.
    with _preserve_dtypes(False), loading_in_place(thing, extras.get(IN_PLACE, {})):
        load_weights(thing, {key: each for key, each in state.items() if key not in extras} if extras else state)
    if not _takes_extras(thing, state):
        return
    put_numbers(thing, extras.get(ATTRIBUTES, {}))
    tied: dict[object, Tensor] = {}
    for index, parameter in enumerate(_parameters(thing)):
        if not isinstance(entries := thing.state.get(parameter), dict):
            continue
        saved = state.get("state", {}).get(index)
        for key, loaded in entries.items():
            before = saved.get(key) if isinstance(saved, Mapping) else None
            value = _uncast(before, loaded, parameter, keep_dtypes=keep_dtypes)
            if _is_dense(value):
                if value.shape == parameter.shape and [index, key] not in state.get(_ROW_MAJOR, ()):
                    value = with_strides_of(parameter, value)
                if _is_dense(before):  # such as one step counter for all parameters
                    value = tied.setdefault((identity(local(before)), value.dtype, value.device), value)
            entries[key] = value


def load_weights(module: Any, state: Mapping[str, Any], **options: bool) -> None:
    """Calls `module.load_state_dict`, but copies the inner tensors of a subclass itself: `copy_` may round anew."""
    if not (isinstance(module, nn.Module) and any(map(has_inner, map(local, state.values())))):
        module.load_state_dict(state, **options)
        return
    own = dict([*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)])
    copied = {name for name in own.keys() & state.keys() if copy_inner(local(own[name]), local(state[name]))}
    missing, unexpected = module.load_state_dict({key: state[key] for key in state if key not in copied}, strict=False)
    if options.get("strict", True) and (odd := [*sorted({*missing} - copied), *unexpected]):
        raise StateMismatchError(f"the model and the state do not both have {odd[0]!r}")


def _uncast(saved: Any, loaded: Any, parameter: Tensor, *, keep_dtypes: bool) -> Any:
    """Return a part of the optimizer's state for `parameter` without the casts of torch's `load_state_dict`."""
    if isinstance(saved, Tensor) and isinstance(loaded, Tensor):
        if saved.dtype == loaded.dtype or loaded.dtype != parameter.dtype:
            return loaded
        is_kept = keep_dtypes or not saved.is_floating_point()
        return with_inner(saved, lambda each: each.to(loaded.device, copy=True)) if is_kept else loaded
    if isinstance(saved, str) and isinstance(loaded, str):  # torch takes it for a container
        return saved
    uncast = partial(_uncast, parameter=parameter, keep_dtypes=keep_dtypes)
    if type(loaded) is dict and isinstance(saved, Mapping):
        return {key: uncast(saved.get(key), each) for key, each in loaded.items()}
    if type(loaded) in (list, tuple) and type(saved) is type(loaded) and len(saved) == len(loaded):
        return type(loaded)(map(uncast, saved, loaded, strict=True))
    return loaded


def _is_dense(value: object) -> bool:
    """Whether it is a tensor whose strides say where its elements are."""
    return isinstance(value, Tensor) and value.layout is strided and not has_inner(local(value))


def _parameters(thing: Optimizer) -> Iterator[Tensor]:
    return chain.from_iterable(group["params"] for group in thing.param_groups)


def _takes_extras(thing: object, state: object) -> bool:
    """Whether `state_of` may add keys to this state: `thing` is an optimizer, and its state dict is a mapping."""
    return isinstance(thing, Optimizer) and isinstance(state, Mapping)


def _optimizer_tensors(thing: Optimizer) -> Iterator[tuple[int, Tensor, str, Tensor]]:
    """Yield (parameter index, parameter, key, tensor) for each dense tensor in the state of the optimizer `thing`.

    The index is the one that the optimizer's state dict uses.
    """
    for index, parameter in enumerate(_parameters(thing)):
        entries = thing.state.get(parameter)
        for key, value in entries.items() if isinstance(entries, dict) else ():
            if _is_dense(value):
                yield index, parameter, key, value
