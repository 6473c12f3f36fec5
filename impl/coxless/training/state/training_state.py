"""All that changes in training, in one place: what goes into a checkpoint, and what a rank that joins receives."""

from __future__ import annotations

import cmath
import logging
from collections.abc import Mapping
from itertools import islice, zip_longest
from types import MappingProxyType
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from coxless._internal.pytorch.private import buffers_of
from coxless._internal.state.placement import ON_DEVICE, moved, paths_on_device
from coxless._internal.state.scaler import Scaler
from coxless._internal.state.values import Values
from coxless._internal.trees.digests import WHOLE, is_small, sampled_digest, slices_of, weights_digest
from coxless._internal.trees.packing import pack
from coxless._internal.trees.pieces import has_nan
from coxless.errors import StateMismatchError
from coxless.training.divergence.schedule import Schedule
from coxless.training.state.buffers import Snapshot, all_owners, named_owners, not_persistent, put_buffers
from coxless.training.state.contents import Contents
from coxless.training.state.optimizer_state import load_state, state_of
from coxless.training.state.several import Optimizers, Schedulers, optimizers_of, step_schedulers
from coxless.training.state.structure import Structure, cheap_key, loose_parameters, parameter_names, structure_of

logger = logging.getLogger(__name__)

SCALER = "scaler"
"""Under this name the gradient scaler is registered."""


class Stateful(Protocol):
    """What can be registered."""

    def state_dict(self) -> dict[str, Any]:
        """Returns its state: numbers, strings, tensors, and containers of them."""

    def load_state_dict(self, state_dict: dict[str, Any]) -> Any:
        """Takes over such a state."""


class TrainingState:
    """Model, optimizer, scheduler, position, and what else was registered."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Optimizers,
        scheduler: LRScheduler | Schedulers | None,
        scaler: Scaler | None = None,
        settings: Mapping[str, object] = MappingProxyType({}),
    ) -> None:
        """settings: of the exchange with others, by name. They have to be the same on all ranks."""
        self.model = model
        self.optimizer: Any = optimizer
        self.scheduler: Any = scheduler
        self.scaler = scaler
        self._settings = settings
        self.registered: dict[str, Stateful] = {} if scaler is None else {SCALER: scaler}
        self.position = 0
        """The number of updates that are in the model."""
        self.values = Values()
        self.seed: int | None = None
        """Seeds the random numbers that the optimizer draws. It is torch's seed on the rank that began the job."""
        self.reported: Mapping[str, Any] = {}
        """What the ranks have reported in the last update: see `totals_of`. It is replaced, never changed."""
        self.samples = ""
        """What the last update took its samples from, in words."""
        self._earlier = ""
        """The same in the state that was loaded, until the next update."""
        self._structure: tuple[object, Structure, tuple[int, int]] | None = None
        self._checked: object = None
        self.contents = Contents(model)
        self._buffers: Snapshot | None = None
        self.schedule = Schedule()
        """Of the comparisons of the weights."""

    def parameters(self) -> list[nn.Parameter]:
        """What the optimizer trains, in its order; frozen ones as well."""
        return [parameter for group in self.optimizer.param_groups for parameter in group["params"]]

    @property
    def device(self) -> torch.device:
        """Where the model lies: the device of its first parameter that is not on the CPU, else the CPU."""
        return next((each.device for each in self.model.parameters() if not each.is_cpu), torch.device("cpu"))

    def buffers_now(self) -> Snapshot:
        """Returns the buffers of the model as they are now. The next call takes the memory of this one."""
        if self._buffers is None:
            self._buffers = Snapshot(self.contents)
        else:
            self._buffers.take()
        return self._buffers

    def takes(self, samples: str) -> None:
        """Notes what an update takes its samples from. Logs if that has changed since the state was saved."""
        if not samples:
            return
        earlier, self._earlier, self.samples = self._earlier, "", samples
        if earlier not in ("", samples, samples.partition(", fingerprint ")[0]):  # older states have no fingerprint
            logger.warning(
                "the training came to position %d with %s, and goes on with %s. So the rest of this pass is not what "
                "was left of it: some samples come twice in it, and others do not come. The passes after it are whole",
                self.position,
                earlier,
                samples,
            )

    def apply(self, total: float, metric: float | None, positions: int = 1) -> None:
        """Makes the update whose gradients are in the parameters.

        Args:
            total: The sum of the weights behind it. With 0 it changes nothing but the position.
            metric: What ReduceLROnPlateau gets.
            positions: By how much it moves the position.
        """
        if total > 0:
            optimizers = optimizers_of(self.optimizer)
            if self.scaler is not None:
                self.scaler.step(optimizers)
            else:
                for optimizer in optimizers:
                    optimizer.step()
            step_schedulers(self.scheduler, metric)
        elif self.scaler is not None:
            self.scaler.skip()
        self.position += positions

    # -- as numbers

    def state_dict(self) -> dict[str, Any]:
        """See `DataParallel.state_dict`."""
        values = self.values.state_dict()
        names = parameter_names(self.model, self.optimizer)
        state = {
            "position": self.position,
            "model": self.model.state_dict(),
            "optimizer": state_of(self.optimizer),
            "scheduler": None if self.scheduler is None else self.scheduler.state_dict(),
            # What the model's own state leaves out, and training changes all the same.
            "buffers": not_persistent(self.model),
            "parameters": {name: p.detach() for name, p in loose_parameters(self.model, self.optimizer).items()},
            "groups": self._groups(),
            "trained": {names[id(p)]: p.requires_grad for p in (*self.model.parameters(), *self.parameters())},
            "modes": {name: module.training for name, module in self.model.named_modules()},
            "seed": self.seed,
            "registered": {name: state_of(thing) for name, thing in self.registered.items()},
            "samples": self.samples,
            "reported": dict(self.reported),
            **({"values": values} if values else {}),
        }
        if self.device.type != "cpu":
            state[ON_DEVICE] = paths_on_device(self._placeless(state))
        return state

    def _placeless(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """The parts of a state whose tensors may have no place to be copied into."""
        parameters = {name for name, _ in self.model.named_parameters(remove_duplicate=False)}
        held = {**state["model"], **state.get("buffers", {})}
        buffers = {name: each for name, each in held.items() if name not in parameters and isinstance(each, Tensor)}
        return {"buffers": buffers, "registered": state.get("registered", {}), "values": state.get("values", {})}

    def _placed(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Those parts, with each tensor on the kind of device that it was saved from."""
        parts, device = self._placeless(state), self.device
        if device.type == "cpu":
            return parts
        if ON_DEVICE not in state:  # of a model on the CPU, or of an earlier version
            return parts | {"buffers": {name: each.to(device) for name, each in parts["buffers"].items()}}
        placed: dict[str, Any] = moved(parts, state[ON_DEVICE], device)
        return placed

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """See `DataParallel.load_state_dict`."""
        # Before the rest, which would refuse them: buffers that have grown, and parameter groups that were added.
        held = {**state["model"], **state.get("buffers", {})}
        self._add_buffers(state, held)
        placed = self._placed(state)
        put_buffers(self.model, placed["buffers"])
        self._add_groups(state)
        self._check_groups(state.get("groups"))
        self.model.load_state_dict(state["model"])
        loose = loose_parameters(self.model, self.optimizer)
        with torch.no_grad():
            for name, value in state.get("parameters", {}).items():
                loose[name].copy_(value)
        names = parameter_names(self.model, self.optimizer)
        saved = {**state["model"], **state.get("parameters", {})}
        keep_dtypes = all(saved.get(names[id(p)], p).dtype == p.dtype for p in self.parameters())
        load_state(self.optimizer, state["optimizer"], keep_dtypes=keep_dtypes)
        trained = state.get("trained", {})
        for parameter in (*self.model.parameters(), *self.parameters()):
            parameter.requires_grad_(trained.get(names[id(parameter)], parameter.requires_grad))
        modes = state.get("modes", {})
        for name, module in self.model.named_modules():
            module.training = modes.get(name, module.training)  # `train()` would recurse, and may change weights
        if state.get("seed") is not None:
            self.seed = state["seed"]
        if self.scheduler is not None:
            self.scheduler.load_state_dict(state["scheduler"])
        for name, value in placed["registered"].items():
            if name not in self.registered:
                raise KeyError(
                    f"the state has something registered as {name!r}, and here is nothing of that name: register it "
                    "first"
                )
            load_state(self.registered[name], value, keep_dtypes=keep_dtypes)
        self.values.load_state_dict(placed["values"])
        self.reported = state.get("reported", {})
        self.samples = self._earlier = state.get("samples", "")
        self.position = int(state["position"])
        self._buffers = None  # whoever compares with the latest ones goes on to do so
        self.look_again()

    def _add_buffers(self, state: Mapping[str, Any], held: Mapping[str, Any]) -> None:
        """Buffers that the state has beyond ours, such as a table that a forward pass makes when it first needs it."""
        known = {*self.model.state_dict(), *state.get("trained", held), *(name for name, *_ in all_owners(self.model))}
        modules = dict(self.model.named_modules())
        for name, value in held.items():
            prefix, _, last = name.rpartition(".")
            if name not in known and isinstance(value, Tensor) and prefix in modules:
                modules[prefix].register_buffer(last, None, persistent=name in state["model"])

    def _add_groups(self, state: Mapping[str, Any]) -> None:
        """Parameter groups that the state has beyond ours, if all that is in them is in the model."""
        named = dict(self.model.named_parameters())
        groups = iter(state.get("groups", []))
        several = isinstance(self.optimizer, Optimizers)
        for number, optimizer in enumerate(optimizers_of(self.optimizer)):
            held = state["optimizer"][str(number)] if several else state["optimizer"]
            for names in list(islice(groups, len(held["param_groups"])))[len(optimizer.param_groups) :]:
                if all(name in named for name in names):
                    optimizer.add_param_group({"params": [named[name] for name in names]})

    def _groups(self) -> list[list[str]]:
        """The names of the parameters in each group of the optimizer."""
        names = parameter_names(self.model, self.optimizer)
        return [[names[id(p)] for p in group["params"]] for group in self.optimizer.param_groups]

    def _check_groups(self, groups: list[list[str]] | None) -> None:
        """An optimizer knows its parameters by number only: in another order, it would mix up what it keeps of them."""
        own = self._groups()
        for number, (here, there) in enumerate(zip_longest(own, own if groups is None else groups)):
            if here != there:
                raise StateMismatchError(
                    f"the optimizer has other parameters than the state, or another order of them: group {number} is "
                    f"{_some(here)} here, and {_some(there)} there"
                )

    # -- what it is made of, and what it comes to

    def structure(self) -> Structure:
        """What is trained, in words."""
        return self._described()[1]

    def fingerprints(self) -> tuple[int, int]:
        """64 bits for each half of the structure; cheap while it stays the same."""
        return self._described()[2]

    def look_again(self) -> None:
        """Describe what is trained anew at the next question.

        `cheap_key` does not see a change of something that the optimizer does not train.
        """
        self._structure = None

    def _described(self) -> tuple[object, Structure, tuple[int, int]]:
        key = cheap_key(self.contents.buffers(), self.optimizer, self.registered)
        if self._structure is None or self._structure[0] != key:
            structure = structure_of(self.model, self.optimizer, self.scheduler, self.registered, self._settings)
            self._structure = (key, structure, structure.digests())
        return self._structure

    def weights(self) -> list[Tensor]:
        """What the ranks compare: parameters and buffers."""
        return list(self.named_weights().values())

    def named_weights(self) -> dict[str, Tensor]:
        """The `weights` by their names."""
        buffers = {name: buffers_of(module)[own] for name, module, own in named_owners(self.model)}
        return dict(self.model.named_parameters()) | buffers | loose_parameters(self.model, self.optimizer)

    def weights_digest(self) -> int:
        """64 bits of all of the weights."""
        return weights_digest(self.weights(), by_torch=self.schedule.by_torch)

    def sampled_digest(self) -> int:
        """`weights_digest` of a small model. Of a large one, 64 bits of a few MiB, with some of each tensor."""
        return sampled_digest(self.weights(), by_torch=self.schedule.by_torch)

    def due_digest(self, every: int, *, whole: bool = False) -> int:
        """The digest of the slices that the schedule has now, or 0. whole: of all of a large model."""
        if not (whole or self.schedule.slices(every)):
            return 0
        weights = self.weights()
        self.schedule = self.schedule.sized(small=is_small(weights), whole=whole)
        slices = self.schedule.slices(every)
        return weights_digest(weights, slices, by_torch=self.schedule.by_torch) if slices else 0

    def first_nan(self, slices: int = WHOLE) -> str | None:
        """Returns the name of a trained parameter with a NaN in these slices. Infinity can be meant, as in a mask."""
        trained = [parameter for parameter in self.parameters() if parameter.requires_grad]
        # `isnan` needs a byte for each element. A sum needs none, and is finite only if all values are.
        sums = [(each, view, view.sum()) for each in trained for view in slices_of(each, slices)]
        found = next((each for each, view, total in sums if not cmath.isfinite(total.item()) and has_nan(view)), None)
        return None if found is None else parameter_names(self.model, self.optimizer)[id(found)]

    def check(self) -> None:
        """Raise TypeError for a state that cannot be sent.

        Looks only where something has come since the last time: parameters and their entries in the optimizer,
        groups, buffers.
        """
        entries = self.optimizer.state.values()
        known = self.fingerprints() if self._structure is None else self._structure[2]
        key = (known, len(entries), sum(map(len, entries)))
        if key != self._checked:
            self._checked = key
            pack(self.state_dict())


def _some(names: list[str] | None) -> str:
    return "missing" if names is None else ", ".join(names[:4]) + (", …" if len(names) > 4 else "")
