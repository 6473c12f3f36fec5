"""A `state_dict` may hold an argument of the constructor, as that of EarlyStopping holds `patience`."""

import inspect
from collections.abc import Callable
from typing import Any

from coxless._internal.pytorch.state_dicts import read_state
from coxless.integrations.lightning import owners
from coxless.integrations.lightning.packages import PACKAGES

Tree = dict[str, Any]
_KEY = "state key"
_RESTORED = (
    "%s of %s is %r in this start, and its state_dict puts back %r. To change it, let load_state_dict leave it alone, "
    "or begin with an empty checkpoint folder."
)
_REPLACED = (
    "The Trainer's %s was %s, and is now %s, so it does not get the saved state_dict. Callbacks are known by their "
    "places in the list, and may get attributes of the one that was there."
)


class Arguments:
    """Those of the callbacks and the DataModule that the script has changed since the start before."""

    def __init__(self, trainer: Any, earlier: Tree | None, warn: Callable[..., None]) -> None:
        """earlier: `given` of that start."""
        self._owners, self._warn = owners.stateful(trainer), warn
        self.given = {name: _arguments_of(each) for name, each in self._owners.items()}
        self._earlier = self.given | (earlier or {})

    def is_same_kind(self, name: str) -> bool:
        """Whether Lightning would give it the old state. It does not if a monitor has changed, for example."""
        if (then := self._earlier[name][_KEY]) != (now := self.given[name][_KEY]):
            self._warn(_REPLACED, name, then, now)
        return bool(then == now)

    def kept(self, name: str, state: Any) -> Any:
        """The state to load. Only of Lightning's own classes is it known that an argument is not drawn at random."""
        kind, then = type(self._owners[name]), self._earlier[name]
        for key, now in self.given[name].items():
            if now == then.get(key, now) or state.get(key, now) == now or key == "dirpath":  # Lightning keeps that
                continue
            if kind.load_state_dict.__module__.startswith(PACKAGES) and state[key] == then[key]:
                state = state | {key: now}
            else:
                self._warn(_RESTORED, key, kind.__name__, now, state[key])
        return state


def _arguments_of(owner: Any) -> Tree:
    constructors = filter(inspect.isfunction, (vars(each).get("__init__") for each in type(owner).__mro__))
    names = {name for each in constructors for name in inspect.signature(each).parameters}
    state = read_state(owner) if names & vars(owner).keys() else {}
    found = {key: each for key, each in state.items() if key in names and type(each) in (bool, int, float, str)}
    return found | {_KEY: getattr(owner, "state_key", "")}
