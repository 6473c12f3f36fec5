"""The object that `coxless.track` returns."""

import builtins
import operator
from collections.abc import Iterable
from typing import Any

from torch.utils.data import DataLoader

from coxless._internal.state.values import Values
from coxless.savepoints.rank.loops.iterators import Counted, Endless, Enumerated, Link
from coxless.savepoints.rank.state.things import Things, is_thing


class State:
    """The result of `track`: provides resumable loops, and holds the named values as attributes, like `state.best`.

    Each rank has values of its own. A value is a number, a string, None, a tensor, or a list, tuple or dictionary of
    these. Anything else raises TypeError when it is assigned.

    With `--state explicit`, a script needs these changes:

    - A loop must not read and change a variable that is not tracked, or it raises LoopRuleError. Name timers and
      running sums for the log in `local`.
    - Write `state.enumerate(loader)` for `enumerate(loader)`, or a fault repeats the pass.
    - A loop over a generator, such as `for batch in forever(loader)`, has no savepoints. Write
      `for step, batch in zip(state.count(), forever(loader))`.
    - A schedule from `len(loader)` before `track` can change with the number of ranks. Fix the global batch size, and
      divide it by the world size.
    - A repeated `os.remove(old)` raises `FileNotFoundError`. Write `Path(old).unlink(missing_ok=True)`.
    - After a resume at the loop's end, `print(loss)` raises `NameError`. Keep the value as `state.loss`.

    Explicit state also has silent limits:

    - Unnamed state begins anew if it is within a tracked object, a library or a loader worker, or if a library runs the
      loop. `--drill` finds it, except in loader workers.
    - The data and the paths that the set-up computes are not compared, except for the fingerprints of datasets.
    - Trainings are known by their order, so a script that skips finished ones restores the wrong state. Make the same
      calls of `track` in each start.
    """

    __slots__ = ("__weakref__", "_link", "_things", "_values")
    _link: Link | None
    _things: dict[str, Any]
    _values: Values

    def __init__(self, link: Link | None, things: dict[str, Any], values: Values) -> None:
        """Use `track`. Without a link the loops are plain ones."""
        for name, value in (("_link", link), ("_things", things), ("_values", values)):
            object.__setattr__(self, name, value)

    def range(self, *arguments: int) -> Counted[int]:
        """A resumable `range` for a `for` statement: after a fault it continues with the interrupted iteration.

        It resumes by number, so its start may come from the script's own checkpoint.
        """
        numbers = builtins.range(*arguments)
        return Counted(self._link, numbers, numbers.start, numbers.step)

    def count(self, start: int = 0, step: int = 1) -> Counted[int]:
        """A resumable endless counter: `for step in state.count():` replaces `while True:`."""
        numbers = builtins.range(operator.index(start), start + 1, step)
        return Counted(self._link, Endless(numbers.start, numbers.step), numbers.start, numbers.step)

    def iterate[T](self, items: Iterable[T]) -> Counted[T]:
        """A resumable loop over `items`, which must yield the same items each time the script or function reruns.

        After a fault the items before the interrupted one are taken again, and dropped.

        Raises:
            TypeError: `items` is a DataLoader.
        """
        if isinstance(items, DataLoader):
            raise TypeError(
                "state.iterate is given a DataLoader: name it in coxless.track(), and loop over it as it is"
            )
        return Counted(self._link, items)

    def enumerate[T](self, items: Iterable[T], start: int = 0) -> Enumerated[T]:
        """A resumable `enumerate` over a tracked loader, a loop of this state, or a progress bar around either.

        The numbers go on after a resume. With `--state explicit`, those of the builtin do not.
        """
        return Enumerated(self._link, items, operator.index(start))

    def local(self, *names: str) -> None:
        """Declares variables that may begin anew after a fault, as in `state.local("t0", "self.meter")`.

        A loop may then change them although they are not tracked, or cannot be saved. So the training must not depend
        on them, unless each start makes them again. Call it before the loop. Inferred state still saves them if it can.

        Raises:
            TypeError: With explicit state, a name is no string.
            ValueError: With explicit state, a string is neither the name of a variable nor a dotted one.
        """
        if (loops := None if self._link is None else self._link.get()) is not None:
            if loops.untracked is not None:
                loops.untracked.variables.declare(names)
            loops.engine.local_names.update(map(str, names))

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


def sorted_out(things: Iterable[Any], named: dict[str, Any], tracked: Things) -> tuple[dict[str, Any], Values]:
    """Add the arguments of `track` to `tracked`. Returns the named objects, and the plain values."""
    values = Values()
    objects = {name: each for name, each in named.items() if is_thing(each)}
    for name in named:
        _check_name(name)
    tracked.add(things)
    for name, each in objects.items():
        tracked.add(each, name)
    tracked.drop_parts_of_loaders()
    values._declare({name: each for name, each in named.items() if name not in objects})
    return objects, values


def _check_name(name: str) -> None:
    if hasattr(State, name) or hasattr(Values, name):
        raise ValueError(f"{name!r} cannot be the name of a tracked value: choose another one")
