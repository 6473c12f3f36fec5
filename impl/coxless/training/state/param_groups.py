"""Loads an optimizer's parameter groups into the objects that the script may hold.

torch's `load_state_dict` replaces the list of groups, each group, and each option. A script that has kept one of them,
as in `group = optimizer.param_groups[0]`, would set its learning rate in vain after a state transfer or a resume.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from coxless._internal.pytorch.private import has_load_hooks
from coxless._internal.state.originals import Originals, Places, options_of

logger = logging.getLogger(__name__)

_originals: WeakKeyDictionary[Optimizer, Originals] = WeakKeyDictionary()


def note_original_options(thing: object) -> None:
    """If `thing` is an optimizer, record which tensors and lists the script has given it as options."""
    if isinstance(thing, Optimizer):
        _originals[thing] = Originals()
        _originals[thing].add(options_of(thing.param_groups))


def options_in_place(thing: object, groups: Sequence[Mapping[str, Any]] | None = None) -> Places:
    """Return which options of the optimizer `thing` are still tensors or lists that the script has given it.

    The result is empty if `thing` is no optimizer. `groups` stands in for its present parameter groups.
    """
    if not isinstance(thing, Optimizer) or thing not in _originals:
        return {}
    return _originals[thing].places(options_of(thing.param_groups if groups is None else groups))


@contextmanager
def loading_in_place(thing: object, in_place: Places) -> Iterator[None]:
    """Make a `thing.load_state_dict` in this block keep the group objects of each optimizer that `thing` is or holds.

    The options in `in_place`, the saved `options_in_place`, go into this rank's original tensors and lists. Warns
    if `thing` is an optimizer whose own `load_state_dict` has replaced its groups all the same.
    """
    held = list(thing.param_groups) if isinstance(thing, Optimizer) else []
    with ExitStack() as hooks:
        for each in _optimizers_in(thing, set()):
            # A hook acts before a wrapper shares the loaded groups with its inner optimizer.
            if has_load_hooks(each) and "param_groups" in vars(each):
                hook = partial(_reuse_groups, each.param_groups)
                hooks.enter_context(each.register_load_state_dict_post_hook(hook, prepend=True))
        yield
    if not isinstance(thing, Optimizer):
        return
    groups = thing.param_groups
    if in_place and thing in _originals:
        for (number, name), value in _originals[thing].filled(options_of(groups), in_place).items():
            groups[number][name] = value
    if any(old is not new for old, new in zip(held, groups, strict=False)):
        _warn_of_new_groups(type(thing).__name__)


def _optimizers_in(thing: object, seen: set[int]) -> Iterator[Optimizer]:
    """Yield `thing` if it is an optimizer, and those in its attributes, also within a list, a tuple or a wrapper."""
    seen.add(id(thing))
    if isinstance(thing, Optimizer):
        yield thing
    for value in getattr(thing, "__dict__", {}).values():
        for each in value if isinstance(value, list | tuple) else [value]:
            if isinstance(each, Optimizer) and id(each) not in seen:
                yield from _optimizers_in(each, seen)


def _reuse_groups(groups: list[dict[str, Any]], optimizer: Optimizer) -> None:
    """Move the options that `optimizer` has just loaded into `groups`, its former list, and give it that list back."""
    if len(groups) != len(optimizer.param_groups):  # a subclass has regrouped the parameters
        return
    for old, new in zip(groups, optimizer.param_groups, strict=True):
        if old is not new:
            old.clear()
            old.update(new)
    optimizer.param_groups = groups


@cache
def _warn_of_new_groups(kind: str) -> None:
    logger.warning(
        "%s.load_state_dict has replaced the parameter groups, so a group that the script has kept in a variable no "
        "longer has any effect: read optimizer.param_groups anew in each step",
        kind,
    )
