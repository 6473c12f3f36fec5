"""The numbers that an optimizer changes in its attributes, such as a step counter. torch's state dict omits them."""

from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from coxless._internal.pytorch.private import OPTIMIZER_CACHES
from coxless._internal.trees.mapping import ATOMS

ATTRIBUTES = "attributes"
"""The key of `changed_numbers` in an optimizer's state dict."""
_OF_TORCH = {"state", "param_groups", "defaults", "grad_scale", "found_inf", *OPTIMIZER_CACHES}
_originals: WeakKeyDictionary[Optimizer, dict[str, Any]] = WeakKeyDictionary()
"""The attributes that each optimizer was built with. `...` stands for a value that is not plain."""


def own_attributes(optimizer: Optimizer) -> dict[str, Any]:
    """Return the attributes that a subclass has added. One with a `state_dict` of its own answers for them: none."""
    if type(optimizer).state_dict is not Optimizer.state_dict or type(optimizer).__module__.startswith("torch."):
        return {}
    return {name: each for name, each in vars(optimizer).items() if name not in _OF_TORCH and "warned" not in name}


def note_original_numbers(thing: object) -> None:
    """If `thing` is an optimizer, record the plain attributes that the script has built it with."""
    if isinstance(thing, Optimizer):
        _originals[thing] = {name: each if is_plain(each) else ... for name, each in own_attributes(thing).items()}


def changed_numbers(optimizer: Optimizer) -> dict[str, Any]:
    """Return the plain attributes that have changed since `note_original_numbers`. The others follow the script."""
    if (originals := _originals.get(optimizer)) is None:
        return {}
    own = own_attributes(optimizer)
    changed = {name: each for name, each in own.items() if is_plain(each) and originals.get(name, ...) != each}
    # A flag may say that a cache is built, which a restarted rank has to build itself.
    has_cache = any(
        originals.get(name) is not ... and not (is_plain(each) or callable(each)) for name, each in own.items()
    )
    return {name: each for name, each in changed.items() if not (has_cache and type(each) is bool)}


def put_numbers(optimizer: Optimizer, changed: Mapping[str, Any]) -> None:
    """Give an optimizer the result of `changed_numbers`. Its other plain attributes get their original values."""
    for name in changed_numbers(optimizer).keys() - changed.keys():
        if _originals[optimizer].get(name, ...) is not ...:
            setattr(optimizer, name, _originals[optimizer][name])
        else:
            delattr(optimizer, name)
    vars(optimizer).update(changed)


def is_plain(value: object) -> bool:
    """Whether it is None, a number, a string, or a tuple of those."""
    return all(map(is_plain, value)) if type(value) is tuple else type(value) in ATOMS
