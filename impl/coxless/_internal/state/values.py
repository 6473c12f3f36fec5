"""Plain values of a script that travel with the state."""

from collections import Counter, OrderedDict
from collections.abc import Mapping
from typing import Any, ClassVar

from coxless._internal.trees.packing import pack, unpack


class Values:
    """Holds variables of the training state as attributes, such as `values.best`. `DataParallel.keep` returns it.

    They are rolled back with a failed step, sent to a rank that joins, and saved in checkpoints. A value is a number, a
    string, None, a tensor, or a list, tuple or dictionary of these. Anything else raises TypeError when it is assigned.
    """

    __slots__ = ("__dict__", "_initial")
    _initial: dict[str, Any]
    _containers: ClassVar[tuple[type, ...]] = (dict, OrderedDict, Counter, list, tuple)

    def __init__(self) -> None:
        object.__setattr__(self, "_initial", {})

    def __setattr__(self, name: str, value: Any) -> None:
        if hasattr(Values, name):
            raise ValueError(f"{name!r} cannot be the name of a value: choose another one")
        if type(value).__module__ == "numpy" and hasattr(value, "item") and value.ndim == 0:
            value = value.item()
        try:
            check_types(value, self._containers)
            pack(value)
        except TypeError as error:
            raise TypeError(f"the value {name!r} cannot be kept: {error}") from None
        vars(self)[name] = value

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"no value {name!r} is kept: give it to keep(), before the loop")

    def __repr__(self) -> str:
        return f"Values({', '.join(f'{name}={value!r}' for name, value in vars(self).items())})"

    def _declare(self, initial: dict[str, Any]) -> None:
        for name, value in initial.items():
            loaded = {name: vars(self)[name]} if name in vars(self) and name not in self._initial else {}
            setattr(self, name, value)
            self._initial[name] = _copied(vars(self)[name])
            vars(self).update(loaded)

    def state_dict(self) -> dict[str, Any]:
        """Return the values by name."""
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take these values. One that they lack gets its initial value."""
        vars(self).clear()
        vars(self).update(state | {name: _copied(each) for name, each in self._initial.items() if name not in state})


class KeptValues(Values):
    """The values of `DataParallel`. Unlike a savepoint, its state can hold a frozendict."""

    __slots__ = ()
    _containers = (*Values._containers, frozendict)


def _copied(value: Any) -> Any:
    shape, tensors = pack(value)
    return unpack(shape, [tensor.clone() for tensor in tensors])


def check_types(value: Any, containers: tuple[type, ...]) -> None:
    """Refuse a container that would arrive as a plain one, such as a defaultdict or a named tuple."""
    if isinstance(value, Mapping | list | tuple):
        if type(value) not in containers:
            raise TypeError(f"a {type(value).__name__} would arrive as a plain dict, list or tuple: use one of those")
        for each in value.values() if isinstance(value, Mapping) else value:
            check_types(each, containers)
