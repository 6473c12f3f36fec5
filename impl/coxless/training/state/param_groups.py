"""Loads an optimizer's parameter groups into the objects that the script may hold.

torch's `load_state_dict` replaces the list of groups, each group, and each option. A script that has kept one of them,
as in `group = optimizer.param_groups[0]`, would set its learning rate in vain after a state transfer or a resume.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from coxless._internal.pytorch.private import has_load_hooks
from coxless._internal.state.originals import Originals, Places, options_of

_originals: WeakKeyDictionary[Optimizer, Originals] = WeakKeyDictionary()


def note_original_options(thing: object) -> None:
    """If `thing` is an optimizer, record which tensors and lists the script has given it as options."""
    if isinstance(thing, Optimizer):
        _originals[thing] = Originals()
        _originals[thing].add(options_of(thing.param_groups))


def options_in_place(thing: object) -> Places:
    """Return which options of the optimizer `thing` are still tensors or lists that the script has given it.

    The result is empty if `thing` is no optimizer.
    """
    if not isinstance(thing, Optimizer) or thing not in _originals:
        return {}
    return _originals[thing].places(options_of(thing.param_groups))


@contextmanager
def loading_in_place(thing: object, in_place: Places) -> Iterator[None]:
    """Make a `thing.load_state_dict` in this block keep the group objects of each optimizer that `thing` is or holds.

    The options in `in_place`, the saved `options_in_place`, go into this rank's original tensors and lists. The
    dictionary `state` stays the same object too.
    """
    held = [(each, list(each.param_groups)) for each in optimizers_in(thing, set())]
    with ExitStack() as hooks:
        for each, _ in held:
            # A hook acts before a wrapper shares the loaded groups with its inner optimizer.
            if has_load_hooks(each) and "param_groups" in vars(each):
                hook = partial(_reuse, each.param_groups, vars(each).get("state"))
                hooks.enter_context(each.register_load_state_dict_post_hook(hook, prepend=True))
        yield
    _put_back(held)
    if not isinstance(thing, Optimizer):
        return
    groups = thing.param_groups
    if in_place and thing in _originals:
        for (number, name), value in _originals[thing].filled(options_of(groups), in_place).items():
            groups[number][name] = value


def optimizers_in(thing: object, seen: set[int]) -> Iterator[Optimizer]:
    """Yield `thing` if it is an optimizer, and those in its attributes, also within a list, a tuple or a wrapper."""
    seen.add(id(thing))
    if isinstance(thing, Optimizer):
        yield thing
    for value in getattr(thing, "__dict__", {}).values():
        for each in value if isinstance(value, list | tuple) else [value]:
            if isinstance(each, Optimizer) and id(each) not in seen:
                yield from optimizers_in(each, seen)


def _reuse(groups: list[dict[str, Any]], state: object, optimizer: Optimizer) -> None:
    """Move what `optimizer` has just loaded into its former `groups` and `state`, and give it those objects back."""
    if isinstance(state, dict) and isinstance(loaded := vars(optimizer).get("state"), dict):
        optimizer.state = _refilled(state, loaded)
    if len(groups) == len(optimizer.param_groups):  # else a subclass has regrouped the parameters
        groups[:] = map(_refilled, groups, optimizer.param_groups, strict=True)
        optimizer.param_groups = groups


def _refilled(old: dict[Any, Any], new: dict[Any, Any]) -> dict[Any, Any]:
    contents = dict(new)
    old.clear()
    old.update(contents)
    return old


def _put_back(held: list[tuple[Optimizer, list[dict[str, Any]]]]) -> None:
    """Give optimizers their former groups, where a subclass's `load_state_dict` has replaced them after the hooks."""
    former = {
        id(new): (new, _refilled(old, new))  # `new` stays alive, so that its `id` stays unique
        for optimizer, groups in held
        if len(groups) == len(optimizer.param_groups)
        for old, new in zip(groups, optimizer.param_groups, strict=True)
        if old is not new
    }
    for optimizer, _ in held if former else ():
        optimizer.param_groups[:] = [former.get(id(each), (each,))[-1] for each in optimizer.param_groups]
