"""Refuses a training state that would not be the same after a transfer or a resume."""

from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coxless._internal.pytorch.dtensors import local
from coxless._internal.state.values import check_types
from coxless._internal.trees.digests import weights_digest
from coxless._internal.trees.mapping import ATOMS
from coxless._internal.trees.packing import pack, unpack
from coxless._internal.trees.pieces import identity
from coxless._internal.trees.subclasses import has_inner, is_wrapper, plain_tensors
from coxless.errors import LoopRuleError
from coxless.training.state.optimizer_attributes import is_plain, own_attributes

_CHECKS = 2
"""After so many updates of a process the state is checked. An attribute is compared between them."""
_OWN_METHODS = "or give the optimizer a state_dict and a load_state_dict that restore it"


class _Memory(NamedTuple):
    """The bytes from the first to the last element of a tensor."""

    device: str
    start: int
    end: int
    name: str
    view: object
    """Its `identity` if it is in an optimizer's state, which may have one tensor in several places; else None."""


class Portability:
    """Checks, after a process's first updates, that packing keeps the state's classes and what shares memory."""

    def __init__(self) -> None:
        self.updates = self._checked = 0
        self._attributes: dict[tuple[int, str], object] = {}

    @property
    def is_due(self) -> bool:
        """Whether `check` has something to do."""
        return self._checked < self.updates <= _CHECKS

    def check(self, optimizers: list[Optimizer], others: Mapping[str, object]) -> None:
        """Raise LoopRuleError for what would not survive. `others` has further parts of the state by their names."""
        self._checked = self.updates
        for name, part in (*others.items(), *((_name(each), [*each.state.values()]) for each in optimizers)):
            _check_classes(name, part)
        for each in optimizers:
            if type(each).load_state_dict is Optimizer.load_state_dict:
                _check_entries(each)
        self._check_attributes(optimizers)

    def _check_attributes(self, optimizers: list[Optimizer]) -> None:
        known = [[each.state, each.param_groups, [p.grad for p in _parameters(each)]] for each in optimizers]
        held = {identity(each) for each in _dense(known)}
        for optimizer in optimizers:
            for name, value in own_attributes(optimizer).items():
                if is_plain(value) or any(value is each for each in optimizers):
                    continue
                now = [_content(each, held) for each in _leaves(value)]
                now = [each for each in now if each is not None]
                if self._attributes.setdefault((id(optimizer), name), now) != now:
                    raise LoopRuleError(
                        f"{type(optimizer).__name__}.{name} changes in each update and is not in the optimizer's state "
                        f"dict, so a restarted rank would lack it: keep it in optimizer.state, {_OWN_METHODS}"
                    )


def _content(leaf: object, held: Container[object]) -> object:
    if isinstance(leaf, torch.Generator):
        leaf = leaf.get_state()
    if not isinstance(leaf, Tensor):
        return repr(leaf) if type(leaf) in ATOMS and leaf is not None else None
    own = [each for each in _dense(leaf) if identity(each) not in held]
    return weights_digest(own) if own else None


def _check_classes(name: str, part: object) -> None:
    tensors = (local(each) for each in _leaves(part) if isinstance(each, Tensor))
    for kind, tensor in {type(each): each for each in tensors}.items():
        if has_inner(tensor):
            try:
                text, inner = pack(tensor)
                lost = "" if pack(unpack(text, inner))[0] == text else "it comes back as another tensor"
            except Exception as error:  # noqa: BLE001  (the subclass's code)
                lost = f"{type(error).__name__}: {error}"
        else:
            lost = "" if kind in (Tensor, nn.Parameter) or is_wrapper(tensor) else "it comes back as a plain tensor"
        if lost:
            raise LoopRuleError(
                f"{name} has a {kind.__name__}, which does not survive a transfer or a checkpoint ({lost}): use a "
                "plain tensor, or a class whose __tensor_unflatten__ undoes its __tensor_flatten__"
            )


def _check_entries(optimizer: Optimizer) -> None:
    """Refuse what torch's `load_state_dict` changes: it makes plain containers, and gives each tensor new memory."""
    entries = [each for each in optimizer.state.values() if isinstance(each, dict)]
    try:
        for each in entries:
            check_types(dict(each), (dict, list, tuple))
    except TypeError as error:
        raise LoopRuleError(f"in {_name(optimizer)}, {error}") from None
    if len(set(map(id, entries))) < len(entries):
        raise LoopRuleError(
            f"in {_name(optimizer)}, parameters share one dictionary: give each its own, {_OWN_METHODS}"
        )
    parameters = _parameters(optimizer)
    outside = {"a parameter": parameters, "a gradient": [each.grad for each in parameters]}
    outside |= {f"the attribute {name!r}": each for name, each in own_attributes(optimizer).items()}
    memory = [_memory(each, name, None) for name, part in outside.items() for each in _dense(part)]
    named = ((repr(key), value) for each in entries for key, value in each.items())
    memory += [_memory(each, name, identity(each)) for name, part in named for each in _dense(part)]
    for one, other in _overlaps(memory):
        if one.view != other.view:
            first, second = (one, other) if one.view else (other, one)
            raise LoopRuleError(
                f"{first.name} in {_name(optimizer)} shares memory with {second.name}, and would not after a restart: "
                f"give it memory of its own, as by clone(), {_OWN_METHODS}"
            )


def _overlaps(memory: list[_Memory]) -> Iterator[tuple[_Memory, _Memory]]:
    """Yield each stretch that begins within an earlier one, after the earlier one that reaches furthest."""
    furthest = None
    for before, each in pairwise(sorted(memory, key=lambda each: each[:3])):
        if furthest is None or furthest.device != before.device or before.end > furthest.end:
            furthest = before
        if each.device == furthest.device and each.start < furthest.end:
            yield furthest, each


def _memory(tensor: Tensor, name: str, view: object) -> _Memory:
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return _Memory(str(tensor.device), start := tensor.data_ptr(), start + (last + 1) * tensor.itemsize, name, view)


def _dense(part: object) -> list[Tensor]:
    plain = (own for each in _leaves(part) if isinstance(each, Tensor) for own in plain_tensors(local(each)))
    return [each for each in plain if each.layout is torch.strided and each.numel() and each.data_ptr()]


def _leaves(node: Any, depth: int = 8) -> Iterable[object]:
    """The values within containers, and within the state of an inner optimizer."""
    node = node.state if isinstance(node, Optimizer) else node
    if not isinstance(node, Mapping | list | tuple | deque):
        return [node]
    items = node.values() if isinstance(node, Mapping) else node
    return [leaf for each in items for leaf in _leaves(each, depth - 1)] if depth else []


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return [each for group in optimizer.param_groups for each in group["params"]]


def _name(optimizer: Optimizer) -> str:
    return f"the state of {type(optimizer).__name__}"
