"""The plain attributes that hooks change in a model's layers and in other objects: rates, counters, lists of outputs.

They belong to one rank. Only those travel that differ from what the set-up has made.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterable, Set
from itertools import chain
from operator import is_
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coxless.integrations.trees import GENERATORS, SCALARS, decode, encode, is_plain
from coxless.training.elastic.buffers import LARGE, version_of

_LONG = 256
"""A longer container counts as unchanged while its length is."""
_MUTABLE = (list, dict, set, deque)
_OPAQUE = (Tensor, np.ndarray, *GENERATORS)
"""These change without an assignment."""
_ABSENT = object()


def _mark(value: Any) -> Any:
    """Equal for a value that has not changed, and cheap to take."""
    if type(value) in SCALARS:
        return value
    if isinstance(value, Tensor) and not isinstance(value, nn.Parameter):
        return id(value), version_of(value)
    if isinstance(value, (*_MUTABLE, tuple)):
        if len(value) > _LONG:
            return id(value), len(value), None
        if isinstance(value, dict):
            return {key: _mark(each) for key, each in value.items()}
        return [_mark(each) for each in value]
    if isinstance(value, np.ndarray) and value.nbytes <= LARGE:
        return value.tobytes()
    return object() if type(value) in GENERATORS else (id(value),)  # a generator always counts as changed


class _Glance:
    """Sees assignments to an object's attributes and to their items, many times faster than `_mark`."""

    def __init__(self, owner: Any, values: Iterable[Any]) -> None:
        containers = (each for each in values if isinstance(each, _MUTABLE) and len(each) <= _LONG)
        self._views = [each.values() if isinstance(each, dict) else each for each in (vars(owner), *containers)]
        self._seen = list(chain(*self._views))

    def differs(self) -> bool:
        now = list(chain(*self._views))
        return len(now) != len(self._seen) or not all(map(is_, now, self._seen))


class Changes:
    """Compares the attributes of some objects with those that they had when this was made."""

    advice: str
    """What to do about an attribute that cannot be sent."""

    def __init__(self, owners: dict[str, Any], ignored: Set[str], warn: Callable[..., None]) -> None:
        """owners: by a name that is the same in each entry, with "model" as DistributedDataParallel has found it."""
        self.owners, self._ignored, self._warn = owners, ignored, warn
        self._initial = {
            path: {name: value for name, value in vars(owner).items() if name not in ignored}
            for path, owner in owners.items()
        }
        self._marks = {path: {name: _mark(v) for name, v in each.items()} for path, each in self._initial.items()}
        # This also keeps the marked objects alive, whose addresses might else be used again.
        self._contents = {
            (path, name): copy.copy(value)
            for path, each in self._initial.items()
            for name, value in each.items()
            if isinstance(value, _MUTABLE)
        }
        self._trained = [(each, each.requires_grad) for each in owners["model"].parameters()]
        self._frozen = {name: each for name, each in owners["model"].named_parameters() if not each.requires_grad}
        self._glances = {
            path: _Glance(owner, self._initial[path].values())
            for path, owner in owners.items()
            if isinstance(owner, nn.Module) and not any(isinstance(v, _OPAQUE) for v in self._initial[path].values())
        }
        """For the layers that have not changed so far. A model has too many to look at all of them in each step."""

    def capture(self, *, thorough: bool) -> dict[str, dict[str, Any]]:
        """Return what has changed, by owner and name. Only a thorough look finds a first change deep in a container."""
        tree: dict[str, dict[str, Any]] = {}
        for path in self.owners:
            glance = self._glances.get(path)
            if glance is not None and not thorough and not glance.differs():
                continue
            if changed := self._changed(path):
                self._glances.pop(path, None)
            elif glance is not None:
                self._glances[path] = _Glance(self.owners[path], self._initial[path].values())
            for name, value in changed.items():
                if self._travels(path, name, value):
                    try:
                        encoded = encode(value)
                    except TypeError as error:
                        self._warn(
                            "%s.%s changes during training, and starts anew after a fault: %s. %s",
                            *(path, name, str(error), self.advice),
                        )
                    else:
                        tree.setdefault(path, {})[name] = encoded
        return tree

    def restore(self, tree: dict[str, dict[str, Any]], device: torch.device) -> None:
        """Set the attributes to what was captured."""
        self.reset()
        for path in tree.keys() & self.owners.keys():
            self._glances.pop(path, None)
            for name, value in tree[path].items():
                attributes = vars(self.owners[path])
                attributes[name] = decode(value, device, live=attributes.get(name))
                self._marks[path].pop(name, None)  # a model from outside may have begun this entry with that value

    def reset(self, *, everything: bool = False) -> None:
        """Undo the changes. What cannot be sent stays as it is, unless `everything` is set."""
        if everything:  # the next DistributedDataParallel has to take the same parameters on all ranks
            for parameter, trained in self._trained:
                parameter.requires_grad = trained
        for path, owner in self.owners.items():
            for name, value in self._changed(path).items():
                if not everything and not is_plain(value):
                    continue
                if name not in self._initial[path]:
                    if everything:
                        del vars(owner)[name]
                    continue
                vars(owner)[name] = self._initial[path][name]
                if (path, name) in self._contents:
                    _refill(vars(owner)[name], self._contents[path, name])

    def check_frozen(self, optimizers: Iterable[Optimizer]) -> None:
        """Raise ValueError if a parameter is trained whose gradients DistributedDataParallel does not average."""
        if unfrozen := {name: each for name, each in self._frozen.items() if each.requires_grad}:
            stepped = {id(each) for one in optimizers for group in one.param_groups for each in group["params"]}
            for name, parameter in unfrozen.items():
                if id(parameter) in stepped or parameter.grad is not None:
                    raise ValueError(
                        f"the parameter {name!r} is unfrozen during the training. DistributedDataParallel does not "
                        "average its gradients, so the ranks would drift apart: let it require gradients from the "
                        "start, with a learning rate of 0 until its time"
                    )

    def _travels(self, path: str, name: str, value: Any) -> bool:
        """A large result of the forward pass, as with weight_norm, is computed anew by the next one."""
        return not (isinstance(value, Tensor) and value.grad_fn is not None and value.nbytes > LARGE)

    def _changed(self, path: str) -> dict[str, Any]:
        marks, attributes = self._marks[path], vars(self.owners[path])
        return {
            name: attributes[name]
            for name in attributes
            if name not in self._ignored and _mark(attributes[name]) != marks.get(name, _ABSENT)
        }


def _refill(container: Any, contents: Any) -> None:
    """In place, since the script may have other references to it."""
    container.clear()
    if isinstance(container, list | deque):
        container.extend(contents)
    else:
        container.update(contents)
