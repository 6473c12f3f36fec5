"""The snapshot of optimizers and schedulers: their attributes, parameter groups and per-parameter state.

The moments are too large to copy in each step, and hardly a loop body touches them. So `optimizer.state` is a proxy
during the body, and they are copied when the script first uses that.
"""

from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager
from itertools import chain
from typing import Any

from torch import Tensor

from coxless._internal.introspection import frames
from coxless._internal.pytorch.dtensors import local
from coxless._internal.pytorch.private import INNER_SCHEDULERS, version_of, write_count
from coxless._internal.trees.mapping import mapped
from coxless.training.state import backup
from coxless.training.state.containers import Copied, copied, has_changed, parts_of, refill
from coxless.training.state.param_groups import optimizers_in
from coxless.training.state.several import optimizers_of, schedulers_of
from coxless.training.state.training_state import TrainingState

_NO_OPTIONS = ("params", "param_names")


class OptimizerSnapshot:
    """The part of a `StepSnapshot` that holds the optimizers and the schedulers."""

    def __init__(self, state: TrainingState) -> None:
        seen: set[int] = set()
        self._optimizers = [each for outer in optimizers_of(state.optimizer) for each in optimizers_in(outer, seen)]
        self._schedulers = list(_with_inner(schedulers_of(state.scheduler)))
        self._copies: list[Copied] = []
        self._options: list[tuple[Tensor, Tensor]] = []  # an option that is a tensor, and its copy
        self._moments: list[Tensor] = []
        self._versions: list[int] = []
        self._backup = backup.ParameterBackup()
        self._is_backed_up = False
        self._copies_always = False  # since a body has written through a reference that it had kept
        self._readers: set[object] = set()  # the script's lines for which a copy to the host was needless
        self._users: set[object] = set()  # the script's lines that have used the state in this body
        self._steps = 0

    def snapshot(self) -> None:
        """Copy the containers and the options. The moments are copied only if a write to them is to be expected."""
        self.release()
        groups = [group for each in self._optimizers for group in each.param_groups]
        states = [each.state for each in self._optimizers if isinstance(getattr(each, "state", None), dict)]
        entries = [each for state in states for each in state.values() if isinstance(each, dict)]
        options = list(parts_of(value for group in groups for key, value in group.items() if key not in _NO_OPTIONS))
        held = list(chain.from_iterable(map(dict.values, entries)))
        containers = [
            *map(vars, (*self._optimizers, *self._schedulers)),
            *(each.param_groups for each in self._optimizers),
            *(group[key] for group in groups for key in _NO_OPTIONS if key in group),
            *(*groups, *states, *options),
            *(value for each in self._schedulers for value in parts_of(vars(each).values(), depth=0)),
        ]
        try:
            self._versions = _versions_of(held)
        except AttributeError:  # not all are tensors
            containers += (held := list(parts_of(held)))
            held = [each for each in held if isinstance(each, Tensor)]
            self._versions = _versions_of(held)
        self._copies = [copied(each) for each in containers if not isinstance(each, Tensor)]
        self._copies += zip(entries, map(dict.copy, entries), strict=True)
        self._options = [(each, each.clone()) for each in options if isinstance(each, Tensor) and each.numel() == 1]
        self._moments, self._steps = held, self._steps + bool(held)
        if self._copies_always or self._steps <= backup.FIRST_STEPS:
            self._back_up(to_host=self._copies_always)
        for attributes in (each.__dict__ for each in self._optimizers):
            if isinstance(attributes.get("state"), dict):
                attributes["state"] = _Proxy(_behind(attributes["state"]), self._used)

    def _back_up(self, *, to_host: bool) -> None:
        if not self._is_backed_up:
            self._backup.take(list(map(local, self._moments)), most_on_device=backup.DEVICE_WEIGHTS)
            self._is_backed_up = _versions_of(self._moments) == self._versions  # else it has come too late
        if to_host:
            self._backup.copy_to_host()

    def _used(self) -> None:
        """Back up the moments before the script gets at them."""
        if self._moments and (line := _line_of_the_script()) is not None and line not in self._users:
            self._users.add(line)
            self._back_up(to_host=line not in self._readers)

    def note_writes(self) -> None:
        """Learn from a loop body when the moments have to be copied."""
        is_written = _versions_of(self._moments) != self._versions
        if not self._users:
            is_first = self._is_backed_up and self._steps <= backup.FIRST_STEPS
            is_written = is_written or (is_first and (self._backup.is_written() or self._backup.has_changes()))
            self._copies_always |= is_written
        elif is_written:
            self._readers -= self._users
        elif self._backup.has_host_copies and not self._backup.is_written():
            self._readers |= self._users

    def can_roll_back(self) -> bool:
        """Whether the moments have a copy, or show no write."""
        if self._is_backed_up:
            return self._backup.is_complete()
        return _versions_of(self._moments) == self._versions

    def roll_back(self) -> None:
        """Restore the snapshot into the same objects, which the script may hold."""
        self.note_writes()
        refill(self._copies)
        for option, copy in self._options:
            option.detach().copy_(copy)
        self._backup.restore()

    @contextmanager
    def as_before(self) -> Iterator[bool]:
        """Give the containers the snapshot's contents within this block. Yield whether anything may have changed."""
        present = [copied(container) for container, _ in self._copies]
        self.remove_proxies()
        is_changed = self._is_backed_up or bool(self._options) or any(has_changed(*each) for each in self._copies)
        try:
            refill(self._copies)
            yield is_changed
        finally:
            refill(present)

    def put_into(self, state: dict[str, Any]) -> None:
        """Give a training state from within `as_before` the snapshot's tensors, and containers of its own."""
        earlier = {id(option): copy for option, copy in self._options} | self._backup.earlier()
        for name in ("optimizer", "scheduler"):
            state[name] = mapped(state.get(name), lambda each: earlier.get(id(each), each))

    def remove_proxies(self) -> None:
        """Give each optimizer its own `state` back."""
        for attributes in (each.__dict__ for each in self._optimizers):
            if type(attributes.get("state")) is _Proxy:
                attributes["state"] = _behind(attributes["state"])

    def release(self) -> None:
        """Drop the snapshot, so that it keeps no memory, and the optimizer's writes trigger no copies."""
        self.remove_proxies()
        self._copies, self._options, self._moments, self._versions = [], [], [], []
        self._is_backed_up, self._users = False, set()
        self._backup.release()
        self._backup.forget_layout()


def _with_inner(schedulers: Any) -> Iterator[object]:
    for each in schedulers:
        if hasattr(each, "__dict__"):
            yield each
            yield from _with_inner(vars(each).get(INNER_SCHEDULERS, ()))


def _versions_of(tensors: list[Tensor]) -> list[int]:
    try:
        return list(map(write_count, tensors))
    except RuntimeError:  # an inference tensor
        return list(map(version_of, tensors))


def _line_of_the_script() -> str | None:
    """Return the line that uses a proxy, directly or through torch. None if coxless does, which only reads."""
    for frame in frames.stack():
        package = (module := frames.module_of(frame)).partition(".")[0]
        if package != "torch" and module not in (__name__, frames.__name__):
            return None if package == "coxless" else frames.line_of(frame)
    return "torch"


def _behind(state: Any) -> Any:
    return state.target if type(state) is _Proxy else state


def _forwarded(name: str) -> Callable[..., Any]:
    return lambda self, *arguments: self.__getattr__(name)(*map(_behind, arguments))


@MutableMapping.register
class _Proxy:
    """Stands in for an optimizer's `state`, and calls `on_use` before each use."""

    def __init__(self, target: dict[Any, Any], on_use: Callable[[], None]) -> None:
        self.target, self._on_use = target, on_use

    def __getattr__(self, name: str) -> Any:
        self._on_use()
        return getattr(self.target, name)

    __class__ = property(lambda self: type(self.target))  # for `isinstance`
    __getitem__, __setitem__, __delitem__ = map(_forwarded, ("__getitem__", "__setitem__", "__delitem__"))
    __contains__, __iter__, __len__ = map(_forwarded, ("__contains__", "__iter__", "__len__"))
    __eq__, __or__, __ror__, __ior__ = map(_forwarded, ("__eq__", "__or__", "__ror__", "__ior__"))
    __repr__, __reduce_ex__, __reversed__ = map(_forwarded, ("__repr__", "__reduce_ex__", "__reversed__"))
