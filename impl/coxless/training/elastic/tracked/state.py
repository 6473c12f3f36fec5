"""`coxless.track`, and the object that it returns."""

from __future__ import annotations

import builtins
import operator
from collections.abc import Iterable
from typing import Any, TypeVar

from torch.utils.data import DataLoader

from coxless.training.elastic.entry import current
from coxless.training.elastic.tracked.hooks import Hooks
from coxless.training.elastic.tracked.iterators import Counted, Endless, Link
from coxless.training.elastic.tracked.loops import Loops
from coxless.training.elastic.tracked.parts.things import Things, is_thing
from coxless.training.elastic.tracked.savepoints import Savepoints
from coxless.training.state.values import Values

T = TypeVar("T")


class State:
    """Makes the loops that can resume, and holds the values that were named in `track`, such as `state.best`.

    Each rank has values of its own. A value is a number, a string, None, a tensor, or a list, tuple or dictionary of
    these. Anything else raises TypeError when it is assigned.
    """

    __slots__ = ("__weakref__", "_link", "_things", "_values")
    _link: Link
    _things: dict[str, Any]
    _values: Values

    def __init__(self, link: Link, things: dict[str, Any], values: Values) -> None:
        """Use `track`."""
        for name, value in (("_link", link), ("_things", things), ("_values", values)):
            object.__setattr__(self, name, value)

    def range(self, *arguments: int) -> Counted[int]:
        """As the builtin, for a `for` statement. After a fault it goes on with the iteration that was interrupted.

        It resumes by number, so its start may come from the script's own checkpoint.
        """
        numbers = builtins.range(*arguments)
        return Counted(self._link, numbers, numbers.start, numbers.step)

    def count(self, start: int = 0, step: int = 1) -> Counted[int]:
        """As `range`, without an end: `for step in state.count():` stands for `while True:`."""
        numbers = builtins.range(operator.index(start), start + 1, step)
        return Counted(self._link, Endless(numbers.start, numbers.step), numbers.start, numbers.step)

    def iterate(self, items: Iterable[T]) -> Counted[T]:
        """As `range`, over anything that gives the same items in each call of the function.

        After a fault the items before the interrupted one are taken again, and dropped.

        Raises:
            TypeError: It is a DataLoader.
        """
        if isinstance(items, DataLoader):
            raise TypeError(
                "state.iterate is given a DataLoader: name it in coxless.track(), and loop over it as it is"
            )
        return Counted(self._link, items)

    def __getattr__(self, name: str) -> Any:
        if not hasattr(State, name):
            for kept in (vars(self._values), self._things):
                if name in kept:
                    return kept[name]
        raise AttributeError(f"no value {name!r} is tracked: give it to coxless.track(), as in track(model, {name}=0)")

    def __setattr__(self, name: str, value: Any) -> None:
        _check_name(name)
        if name in self._things:
            raise AttributeError(f"{name!r} is a tracked object, and cannot be replaced: change it in place")
        setattr(self._values, name, value)

    def __repr__(self) -> str:
        return f"State({', '.join(f'{name}={value!r}' for name, value in vars(self._values).items())})"


def track(*things: Any, **named: Any) -> State:
    """Name what an elastic function needs to resume. Call it once in the function, on all ranks, before the loops.

    After a fault the values are restored at once, and all else by the time the first tracked loop begins. A savepoint
    is taken before each iteration of `State.range`, and after each update in a loop over a tracked loader, unless
    gradients are being accumulated. Loops within a pass over a loader take none. Values, metrics and small objects go
    to all ranks at each step, so keep them small.

    Up to 64 MiB of trained parameters are copied at each savepoint, with their optimizer state. A larger model is
    copied just before `optimizer.step()`, and the next savepoint frees the copy, so the forward pass needs no room for
    it. A copy is also made, on the CPU, before `load_state_dict` and when a training loop begins or ends.

    A loader is hooked in place, and without a fault gives the batches that it gives without coxless.

    Args:
        things: Modules, optimizers, schedulers, a GradScaler, loaders, random generators, torchmetrics, anything with
            `state_dict` and `load_state_dict`, or lists and dictionaries of these. None is left out.
        named: The same, or the initial values of plain values. All become attributes of the result.

    Raises:
        RuntimeError: No elastic function runs, or it has called `track` already.
        TypeError: Something cannot be tracked.
        ValueError: A name is taken.
        StateMismatchError: The state to resume does not fit these objects.
    """
    entry = current()
    tracked, values = Things(), Values()
    objects = {name: each for name, each in named.items() if is_thing(each)}
    for name in named:
        _check_name(name)
    tracked.add(things)
    for name, each in objects.items():
        tracked.add(each, name)
    tracked.drop_parts_of_loaders()
    values._declare({name: each for name, each in named.items() if name not in objects})
    entry.claim("coxless.track()")
    savepoints = Savepoints(entry, tracked, values)
    entry.at_exit.append(lambda completed: savepoints.close(completed=completed))
    savepoints.load()
    loops = Loops(savepoints, tracked.given, entry.warn_once)
    link = Link(loops)
    state = State(link, objects, values)
    loops.left_alone.append(state)
    hooks = Hooks(tracked, loops, link)

    def close(completed: bool) -> None:
        link.cut()
        hooks.close()
        loops.close(completed=completed)

    entry.before_return.extend([loops.check_return, savepoints.check_finite])
    entry.at_exit.append(close)
    return state


def _check_name(name: str) -> None:
    if hasattr(State, name) or hasattr(Values, name):
        raise ValueError(f"{name!r} cannot be the name of a tracked value: choose another one")
