"""What decides the next batches: random generators, and the counters of samplers and datasets.

A state is a flat dictionary of strings and numbers. So two are compared at little cost, and one can leave a worker
without shared memory.
"""

import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import FunctionType
from typing import Any

import torch

from coxless._internal.trees.generators import StateReader, is_generator, of_process, set_state
from coxless.savepoints._internal.introspection.kinds import Kind, kind_of
from coxless.savepoints.adapters.datasets import streams_among
from coxless.savepoints.rank.extensions import extended

State = dict[str, Any]

_LONG = 64
_SHARED_EPOCH = "_epoch.shared"
"""Hugging Face keeps the epoch of a stream in a tensor, for persistent workers."""
_OF_THE_PROCESS = re.compile(r"[._](fd|fileno|handle|pid|rank|world_size|num_replicas)$")


class Generators:
    """Random generators by name."""

    def __init__(self, generators: Mapping[str, Any]) -> None:
        self._generators = dict(generators)
        reader = extended(StateReader)
        self._readers = {name: reader(each) for name, each in generators.items()}

    @classmethod
    def of_process(cls, *, device: bool = False) -> Generators:
        """Return the global generators of torch, Python and numpy. device: also the GPUs', if any is in use."""
        found = of_process()
        if device and torch.cuda.is_initialized():
            for distance, each in enumerate(torch.cuda.default_generators, -torch.cuda.current_device()):
                found[f"cuda {distance:+}" if distance else "cuda"] = each
        return cls(found)

    @classmethod
    def within(cls, owners: Mapping[str, object]) -> Generators:
        """Return the generators that these objects hold, named by the way to them."""
        return cls({name: node for name, node in reached(owners).items() if is_generator(node)})

    def __iter__(self) -> Iterator[Any]:
        return iter(self._generators.values())

    def __bool__(self) -> bool:
        return bool(self._generators)

    def __or__(self, other: Generators) -> Generators:
        return Generators(self._generators | other._generators)

    def get(self) -> State:
        """Return the state of each."""
        return {name: read() for name, read in self._readers.items()}

    def set(self, state: Mapping[str, Any]) -> None:
        """Set those that `state` names."""
        for name in state.keys() & self._generators.keys():
            set_state(self._generators[name], state[name])

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Put all back afterwards."""
        state = self.get()
        try:
            yield
        finally:
            self.set(state)


def reached(owners: Mapping[str, object]) -> dict[str, object]:
    """Return these objects and those that they hold, named by the way to them.

    It leaves out the items of long containers, which are samples: to touch them would copy them into each worker.
    """
    found: dict[str, object] = {}
    seen, waiting = {id(torch.default_generator)}, deque(owners.items())
    while waiting:
        name, node = waiting.popleft()
        if id(node) not in seen and not isinstance(node, int | float | str | None):
            seen.add(id(node))
            found[name] = node
            waiting.extend((f"{name}.{key}", part) for key, part in _parts(node))
    return found


def differing(state: Mapping[str, Any], other: Mapping[str, Any]) -> State:
    """Return the entries of `state` that `other` lacks, or has with another value."""
    return {name: value for name, value in state.items() if name not in other or other[name] != value}


def numbers_of(owners: Mapping[str, object]) -> State:
    """Return the attributes of these objects that are integers, such as an epoch, as "owner.attribute"."""
    return {
        f"{name}.{key}": value
        for name, owner in owners.items()
        for key, value in getattr(owner, "__dict__", {}).items()
        if type(value) is int
    } | {f"{name}.{_SHARED_EPOCH}": owner.epoch for name, owner in streams_among(owners).items()}


def is_counter(path: str) -> bool:
    """Return whether a number of this name may be carried to another process, as a file descriptor may not."""
    return not _OF_THE_PROCESS.search(path)


def set_numbers(owners: Mapping[str, object], numbers: Mapping[str, Any]) -> None:
    """Set what `numbers_of` has returned. Other entries are left out."""
    for path, value in numbers.items():
        name, _, key = path.partition(".")
        if key == _SHARED_EPOCH and name in owners:
            streams_among(owners)[name].set_epoch(value)
        elif type(value) is int and hasattr(owners.get(name), "__dict__"):
            vars(owners[name])[key] = value


def _parts(node: Any) -> Iterable[tuple[object, object]]:
    if isinstance(node, list | tuple | dict) and len(node) > _LONG:
        return ()
    if isinstance(node, list | tuple):
        return enumerate(node)
    is_code = type(node) in (FunctionType, partial)
    if not is_code and kind_of(type(node)) not in (Kind.MAPPING, Kind.OBJECT, Kind.MODULE):
        return ()
    attributes = node if isinstance(node, dict) else getattr(node, "__dict__", {})
    return [item for item in list(attributes.items()) if type(item[0]) is str]
