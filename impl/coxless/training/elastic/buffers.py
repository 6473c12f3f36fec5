"""The buffers of a rank's modules at a savepoint.

Buffers differ between ranks: each BatchNorm has seen other samples. So they are private state, and go to all ranks at
each vote. Large ones are mostly constants, such as masks and tables. Those travel with the shared state, and become
private when they first change.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coxless.errors import StateMismatchError
from coxless.protocol.variables import variable
from coxless.training.state.buffers import put_buffer
from coxless.training.state.copies import Copies
from coxless.training.state.delta.probes import PERIOD, Place, content_key, same_bits, turns
from coxless.training.state.delta.rooms import copy_of
from coxless.training.state.transfer import digest_of

LARGE = 64 << 10
"""Bytes: a larger buffer is private only once it has changed."""
_LOOK = attrgetter("dtype", "shape")
_FIRST_PROBES = 4
_WHOLE: Place = ()
_NONCE = os.urandom(4).hex()


def is_probe(count: int) -> bool:
    """Whether the savepoint with this number, from 0 in each entry, looks for changes that nothing announces."""
    return count < _FIRST_PROBES or count % PERIOD == 0


def watcher(run_id: str) -> list[str]:
    """Names this process in a savepoint, beside what it has learned of the script's writes."""
    return [run_id, f"{os.getpid()} {_NONCE}"]


def has_watched_this_script(named: list[str] | None, run_id: str) -> bool:
    """Whether that `watcher` is of this job. A later job may have the same name, and a script that writes more."""
    restarted = variable("TORCHELASTIC_RESTART_COUNT", os.environ) not in ("0", None)
    return named is not None and named[0] == run_id and (restarted or named == watcher(run_id))


def local(tensor: Tensor) -> Tensor:
    """This rank's shard of a DTensor, which shares its memory. Any other tensor as it is."""
    return getattr(tensor, "_local_tensor", tensor)


def version_of(tensor: Tensor) -> int:
    """How many writes torch has counted. It counts none through `.data`, and none for an inference tensor."""
    return 0 if tensor.is_inference() else tensor._version


class BufferSnapshot(NamedTuple):
    """The buffers at one moment. Nothing that runs later changes it."""

    private: dict[str, Any]
    """For the private tree."""
    shared: dict[str, Any]
    """For the shared tree, under another key than "model": it also has this rank's buffers, for a slot without any."""


@dataclass
class _Constant:
    copy: Tensor
    digest: str
    mark: tuple[int, int]
    """Address and version of the buffer when it was last compared with the copy."""


class Buffers:
    """Takes and restores snapshots of all buffers of some modules, those that `state_dict` leaves out included."""

    def __init__(self, modules: nn.Module | Mapping[str, nn.Module]) -> None:
        """Watch one module, or several by the prefix that their buffers' names get."""
        self._roots = {"": modules} if isinstance(modules, nn.Module) else dict(modules)
        self._modules: list[tuple[str, nn.Module]] = []
        self._constants: dict[str, _Constant] = {}
        self._changing: set[str] = set()
        self._looks: list[tuple[str, tuple[torch.dtype, torch.Size]]] | None = None
        self._count = 0
        self._whole_probes = _FIRST_PROBES
        """So many snapshots compare all of each constant with its copy. The later ones compare pieces, in turns."""
        self._turns: dict[int, list[tuple[str, Place]]] | None = None
        self._found: tuple[list[Tensor | None], dict[str, Tensor], list[str]] | None = None

    def names(self) -> set[str]:
        """Every name of every buffer: what to leave out of a model's `state_dict` before ranks compare it."""
        return {
            f"{prefix}.{own}" if prefix else own
            for root_name, root in self._roots.items()
            for prefix, module in root.named_modules(prefix=root_name, remove_duplicate=False)
            for own in module._buffers
        }

    def snapshot(self) -> BufferSnapshot:
        """Copy the buffers that are small or have ever changed."""
        number = self._count
        self._count += 1
        if is_probe(number):
            self._find_modules()
        held, unset = self._held()
        if not held and not unset:
            return BufferSnapshot({}, {})
        large = [name for name, buffer in held.items() if buffer.nbytes > LARGE]
        with torch.inference_mode(False), torch.no_grad():
            due = self._due(number) if large else {}
            constants = {
                name: self._constants[name] for name in large if self._is_constant(name, held[name], due.get(name, []))
            }
            changing = {name: buffer for name, buffer in held.items() if name not in constants}
            private = self._flat(changing) | {"unset": unset}
        private["constants"] = {name: constant.digest for name, constant in constants.items()}
        shared = {"constants": {name: constant.copy for name, constant in constants.items()}, "fallback": private}
        return BufferSnapshot(private, shared)

    def restore(self, shared: Mapping[str, Any], private: Mapping[str, Any] | None, *, strict: bool = True) -> None:
        """Put a snapshot back. Without a private part, the buffers become those of the rank that gave the shared one.

        Unless strict, the buffers of modules that the script has not made yet are left out.

        Raises:
            StateMismatchError: A buffer's module is missing, or a large constant of this slot is nowhere to be had.
        """
        private = private or shared.get("fallback")
        if not private:
            return
        self._find_modules()
        held, _ = self._held()
        values = _unflattened(private)
        self._changing |= {name for name, value in values.items() if value.nbytes > LARGE}
        constants = {}
        for name, digest in private["constants"].items():
            if shared["fallback"]["constants"].get(name) == digest:
                constants[name] = saved = shared["constants"][name]
                if name not in held or not same_bits(held[name], saved):
                    values[name] = saved
            elif name not in held or not _has_digest(held[name], digest):
                raise StateMismatchError(
                    f"the buffer {name!r} differs between ranks, and the script has now made it with other numbers "
                    "than before: make it from a fixed seed"
                )
        modules = dict(self._modules)
        for name in (*values, *private["unset"]):
            prefix, _, own = name.rpartition(".")
            if prefix not in modules:
                if strict:
                    raise StateMismatchError(f"the state has the buffer {name!r}, and the model no module {prefix!r}")
            elif name in values:
                self._put(modules[prefix], own, values[name])
            else:
                modules[prefix]._buffers[own] = None
        held, _ = self._held()
        for name in constants.keys() & held.keys():  # nothing writes the saved ones, so they serve as the copies
            copy = constants[name].to(held[name].device)
            self._constants[name] = _Constant(copy, private["constants"][name], _mark(held[name]))
        self._whole_probes, self._turns = self._count + 1, None

    def changed_unseen(self) -> list[str]:
        """The large buffers that were taken for constants and have changed, by a write that torch does not count.

        Nobody knows when that was, so the last snapshot may be wrong about them. This reads all of them.
        """
        if self._count <= self._whole_probes:
            return []
        held, _ = self._held()
        return [
            name
            for name, constant in self._constants.items()
            if name in held and constant.mark == _mark(held[name]) and not same_bits(constant.copy, held[name])
        ]

    def _find_modules(self) -> None:
        seen: set[nn.Module] = set()
        self._found = None
        self._modules = [each for name, root in self._roots.items() for each in root.named_modules(seen, name)]

    def _held(self) -> tuple[dict[str, Tensor], list[str]]:
        """Each dense buffer once, and the names of those that are None."""
        places = list(chain.from_iterable(module._buffers.values() for _, module in self._modules))
        if self._found is None or list(map(id, places)) != list(map(id, self._found[0])):
            found = self._search()
            plain = {type(each) for each in places} <= {Tensor, type(None)}  # others may change what lies behind them
            self._found = (places, *found) if plain else None
            return found
        return self._found[1:]

    def _search(self) -> tuple[dict[str, Tensor], list[str]]:
        held, unset, seen = {}, [], set()
        for prefix, module in self._modules:
            for own, buffer in module._buffers.items():
                name = f"{prefix}.{own}" if prefix else own
                if buffer is None:
                    unset.append(name)
                elif id(buffer) not in seen and _has_numbers(buffer):
                    seen.add(id(buffer))
                    held[name] = local(buffer)
        return held, unset

    def _due(self, number: int) -> dict[str, list[Place]]:
        """The pieces of each constant that the snapshot with this number compares."""
        if number < self._whole_probes:
            return {name: [_WHOLE] for name in self._constants}
        if self._turns is None:
            self._turns = turns({name: each.copy for name, each in self._constants.items()})
        due: dict[str, list[Place]] = {}
        for name, place in self._turns.get(number % PERIOD, ()):
            due.setdefault(name, []).append(place)
        return due

    def _is_constant(self, name: str, buffer: Tensor, due: list[Place]) -> bool:
        if name in self._changing:
            return False
        known, mark = self._constants.get(name), _mark(buffer)
        if known is None:
            self._constants[name] = _Constant(copy_of(buffer), content_key(buffer), mark)
            self._turns = None
            return True
        if known.mark != mark or known.copy.shape != buffer.shape:  # DDP's broadcast writes the same numbers
            due = [_WHOLE]
        if not all(same_bits(known.copy[place], buffer[place]) for place in due):
            del self._constants[name]
            self._changing.add(name)
            return False
        known.mark = mark
        return True

    def _flat(self, buffers: dict[str, Tensor]) -> dict[str, Any]:
        """All in one tensor: a ResNet has 160, and each would cost more to describe than to copy."""
        tensors = list(buffers.values())
        looks = list(zip(buffers, map(_LOOK, tensors), strict=True))
        if looks != self._looks:
            self._looks = looks
            layout = [[name, str(dtype).removeprefix("torch."), size] for name, (dtype, size) in looks]
            self._layout = json.dumps(layout)
            self._room = Copies(tensors, tensors[0].device if tensors else torch.device("cpu"))
        self._room.fill(tensors)
        return {"layout": self._layout, "bytes": self._room.memory.clone()}

    def _put(self, module: nn.Module, own: str, value: Tensor) -> None:
        buffer = module._buffers.setdefault(own, None)  # a forward pass may have registered it
        if buffer is not None and local(buffer) is not buffer:
            local(buffer).detach().copy_(value)
            return
        if buffer is None or not _has_numbers(buffer):
            module._buffers[own] = None
            value = value.to(self._device())
        put_buffer(nn.ModuleList(self._roots.values()), module, own, value)

    def _device(self) -> torch.device:
        devices = (parameter.device for root in self._roots.values() for parameter in root.parameters())
        return next(devices, torch.device("cpu"))


def _unflattened(private: Mapping[str, Any]) -> dict[str, Tensor]:
    layout = json.loads(private["layout"])
    like = [torch.empty(size, dtype=getattr(torch, dtype), device="meta") for _, dtype, size in layout]
    room = Copies(like, torch.device("cpu"))
    room.memory.copy_(private["bytes"])
    return {name: value for (name, _, _), value in zip(layout, room.each, strict=True)}


def _has_numbers(buffer: Tensor) -> bool:
    return buffer.layout is torch.strided and not buffer.is_meta and not nn.parameter.is_lazy(buffer)


def _mark(buffer: Tensor) -> tuple[int, int]:
    return buffer.data_ptr(), version_of(buffer)


def _has_digest(buffer: Tensor, digest: str) -> bool:
    return content_key(buffer) == digest or digest_of(buffer) == digest  # the second is that of older checkpoints
