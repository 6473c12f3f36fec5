"""The state of torch's helpers that have no `state_dict`: model averagers, and the states of communication hooks."""

from __future__ import annotations

import sys
from typing import Any

from torch import Tensor

from coxless.training.elastic import generators
from coxless.training.elastic.variables.kinds import fields, set_field


class Fields:
    """An object's attributes that are numbers, tensors, containers of these, or a `numpy.random.RandomState`."""

    def __init__(self, owner: object) -> None:
        self._owner = owner

    def state_dict(self) -> dict[str, Any]:
        """They are not copied."""
        found = fields(self._owner).items()
        plain = {name: each for name, each in found if _is_plain(each)}
        states = {name: each.get_state(legacy=False) for name, each in found if _is_generator(each)}
        return {"plain": plain, "generators": generators.without_arrays(states)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Undo `state_dict`."""
        for name, each in state["plain"].items():
            set_field(self._owner, name, each)
        for name, each in generators.with_arrays(state["generators"]).items():
            fields(self._owner)[name].set_state(each)


def _is_plain(value: object) -> bool:
    if isinstance(value, dict | list | tuple):
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return type(value) in (dict, list, tuple) and all(map(_is_plain, items))
    return isinstance(value, Tensor | int | float | str)


def _is_generator(value: object) -> bool:
    return type(value) is getattr(sys.modules.get("numpy.random"), "RandomState", None)
