"""The line that makes an untracked variable or attribute a part of the explicit state."""

import re
from collections.abc import Container, Mapping
from typing import Any, NamedTuple

from torch import nn

from coxless._internal.state.values import Values
from coxless.savepoints._internal.introspection.kinds import ATOMS, Kind, kind_of
from coxless.savepoints.rank.loading.anatomy import is_loader
from coxless.savepoints.rank.loops.state import State
from coxless.savepoints.rank.state.things import is_a, is_thing

_METHODS = "state_dict() and load_state_dict()"
_LIGHTNING = ("lightning.pytorch", "pytorch_lightning")


class Advice(NamedTuple):
    """What is not tracked, and the remedy."""

    name: str
    remedy: str


def for_variable(name: str, first: object, now: object) -> Advice:
    """Advise on a variable that a loop assigns. first: its value when the loop began, or None."""
    if is_thing(now):
        return Advice(name, f"make it once, before the loop, and add {_track(name, name)}")
    if not _is_value(now):
        return _wrap(name, now)
    literal = repr(first) if type(first) in ATOMS and len(repr(first)) < 30 else "None" if first is None else name
    if literal in ("inf", "-inf", "nan"):
        literal = f'float("{literal}")'
    return Advice(name, f"add {_track(name, literal)}, and write `state.{_keyword(name)}` in its place")


def for_change(path: str, objects: Mapping[str, Any], tracked: Container[int]) -> Advice:
    """Advise on a change in place, by the outermost object on its path. objects: by path. tracked: their ids."""
    ends = [each.start() for each in re.finditer(r"[.\[]|$", path)]
    owners = [(label(path[:end]), objects[path[:end]]) for end in ends if path[:end] in objects]
    name = label(path)
    if any(is_a(each, f"{package}.core.module", "LightningModule") for _, each in owners for package in _LIGHTNING):
        return Advice(name, "keep it in the module's on_save_checkpoint() and on_load_checkpoint()")
    for root, owner in reversed(owners):
        if id(owner) in tracked and root != name:
            return Advice(name, _within_tracked(root, owner))
    root, owner = owners[0] if owners else (name, None)
    if not owners or "<" in root:
        return Advice(name, "set it at the start of each iteration, from tracked values")
    if is_thing(owner) or _is_value(owner):
        return Advice(root, f"add {_track(root, root)}")
    if kind_of(type(owner)) is Kind.OBJECT and type(owner).__module__ not in ("argparse", "types"):
        return Advice(name, f"give {type(owner).__name__} {_METHODS}, and add {_track(root, root)}")
    return _wrap(root, owner) if root == name else for_variable(name, owner, objects.get(path))


def _within_tracked(root: str, owner: object) -> str:
    if isinstance(owner, nn.Module):
        return "make it a buffer, or keep it in its module's get_extra_state() and set_extra_state()"
    if is_loader(owner):
        return "derive it from a seed and the epoch, or set it at the start of each epoch"
    if is_a(owner, "transformers.trainer_callback", "TrainerCallback"):
        return 'derive the callback from ExportableState, and return it among the "attributes" of state()'
    if not hasattr(owner, "load_state_dict"):
        return "keep it in the state of a callback"
    return f"keep it in the {_METHODS} of `{root}`"


def label(path: str) -> str:
    """Return a path as the script spells it."""
    return re.sub(r"(?<=\w)'+(?=[.\[]|$)", "", path.removeprefix("global ").removeprefix("__main__."))


def _wrap(name: str, value: object) -> Advice:
    kinds = f"a list, a dict, a tensor or an object with {_METHODS}"
    return Advice(name, f"replace the {type(value).__name__} by {kinds}, and add {_track(name, name)}")


def _track(name: str, value: str) -> str:
    return f"`state = coxless.track(..., {_keyword(name)}={value})`"


def _keyword(name: str) -> str:
    word = next(reversed(re.findall(r"[^\W\d]\w*", name)), "value")
    return f"{word}_" if hasattr(State, word) or hasattr(Values, word) else word


def _is_value(value: object) -> bool:
    try:
        Values().value = value
    except TypeError:
        return False
    return True
