"""A `state_dict` may hold an argument of the constructor, as that of EarlyStopping holds `patience`."""

import inspect
from collections.abc import Callable
from typing import Any

from coxless._internal.state.changes import Change, applied, compare
from coxless.savepoints._internal.pytorch.state_dicts import read_state
from coxless.savepoints.trainers.lightning import owners

Tree = dict[str, Any]
_KEY = "state key"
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

    def merged(self, name: str, state: Any, *, applies: bool) -> tuple[Any, list[Change]]:
        """Return the state to load, and the edits. A string stays as saved: it may be an id that each start draws."""
        now = {key: each for key, each in self.given[name].items() if key not in (_KEY, "dirpath")}  # Lightning's
        kind = type(self._owners[name]).__name__
        changes = {
            key: each._replace(applies=each.applies and not isinstance(each.now, str))
            for key, each in compare(self._earlier[name], state, now, f"`{kind}.{{}}`".format, applies=applies).items()
        }
        return state | applied(changes) if changes else state, list(changes.values())


def _arguments_of(owner: Any) -> Tree:
    constructors = filter(inspect.isfunction, (vars(each).get("__init__") for each in type(owner).__mro__))
    names = {name for each in constructors for name in inspect.signature(each).parameters}
    state = (read_state(owner) or {}) if names & vars(owner).keys() else {}
    found = {key: each for key, each in state.items() if key in names and type(each) in (bool, int, float, str)}
    return found | {_KEY: getattr(owner, "state_key", "")}
