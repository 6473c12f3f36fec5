"""Extension points for the state that a script has not named. With explicit state none of it is saved."""

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import nn

from coxless._internal.state.values import Values


class Findings(list[Any]):
    """Pairs of a variable's path and a reason: the last argument of a warning, of which `warn_once` logs each once."""

    def without(self, names: Iterable[str]) -> list[Any]:
        """Return those that are not of these variables or attributes, nor within them."""
        declared = re.compile(rf"(.*:|__main__\.)?({'|'.join(map(re.escape, names)) or '(?!)'})\b")
        return [each for each in self if not declared.match(each[0])]


class Variables:
    """What a loop changes in its variables, or below some root objects."""

    def __init__(
        self, roots: Mapping[str, object], *, left_alone: Iterable[object] = (), warn: Callable[..., None]
    ) -> None:
        """left_alone: objects that are saved in another way."""

    def reached(self) -> Mapping[str, Any]:
        """Return the watched objects by path."""
        return {}

    def paths(self) -> Mapping[int, str]:
        """Return the paths of the watched objects by id."""
        return {}

    def restored(self) -> Mapping[int, Any]:
        """Return the objects that `load_state_dict` has just made, by the id that each had when it was saved."""
        return {}

    def modules(self) -> Mapping[str, nn.Module]:
        """Return the outermost modules among the watched objects."""
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return the changes. "rare" has their large parts."""
        return {"variables": {}, "changes": {}, "rare": {}}

    def load_state_dict(self, tree: Mapping[str, Any], *, only_carried: bool = False) -> None:
        """Undo `state_dict`. only_carried: leave the variables that each iteration assigns anew."""

    def close(self) -> None:
        """Release the objects, since the loop has ended."""


class NamedNumbers(Variables):
    """The numbers among the named values, as a loop leaves them.

    A resume that skips the loop loads them, so `while state.step < n` around it decides as it did the first time.
    """

    def __init__(self, values: Values) -> None:
        self._values = values

    def state_dict(self) -> dict[str, Any]:
        """Return a tree with the numbers."""
        numbers = {name: each for name, each in vars(self._values).items() if isinstance(each, int | float)}
        return super().state_dict() | {"numbers": numbers}

    def load_state_dict(self, tree: Mapping[str, Any], *, only_carried: bool = False) -> None:
        """Undo `state_dict`."""
        vars(self._values).update(tree.get("numbers", {}))  # up to 0.6.0 inferred state has none


class HandlerWrites:
    """What the script's signal handlers assign."""

    def __init__(self, left_alone: list[Any]) -> None:
        """left_alone: the tracked objects."""

    def recording(self, handler: Callable[..., object]) -> AbstractContextManager[None]:
        """Return the context in which a handler is called."""
        return nullcontext()

    def undone(self) -> AbstractContextManager[None]:
        """Return a context in which the recorded assignments are taken back."""
        return nullcontext()


class Lengths:
    """The numbers that the set-up has computed from `len(loader)`."""

    def __init__(self, loaders: Mapping[str, object], schedulers: Mapping[str, object]) -> None:
        """Both are the tracked ones, by name."""

    def state_dict(self) -> dict[str, Any]:
        """Return the numbers by name."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Assign the saved numbers, and return those that have changed."""
        return {}
