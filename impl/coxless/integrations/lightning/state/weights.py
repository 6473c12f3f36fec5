"""Parameters and optimizer states as they were at a savepoint, with as few copies as will do.

A snapshot refers to the live tensors, and copies those that may be written before the next vote. It notices other
writes. Then it is torn, and the following snapshots copy these tensors too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coxless.errors import StateMismatchError
from coxless.training.elastic.entry import TornSavepointError
from coxless.training.state.delta.rooms import copies_of, room_like, taken_over
from coxless.training.state.optimizer_state import load_state, state_of

Place = tuple[Any, ...]
"""The keys that lead to a tensor in a snapshot's tree."""
PARTS = frozenset({"model", "optimizer", "groups", "gradients", "frozen", "volatile"})
"""The keys of that tree."""
SMALL = 64 << 20
"""Bytes of parameters. Up to here a copy of all costs little."""
_SAMPLES = 8


class _Parameters:
    """Aliases of the parameters, and a few numbers of each: torch does not count a write through `.data`."""

    def __init__(self, named: dict[str, nn.Parameter]) -> None:
        self.addresses = [each.data_ptr() for each in named.values()]
        self.aliases = {name: each.detach() for name, each in named.items()}
        device = next((each.device for each in named.values()), None)
        self.views = {
            name: each.view(-1)[:: -(-each.numel() // _SAMPLES)] if each.is_contiguous() else each.as_strided([1], [1])
            for name, each in self.aliases.items()
            if each.numel() and each.device == device and each.is_floating_point() and each.element_size() > 1
        }

    def sample(self) -> Tensor:
        return torch.cat(list(self.views.values())).nan_to_num_() if self.views else torch.empty(0)

    def differing_from(self, sample: Tensor) -> set[Place]:
        now = self.sample()
        if torch.equal(now, sample):
            return set()
        owners = [name for name, view in self.views.items() for _ in range(len(view))]
        return {("model", owners[index]) for index in (now != sample).nonzero().flatten().tolist()}


def _mapped(node: Any, function: Callable[[Place, Tensor], Tensor], place: Place = ()) -> Any:
    """A copy of the containers of a tree, with a function applied to its tensors."""
    if isinstance(node, Tensor):
        return function(place, node)
    if isinstance(node, dict):
        return {key: _mapped(each, function, (*place, key)) for key, each in node.items()}
    if isinstance(node, list):
        return [_mapped(each, function, (*place, index)) for index, each in enumerate(node)]
    return node


class _Live:
    """Where the live tensors belong in the tree. Snapshots share it while these stay the same objects."""

    def __init__(self, parameters: _Parameters, others: dict[str, Any]) -> None:
        self.parameters = parameters
        self.tensors: dict[Place, Tensor] = {}
        self.tree = _mapped({"model": parameters.aliases, **others}, self.tensors.setdefault)

    def versions(self) -> list[int]:
        return [each._version for each in self.tensors.values()]


class Snapshot:
    """The large part of a savepoint."""

    def __init__(self, live: _Live, settings: list[list[dict[str, Any]]], notes: dict[str, Any]) -> None:
        """settings: copies of each optimizer's hyperparameters, which schedulers write. notes: more of the tree."""
        self._live, self._settings, self._notes = live, settings, notes
        self._sample, self._versions = live.parameters.sample(), live.versions()
        self._copies: dict[Place, Tensor] = {}
        self._torn: set[Place] = set()

    def copy(self, places: Iterable[Place], room: dict[Place, Tensor]) -> None:
        """Copy these tensors, into the memory of an earlier snapshot where it fits."""
        sources = {place: tensor for place in places if (tensor := self._live.tensors.get(place)) is not None}
        for place, tensor in sources.items():
            target = room.get(place)
            if target is None or target.shape != tensor.shape or target.dtype != tensor.dtype:
                target = room[place] = room_like(tensor)
            self._copies[place] = target
        if sources:
            with torch.no_grad():
                torch._foreach_copy_([room[place] for place in sources], list(sources.values()))

    def protect(self) -> None:
        """Copy all that is not copied yet, to the CPU."""
        if rest := [place for place in self._live.tensors if place not in self._copies]:
            self._torn = self.overwritten() - self._copies.keys()
            self._copies.update(zip(rest, copies_of([self._live.tensors[place] for place in rest], "cpu"), strict=True))

    def overwritten(self) -> set[Place]:
        """The live tensors that have been written since the snapshot was taken."""
        places = self._live.parameters.differing_from(self._sample)
        if (versions := self._live.versions()) != self._versions:
            pairs = zip(self._live.tensors, versions, self._versions, strict=True)
            places |= {place for place, now, then in pairs if now != then}
        return places

    def state_dict(self) -> dict[str, Any]:
        """Return the tree. Raises TornSavepointError."""
        if torn := self._torn | (self.overwritten() - self._copies.keys()):
            name = min(".".join(map(str, place)) for place in torn)
            raise TornSavepointError(
                f"{name} was changed in place outside of the optimizer's step, for the first time, just before a "
                "fault. Make such changes in on_train_batch_end, or in a hook of the epoch"
            )
        tree: dict[str, Any] = _mapped(self._live.tree, self._copies.get)
        for state, settings in zip(tree["optimizer"], self._settings, strict=True):
            for group, values in zip(state.get("param_groups", ()), settings, strict=False):
                group.update(values)
        return tree | self._notes


class Weights:
    """Takes and restores snapshots of one model and its optimizers."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], *, copying: bool, gradients: bool) -> None:
        """Watch them.

        Args:
            model: The module.
            optimizers: Its optimizers.
            copying: The optimizers step before the next vote, so all that they write is copied.
            gradients: The gradients outlive a batch.
        """
        self._model, self.optimizers, self._copying, self._gradients = model, optimizers, copying, gradients
        self._volatile: set[Place] = set()
        self._volatile_in_order: list[Place] = []
        self._room: dict[Place, Tensor] = {}
        self.look()

    def look(self) -> None:
        """Find the parameters again. Those that only an optimizer knows count as the model's."""
        self.named = dict(self._model.named_parameters())
        names = {id(parameter): name for name, parameter in self.named.items()}
        for number, optimizer in enumerate(self.optimizers):
            for index, parameter in enumerate(each for group in optimizer.param_groups for each in group["params"]):
                self.named[names.setdefault(id(parameter), f"optimizers[{number}][{index}]")] = parameter
        self._groups = [
            [[names[id(each)] for each in group["params"]] for group in optimizer.param_groups]
            for optimizer in self.optimizers
        ]
        trained = {name for groups in self._groups for group in groups for name in group}
        self._untrained: set[Place] = {("model", name) for name in self.named if name not in trained}
        self._row_major = all(each.is_contiguous() for each in self.named.values())
        self._parameters = _Parameters(self.named)
        self._live: _Live | None = None
        self._held: list[Any] = []

    def learn_from(self, snapshot: Snapshot) -> None:
        """From now on, copy what has been written since that snapshot."""
        self._note_volatile(snapshot.overwritten())

    def _note_volatile(self, places: set[Place]) -> None:
        if not places <= self._volatile:
            self._volatile |= places
            self._volatile_in_order = sorted(self._volatile, key=repr)

    @property
    def is_large(self) -> bool:
        """Whether a copy of all is worth avoiding."""
        return sum(int(each.nbytes) for each in self.named.values()) > SMALL

    def snapshot(self) -> Snapshot:
        """Take one. It may use the memory of the one before."""
        if [len(each.param_groups) for each in self.optimizers] != [len(groups) for groups in self._groups]:
            self.look()
        elif [each.data_ptr() for each in self.named.values()] != self._parameters.addresses:
            self._parameters, self._live = _Parameters(self.named), None
        # torch's optimizers update their state in place, so the tree is mostly that of the last step.
        held = [] if self._copying else [v for each in self.optimizers for s in each.state.values() for v in s.values()]
        if self._live is None or self._copying or list(map(id, held)) != list(map(id, self._held)):
            self._live, self._held = _Live(self._parameters, self._others()), held
        settings = [[_settings_of(group) for group in each.param_groups] for each in self.optimizers]
        frozen = [name for name, each in self.named.items() if not each.requires_grad]
        snapshot = Snapshot(self._live, settings, {"frozen": frozen, "volatile": self._volatile_in_order})
        if self._copying:
            snapshot.copy(self._live.tensors.keys() - (self._untrained - self._volatile), self._room)
        elif self._volatile:
            snapshot.copy(self._volatile, self._room)
        return snapshot

    def _others(self) -> dict[str, Any]:
        states = [each.state_dict() if self._row_major else state_of(each) for each in self.optimizers]
        for state in (state for state in states if "param_groups" in state):
            state["param_groups"] = [{"params": group["params"]} for group in state["param_groups"]]
        others: dict[str, Any] = {"optimizer": states, "groups": tuple(self._groups)}
        if self._gradients:
            others["gradients"] = {name: each.grad for name, each in self.named.items() if each.grad is not None}
        return others

    def restore(self, tree: dict[str, Any]) -> None:
        """Load a snapshot's tree. The optimizers take over its large tensors.

        Raises:
            StateMismatchError: The script has made other parameters.
        """
        saved = tree["model"]
        if other := sorted(
            name
            for name in saved.keys() | self.named.keys()
            if name not in saved or name not in self.named or saved[name].shape != self.named[name].shape
        ):
            raise StateMismatchError(
                f"the parameter {other[0]!r} is not as it was before the fault: make them all before the training"
            )
        frozen, gradients = set(tree["frozen"]), tree.get("gradients", {})
        with torch.no_grad():
            for name, parameter in self.named.items():
                parameter.copy_(saved[name]).requires_grad_(name not in frozen)
                if name in gradients:
                    parameter.grad = room_like(parameter).copy_(gradients[name])
        for optimizer, groups, state in zip(self.optimizers, tree["groups"], tree["optimizer"], strict=True):
            for group in groups[len(optimizer.param_groups) :]:  # a hook has added them
                optimizer.add_param_group({"params": [self.named[name] for name in group]})
            load_state(optimizer, _mapped(state, lambda _, each: taken_over(each, each.device)), keep_dtypes=True)
        self._note_volatile(set(tree.get("volatile", ())))
        self.look()


def _settings_of(group: dict[str, Any]) -> dict[str, Any]:
    return {key: each.clone() if isinstance(each, Tensor) else each for key, each in group.items() if key != "params"}
