"""The rule that all ranks have the same hyperparameters, kept values and registered objects.

A checkpoint and a rank that joins get those of one rank, so what differs would be lost at the first fault.
"""

import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
import xxhash
from torch import Tensor, nn

from coxless._internal.pytorch.dtensors import local
from coxless._internal.pytorch.private import version_of
from coxless._internal.trees.digests import unawaited_digest, weights_digest
from coxless._internal.trees.mapping import ATOMS
from coxless._internal.trees.packing import pack
from coxless.training.reports import Number
from coxless.training.state.optimizer_state import state_of
from coxless.training.state.training_state import SCALER, TrainingState

_OPTIONS = ("lr", "weight_decay", "momentum", "betas", "eps")
_SMALL = 16 << 10
"""Bytes. A tensor on the CPU up to this size is hashed in each step, a larger one when its version has changed."""
_FIRST_POSITIONS = 3
_BITS = 52
"""A double holds so many exactly."""


class Settings:
    """Makes the checksums by which the ranks compare their settings."""

    def __init__(self, state: TrainingState, compare_every: int) -> None:
        """Registered objects count only in the first steps and once in `compare_every`, since they may be large.

        Only then is a large tensor hashed although its version counter shows no write.
        """
        self._state, self._every = state, compare_every
        self._known: dict[int, tuple[weakref.ref[Tensor], int, int | Tensor]] = {}
        self.have_changed_late = False
        """Whether a loop body has changed them after `step.average()`."""

    @property
    def are_held(self) -> bool:
        """Whether the script has kept a value or registered an object."""
        return bool(self._state.registered.keys() - {SCALER} or self._state.values.state_dict())

    @property
    def may_change_late(self) -> bool:
        """Whether the loop body is expected to change a setting after `step.average()`."""
        state = self._state
        has_objects = self._is_thorough and state.registered.keys() - {SCALER}
        return bool(self.have_changed_late or has_objects or state.values.state_dict())

    @property
    def _is_thorough(self) -> bool:
        return self._state.position < _FIRST_POSITIONS or not self._state.position % self._every

    def options(self) -> object:
        """Return something that compares as equal for as long as no hyperparameter is changed. It reads no tensor."""
        text = repr(_outline(self._options(), tensors := list[Tensor]()))
        return text, [(id(each), version_of(each)) for each in tensors]

    def _options(self) -> list[Any]:
        return [group.get(name) for group in self._state.optimizer.param_groups for name in _OPTIONS]

    def kept(self) -> tuple[str, bool]:
        """Return the kept values as text, and whether they have tensors. Raises TypeError if they cannot be sent."""
        shape, tensors = pack(values) if (values := self._state.values.state_dict()) else ("", [])
        return shape, bool(tensors)

    def digest(self, *, registered: bool = True) -> tuple[int, Number]:
        """Return a checksum of what is on the host, and one of what is on a GPU, which is not waited for."""
        state, tensors = self._state, list[Tensor]()
        things = list(self._registered()) if registered and self._is_thorough else []
        shape, has_tensors = self.kept()
        text = (
            f"{shape}{_outline([self._options(), things, state.values.state_dict() if has_tensors else None], tensors)}"
        )
        earlier, self._known = {} if self._is_thorough else self._known, {}
        for each in tensors:
            known, version = earlier.get(id(each)), version_of(each)
            if known is None or known[0]() is not each or known[1] != version or _is_cheap(each):
                own = local(each)
                known = weakref.ref(each), version, weights_digest([own]) if own.is_cpu else unawaited_digest(own)
            self._known[id(each)] = known
        digests = [self._known[id(each)][2] for each in tensors]
        on_host = _hashed(f"{text}{[each for each in digests if isinstance(each, int)]}")
        if not (waiting := [each for each in digests if isinstance(each, Tensor)]):
            return on_host, 0.0
        stacked = torch.stack([each.to(waiting[0].device) for each in waiting])
        return on_host, (unawaited_digest(stacked) >> (64 - _BITS)).double()

    def number(self, *, registered: bool = True) -> int:
        """Return `digest` as one number that a double holds. It waits for the GPU if a setting is there."""
        on_host, on_device = self.digest(registered=registered)
        return on_host ^ int(on_device) % (1 << _BITS)

    def by_name(self, *, registered: bool = True) -> dict[str, int]:
        """Return a new checksum of each setting, by its name in a message. It does not depend on the device."""
        self._known = {}  # it may be stale, after a write through `.data`
        groups = enumerate(self._state.optimizer.param_groups)
        named = {f"{name!r} of parameter group {at}": group.get(name) for at, group in groups for name in _OPTIONS}
        named |= {f"the kept value {name!r}": each for name, each in self._state.values.state_dict().items()}
        if registered and self._is_thorough:
            named |= {f"what is registered as {name!r}": each for name, each in self._registered()}
        digests = {}
        for name, value in named.items():
            text = repr(_outline(value, tensors := list[Tensor]()))
            digests[name] = _hashed(f"{text}{[weights_digest([local(each)], by_torch=True) for each in tensors]}")
        return digests

    def _registered(self) -> Iterator[tuple[str, Any]]:
        """Yield the states of the registered objects, but not of a stream or a local optimizer: any rank's will do."""
        for name, thing in sorted(self._state.registered.items()):
            is_stream = isinstance(thing, Iterable) or hasattr(thing, "__next__")
            if name == SCALER or name in self._state.uncompared or (is_stream and not isinstance(thing, nn.Module)):
                continue
            try:
                state = state_of(thing)
            except Exception:  # noqa: BLE001  (the user's code; a rank that has to send the state reports it)
                continue
            if not _has_optimizer(state):
                yield name, state


def _is_cheap(tensor: Tensor) -> bool:
    is_small = tensor.is_cpu and tensor.nbytes <= _SMALL
    return bool(is_small or tensor.is_inference())  # the latter has no version counter


def _hashed(text: str) -> int:
    return xxhash.xxh3_64_intdigest(text.encode(errors="surrogatepass")) >> (64 - _BITS)


def _outline(node: Any, tensors: list[Tensor]) -> Any:
    """Return a tree whose `repr` is equal for equal states, but for the contents of the tensors, which it collects."""
    if type(node) in ATOMS:
        return node
    if isinstance(node, list | tuple):
        return node if set(map(type, node)) <= ATOMS else [_outline(each, tensors) for each in node]
    if isinstance(node, Mapping):
        return [(key, _outline(node[key], tensors)) for key in sorted(node, key=repr)]
    if isinstance(node, Tensor):
        if node.layout is torch.strided and not node.is_meta:
            tensors.append(node)
        return node.dtype, tuple(node.shape)
    return float(node) if isinstance(node, float) else None  # numpy's float64 arrives as a plain one


def _has_optimizer(state: Any) -> bool:
    if isinstance(state, Mapping):
        return "param_groups" in state or any(map(_has_optimizer, state.values()))
    return isinstance(state, list | tuple) and any(map(_has_optimizer, state))
