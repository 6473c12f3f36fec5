"""The state of torch's helpers that have no `state_dict`: model averagers, and the states of communication hooks."""

from typing import Any

from torch import Tensor

from coxless._internal.trees import generators
from coxless.savepoints._internal.introspection.kinds import fields, set_field


class Fields:
    """An object's attributes that are numbers, tensors, containers of these, or a random generator."""

    def __init__(self, owner: object) -> None:
        self._owner = owner

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes, without copying them."""
        found = fields(self._owner).items()
        plain = {name: each for name, each in found if _is_plain(each)}
        states = {name: generators.state_of(each) for name, each in found if generators.is_generator(each)}
        return {"plain": plain, "generators": states}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Undo `state_dict`."""
        for name, each in state["plain"].items():
            set_field(self._owner, name, each)
        for name, each in state["generators"].items():
            generators.set_state(fields(self._owner)[name], each)


def _is_plain(value: object) -> bool:
    if isinstance(value, dict | list | tuple):
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return type(value) in (dict, list, tuple) and all(map(_is_plain, items))
    return isinstance(value, Tensor | int | float | str)
