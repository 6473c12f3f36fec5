"""The parameters, buffers and optimizer state of one rank: as a tree, and back from a savepoint."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Self, TypeGuard

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coxless._internal.pytorch.dtensors import is_dtensor, local
from coxless._internal.pytorch.private import buffers_of, non_persistent_buffers_of, own_parameters_of
from coxless._internal.state.buffers import put_buffer
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.mapping import mapped, mapped_with_paths
from coxless._internal.trees.pieces import same_bits
from coxless.errors import StateMismatchError
from coxless.savepoints import trees
from coxless.savepoints._internal.allocation import empty_like
from coxless.savepoints.rank.state.parameters import Parameters, parameters_of
from coxless.savepoints.rank.state.subclasses import lacks_inner, put_together, taken_apart
from coxless.savepoints.rank.state.things import Things, is_a
from coxless.savepoints.slots import Reader, Stored, tensor_of
from coxless.savepoints.trees import SHARED

_WRAPPED = re.compile(r"_(checkpoint|fsdp)_wrapped_module\.")
_NEW_LAYOUT = "has a new layout"
"""Whether the training has changed the strides of a weight. Otherwise those of the set-up stay."""
_ADVICE = "Build the same model in each start, or begin with an empty checkpoint folder"


class Saved:
    """A rank's savepoint. The tensors of `tree` are views of the slots: the script must get only copies."""

    def __init__(self, tree: dict[str, Any], stored: Mapping[int, Stored], *, foreign: bool = False) -> None:
        """stored: by the id of each view. foreign: other ranks have saved it."""
        self.tree, self._stored, self._foreign = tree, stored, foreign
        self._devices: dict[str, str] = {}
        """For each device of the saved parameters, the one that they have now."""
        self._meshes = trees.Meshes(())
        self._made: dict[str, Tensor] = {}
        """By name, so that a second load takes no more memory, and what was one tensor is one again."""
        self._filled: set[str] = set()

    @classmethod
    def of_rank(cls, slots: Sequence[Reader], rank: int) -> Self:
        """What a rank has saved."""
        index = slots[rank].index
        views = {name: tensor_of(slots, stored) for name, stored in index.tensors.items()}
        entries = {id(views[name]): stored for name, stored in index.tensors.items()}
        return cls(trees.rebuilt(index.tree, views.__getitem__), entries)

    def stored(self, view: Tensor) -> Stored:
        """What the index says of a tensor of the tree."""
        return self._stored[id(view)]

    def use_meshes_of(self, parameters: Collection[Tensor]) -> None:
        """Say where saved tensors can lie."""
        self._meshes = trees.Meshes(parameters)
        views = self.tree.get(SHARED, {}).get("parameters", {}).values()
        then = [self.stored(each).device for each in views if not each.is_sparse]
        self._devices = _paired(then, [str(each.device) for each in parameters])

    def begin_load(self) -> None:
        """Forget the tensors that earlier loads have handed out, since the script may have written to them."""
        self._filled = set()

    def fill(self, tensor: Tensor, view: Tensor) -> None:
        """Restore a tensor of the script in place."""
        local(tensor).detach().copy_(view)
        self._made[name := self.stored(view).name] = tensor.detach()
        self._filled.add(name)

    def copied(self, tree: Any) -> Any:
        """A part of the tree, with tensors of the script's own: each on its device, and in its layout."""
        return mapped(tree, self._copy)

    def _copy(self, view: Tensor) -> Tensor:
        if view.is_sparse:
            return view.to(self._device(view.saved_device), copy=True)
        stored = self.stored(view)
        if stored.name not in self._filled:
            made = self._made.get(stored.name)
            if made is None or not trees.fits(made, stored):
                made = self._made[stored.name] = self._meshes.whole(
                    empty_like(view, self._device(stored.device)), stored
                )
            local(made).detach().copy_(view)
            self._filled.add(stored.name)
        return self._made[stored.name]

    def _device(self, saved: str) -> str:
        """The rank may have had another GPU of its machine, even with the same number of ranks."""
        if saved in self._devices:
            return self._devices[saved]
        if not self._foreign and all(then == now for then, now in self._devices.items()):
            return saved
        return min((each for each in self._devices.values() if _kind(each) == _kind(saved)), default=_kind(saved))


class Tensors(Parameters):
    """The large state of the tracked modules and optimizers. It is this rank's own, whatever the other ranks have."""

    def __init__(self, things: Things) -> None:
        _reshard(things)
        super().__init__(things)
        self._built_strides = self._strides()

    def _strides(self) -> dict[str, tuple[int, ...]]:
        tensors = chain(self.parameters.items(), ((name, each) for name, _, _, each in self._buffers()))
        return {name: each.stride() for name, each in tensors if _has_own_layout(each) and each.dim() > 1}

    def state_dict(self) -> dict[str, Any]:
        """Return the large state, without copying it."""
        states = {name: getattr(each, "state", {}) for name, each in self._things.optimizers.items()}
        strides = self._strides()
        return {
            _NEW_LAYOUT: any(strides.get(name, each) != each for name, each in self._built_strides.items()),
            "parameters": self.contents(),
            "buffers": {name: each for name, _, _, each in self._buffers() if each is None or _has_numbers(each)},
            "optimizers": {name: dict(self._named(state)) for name, state in states.items()},
        }

    def with_gradients(self) -> dict[str, Tensor]:
        """The parameters whose gradients are state. Those of an adapter's tensors are its library's buffers."""
        others = self._things.adapters.tensors()
        return {name: each for name, each in self.parameters.items() if not (each.is_meta or name in others)}

    def _named(self, state: Mapping[Any, Any]) -> Iterator[tuple[Any, Any]]:
        for key, entries in state.items():
            if not isinstance(key, Tensor):
                yield (key,), entries
            elif id(key) in self.names:
                yield self.names[id(key)], taken_apart(entries)

    def _buffers(self) -> Iterator[tuple[str, nn.Module, str, Tensor | None]]:
        for prefix, module in self._things.named_modules():
            for own, buffer in buffers_of(module).items():
                yield f"{prefix}.{own}" if prefix else own, module, own, buffer

    def dense_buffers(self, *, persistent: bool) -> dict[str, Tensor]:
        """The dense buffers that the modules' `state_dict` has, or those that it leaves out."""
        return {
            name: each
            for name, module, own, each in self._buffers()
            if (own not in non_persistent_buffers_of(module)) == persistent
            if each is not None and _has_numbers(each) and storage_of(each)
        }

    def weights(self) -> dict[str, Tensor]:
        """What the modules' `state_dict` has, without a call of that, which may be a collective."""
        found = {}
        for root_name, root in self._things.modules.items():
            for prefix, module in root.named_modules(prefix=root_name, remove_duplicate=False):
                for own, tensor in (*own_parameters_of(module).items(), *buffers_of(module).items()):
                    if tensor is not None and own not in non_persistent_buffers_of(module) and _has_numbers(tensor):
                        name = f"{prefix}.{own}" if prefix else own
                        found[name] = self.parameters.get(name, tensor)
        return {_WRAPPED.sub("", name): each for name, each in self._contents_of(found).items()}

    def load_parameters(self, saved: Saved, state: Mapping[str, Any], *, strict: bool) -> None:
        """Restore the parameters and buffers. Unless strict, leave out what does not fit: the script may yet make it.

        Raises:
            StateMismatchError: Something does not fit.
        """
        _reshard(self._things)
        self.find()
        saved.use_meshes_of(self.parameters.values())
        views = state["parameters"]
        for name in views.keys() - self.parameters.keys():
            owner, _, key = name.rpartition(".")
            if owner in self.parameters and lacks_inner(self.parameters[owner], key):
                setattr(local(self.parameters[owner]), key, saved.copied(views[name]))
        own = self.contents()
        fitting = [name for name in own if name in views and trees.fits(own[name], saved.stored(views[name]))]
        if strict and (unfit := sorted((own.keys() | views.keys()).difference(fitting))):
            name = unfit[0]
            there = _look(saved.stored(views[name])) if name in views else "missing"
            here = _look(trees.described(name, own[name], 0, None)) if name in own else "missing"
            raise StateMismatchError(
                f"the state does not fit the tracked objects: the parameter {name!r} is {there} there and {here} here. "
                f"{_ADVICE}"
            )
        if state.get(_NEW_LAYOUT):
            for name, tensor in self.parameters.items():
                _take_layout(tensor, views.get(name))
            for name, _, _, buffer in self._buffers():
                _take_layout(buffer, state["buffers"].get(name))
        for name in fitting:
            saved.fill(own[name], views[name])
        self._load_buffers(saved, state["buffers"], strict=strict)

    def _load_buffers(self, saved: Saved, views: Mapping[str, Tensor | None], *, strict: bool) -> None:
        modules, roots = dict(self._things.named_modules()), nn.ModuleList(self._things.modules.values())
        for name, view in views.items():
            prefix, _, own = name.rpartition(".")
            if (module := modules.get(prefix)) is None:
                if strict:
                    raise StateMismatchError(f"the state has the buffer {name!r}, and no module has it here. {_ADVICE}")
                continue
            buffer = buffers_of(module).get(own)  # a forward pass may have registered it
            if view is None or view.is_sparse or buffer is None or not _has_numbers(buffer):
                buffers_of(module)[own] = saved.copied(view)
            elif is_dtensor(buffer):
                saved.fill(buffer, view)
            else:
                put_buffer(roots, module, own, view)

    def load_optimizers(self, saved: Saved, state: Mapping[str, Any]) -> None:
        """Restore the optimizers' state for the parameters that are in their groups now."""
        for name, optimizer in self._things.optimizers.items():
            if hasattr(optimizer, "state"):
                own = self._members(optimizer)
                optimizer.state.clear()
                for key, entries in state["optimizers"][name].items():
                    if isinstance(key, tuple):
                        optimizer.state[key[0]] = saved.copied(entries)
                    elif key in own:
                        optimizer.state[own[key]] = put_together(saved.copied(entries), own[key])

    def _members(self, optimizer: Optimizer) -> dict[str | None, Tensor]:
        """The tensors for which an optimizer may have a state, by name."""
        members = (*parameters_of(optimizer), *self._things.adapters.tensors().values())
        return {self.names.get(id(each)): each for each in members}

    def first_difference(self, state: Mapping[str, Any]) -> str:
        """Name a parameter or a tensor of an optimizer that has other bits than in a saved state; or return ""."""
        own, live, saved = self.state_dict(), dict[str, Tensor](), dict[str, Tensor]()
        for tree, found in ((own, live), (state, saved)):
            mapped_with_paths(tree["parameters"], found.__setitem__, path="parameters")
            for name, optimizer in self._things.optimizers.items():
                members = self._members(optimizer)
                entries = {key: each for key, each in tree["optimizers"].get(name, {}).items() if key in members}
                mapped_with_paths(entries, found.__setitem__, path=f"{name}.state")
        for path, view in saved.items():
            if path not in live or (storage_of(live[path]) and not same_bits(local(live[path]).detach(), view)):
                return f"`{path}`"
        return ""


def _paired(then: Sequence[str], now: Sequence[str]) -> dict[str, str]:
    """Pair the devices of each kind in the order of their first use, since a model may span several."""
    pairs: dict[str, str] = {}
    for kind in set(map(_kind, then)):
        old, new = ([each for each in dict.fromkeys(devices) if _kind(each) == kind] for devices in (then, now))
        pairs.update(zip(old, new, strict=False))
    return pairs


def _kind(device: str) -> str:
    return device.partition(":")[0]


def _reshard(things: Things) -> None:
    """After a forward pass FSDP2 may keep unsharded weights, which a load of the shards would not reach."""
    for _, module in things.named_modules():
        if is_a(module, "torch.distributed.fsdp", "FSDPModule"):
            module.reshard()


def _has_own_layout(tensor: Tensor | None) -> TypeGuard[Tensor]:
    return tensor is not None and type(tensor) in (Tensor, nn.Parameter) and bool(storage_of(tensor))


def _take_layout(tensor: Tensor | None, view: Tensor | None) -> None:
    """Kernels round by the order of the elements in memory, as after `to(memory_format=...)` within the loop."""
    if not (_has_own_layout(tensor) and _has_own_layout(view) and tensor.shape == view.shape):
        return
    if torch.empty_like(tensor, device="meta").stride() != view.stride():
        tensor.data = tensor.new_empty_strided(view.shape, view.stride()).copy_(tensor.detach())


def _has_numbers(tensor: Tensor) -> bool:
    return not (nn.parameter.is_lazy(tensor) or tensor.is_meta) and tensor.layout in (torch.strided, torch.sparse_coo)


def _look(stored: Stored) -> str:
    division = stored.dtensor and f" of {stored.dtensor['shape']} by {stored.dtensor['placements']}"
    return f"{stored.dtype} {stored.shape}{division or ''}"
