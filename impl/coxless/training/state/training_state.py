"""The training state: everything that a checkpoint contains, and that a joining rank receives."""

import cmath
import logging
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from itertools import islice, zip_longest
from types import MappingProxyType
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from coxless._internal.pytorch.dtensors import local
from coxless._internal.pytorch.private import buffers_of
from coxless._internal.state.originals import IN_PLACE, Originals, Places
from coxless._internal.state.placement import ON_DEVICE, moved, paths_on_device
from coxless._internal.state.scaler import Scaler
from coxless._internal.state.values import KeptValues, Values
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.digests import WHOLE, is_small, sampled_digest, slices_of, weights_digest
from coxless._internal.trees.packing import pack
from coxless._internal.trees.pieces import has_nan
from coxless._internal.trees.subclasses import copy_inner, has_inner, plain_tensors
from coxless.errors import StateMismatchError
from coxless.training.divergence.schedule import Schedule
from coxless.training.group.gradients import all_finite
from coxless.training.state.attributes.held import ModuleAttributes
from coxless.training.state.buffers import Snapshot, all_buffer_slots, not_persistent, put_buffers, unique_buffer_slots
from coxless.training.state.contents import Contents
from coxless.training.state.optimizer_attributes import note_original_numbers
from coxless.training.state.optimizer_state import load_state, load_weights, state_of
from coxless.training.state.param_groups import note_original_options
from coxless.training.state.portable import Portability
from coxless.training.state.rate_functions import RATE_FUNCTIONS, add_functions, repetitions
from coxless.training.state.several import Optimizers, Schedulers, optimizers_of, schedulers_of, step_schedulers
from coxless.training.state.structure import Structure, cheap_key, loose_parameters, parameter_names, structure_of

logger = logging.getLogger(__name__)

SCALER = "scaler"
"""The name under which the gradient scaler is registered."""
_GRAD_DTYPES = {str(each): each for each in (None, *vars(torch).values()) if isinstance(each, torch.dtype | None)}
_COPIES = (
    "the state is of coxless 0.7.0 or earlier, so its kept lists, dictionaries and tensors are now copies of those "
    "that the script has given: use them only through the object that keep() returns"
)


class Stateful(Protocol):
    """An object with `state_dict` and `load_state_dict`, which `DataParallel.register` accepts."""

    def state_dict(self) -> dict[str, Any]:
        """Returns the object's state: numbers, strings, tensors, and containers of them."""

    def load_state_dict(self, state_dict: dict[str, Any]) -> Any:
        """Loads a state that `state_dict` has returned."""


class TrainingState:
    """One rank's model, optimizer, scheduler, global step, and what `DataParallel.keep` and `register` have added."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Optimizers,
        scheduler: LRScheduler | Schedulers | None,
        scaler: Scaler | None = None,
        settings: Mapping[str, object] = MappingProxyType({}),
    ) -> None:
        """Wraps the model, optimizer, scheduler and gradient scaler as a training state at global step 0.

        `settings` has the communication options by name, such as the bucket size. They must be equal on all ranks.
        """
        self.model = model
        self.optimizer: Any = optimizer
        self.scheduler: Any = scheduler
        self.scaler = scaler
        self._settings = settings
        self.registered: dict[str, Stateful] = {} if scaler is None else {SCALER: scaler}
        self.uncompared: set[str] = set()
        """The names of the registered objects whose states the ranks do not compare."""
        self.position = 0
        """The global step. Each update advances it, by default by 1."""
        self.stamp = ""
        """The ID of the last update. A global step that is repeated from an earlier state gets another ID."""
        self.values: Values = KeptValues()
        self.originals = Originals()
        """The lists, dictionaries and tensors that the script has given to `keep`."""
        self._loaded_in_place: Places = {}
        self.seed: int | None = None
        """The seed of the RNGs during the optimizer's step: torch's initial seed on the rank that began the job."""
        self.reported: Mapping[str, Any] = {}
        """The last update's `step.report` numbers, combined by `totals_of`. It is replaced, never changed in place."""
        self.samples = ""
        """A description of the last update's data source."""
        self._earlier = ""
        """The data source of a state that was loaded, until the next update."""
        self._structure: tuple[object, Structure, tuple[int, int]] | None = None
        self._checked: object = None
        self._portability = Portability()
        self.contents = Contents(model)
        self.attributes = ModuleAttributes(model)
        self._buffers: Snapshot | None = None
        self.schedule = Schedule()
        """Says when the ranks compare which part of their weights."""
        for each in optimizers_of(optimizer):
            note_original_options(each)
            note_original_numbers(each)

    def parameters(self) -> list[nn.Parameter]:
        """Returns the optimizer's parameters, including frozen ones. Of a sharded model, returns this rank's shards."""
        return self.optimized()

    def optimized(self) -> list[nn.Parameter]:
        """Returns the optimizer's parameters in its order, including frozen ones. Sharded ones stay DTensors."""
        return [parameter for group in self.optimizer.param_groups for parameter in group["params"]]

    def schedulers(self) -> list[object]:
        """Returns the schedulers, and the registered objects, which may be some."""
        return [*schedulers_of(self.scheduler), *self.registered.values()]

    def register(self, name: str, thing: Stateful) -> None:
        """Adds `thing` to the training state under `name`, so that it is rolled back, transferred and checkpointed."""
        self.registered[name] = thing
        note_original_options(thing)
        note_original_numbers(thing)

    def keep(self, initial: dict[str, Any]) -> None:
        """Adds these values to the training state. One that was loaded before wins over its initial value."""
        self.values._declare(initial)
        self.originals.add(initial)
        present = self.values.state_dict()
        self._fill({name: present[name] for name, each in initial.items() if present[name] is not each})

    def values_in_place(self) -> Places:
        """Returns where the kept values still contain objects that the script has given to `keep`."""
        return self.originals.places(self.values.state_dict())

    def load_values(self, values: Mapping[str, Any], in_place: Places) -> None:
        """Loads the `DataParallel.keep` values, into the objects of the script that `in_place` names.

        A value that `values` lacks gets its initial one.
        """
        lacking = self.values.state_dict().keys() - values.keys()
        self._loaded_in_place = {**in_place, **self.originals.initial_places(lacking)}
        self.values.load_state_dict(dict(values))
        self._fill(self.values.state_dict())

    def _fill(self, loaded: dict[str, Any]) -> None:
        vars(self.values).update(self.originals.filled(loaded, self._loaded_in_place, self._shares_a_weight()))

    def _shares_a_weight(self) -> Callable[[object], bool]:
        """Returns a test for a tensor in the memory of a parameter or buffer, into which no kept value may load."""
        weights = cache(lambda: {storage_of(each) for each in self.weights()} - {0})
        return lambda each: isinstance(each, Tensor) and storage_of(each) in weights()

    @property
    def device(self) -> torch.device:
        """The model's device: that of its first parameter which is not on the CPU, or else the CPU."""
        return next((each.device for each in self.model.parameters() if not each.is_cpu), torch.device("cpu"))

    def buffers_now(self) -> Snapshot:
        """Returns a snapshot of the model's buffers. The next call overwrites it, unless a state was loaded since."""
        if self._buffers is None:
            self._buffers = Snapshot(self.contents)
        else:
            self._buffers.take()
        return self._buffers

    def note_data_source(self, samples: str) -> None:
        """Records `samples`, a description of this step's dataset. An empty one is ignored.

        Warns if the training state was just loaded, and had been trained with another dataset.
        """
        if not samples:
            return
        earlier, self._earlier, self.samples = self._earlier, "", samples
        older = samples.partition(", fingerprint ")[0], re.sub(r"(?<=[0-9a-f])_[0-9a-f]{8}", "", samples)
        if earlier not in ("", samples, *older):  # older states have no fingerprint, or only its first part
            logger.warning(
                "the training came to position %d with %s, and goes on with %s. So the rest of this pass is not what "
                "was left of it: some samples come twice in it, and others do not come. The passes after it are whole",
                self.position,
                earlier,
                samples,
            )

    def apply(self, total: float, metric: float | None, positions: int = 1) -> None:
        """Steps the optimizer and the scheduler with the present gradients, and advances the global step.

        Args:
            total: The denominator of the gradients' weighted mean. With 0, optimizer and scheduler do not step.
            metric: The argument for `ReduceLROnPlateau.step`. With None, such a scheduler does not step.
            positions: How much the global step advances.
        """
        if total > 0:
            optimizers = optimizers_of(self.optimizer)
            if self.scaler is not None:
                self.scaler.step(optimizers)
            else:
                for optimizer in optimizers:
                    optimizer.step()
            step_schedulers(self.scheduler, metric)
            self._portability.updates += 1
        elif self.scaler is not None:
            self.scaler.skip()
        self.position += positions

    # -- saving and loading

    def model_state(self) -> dict[str, Any]:
        """Returns the model's state dict."""
        return self.model.state_dict()  # type: ignore[no-any-return]

    def load_model(self, state: Mapping[str, Any], **options: bool) -> None:
        """Loads a state dict from `model_state` into the model. `options` go to the model's `load_state_dict`."""
        load_weights(self.model, state, **options)

    def state_dict(self) -> dict[str, Any]:
        """Returns the whole training state, as a checkpoint holds it. Its tensors are not copies."""
        values = self.values.state_dict()
        names = parameter_names(self.model, self.optimizer)
        firsts = repetitions(self.schedulers())
        state = {
            "position": self.position,
            "model": self.model_state(),
            "optimizer": state_of(self.optimizer),
            "scheduler": None if self.scheduler is None else self.scheduler.state_dict(),
            # What the training changes, but the model's state dict leaves out.
            "buffers": not_persistent(self.model),
            "parameters": {name: p.detach() for name, p in loose_parameters(self.model, self.optimizer).items()},
            "groups": self._groups(),
            "trained": {names[id(p)]: p.requires_grad for p in (*self.model.parameters(), *self.optimized())},
            **({"grad_dtypes": kinds} if (kinds := self._grad_dtypes(names)) else {}),
            **({RATE_FUNCTIONS: firsts} if any(len(each) > 1 for each in firsts) else {}),
            "modes": {name: module.training for name, module in self.model.named_modules()},
            **self.attributes.state_dict(),
            "seed": self.seed,
            "registered": {name: state_of(thing) for name, thing in self.registered.items()},
            "samples": self.samples,
            "reported": dict(self.reported),
            **({"values": values, IN_PLACE: self.values_in_place()} if values else {}),
        }
        if self.device.type != "cpu":
            state[ON_DEVICE] = paths_on_device(self._placeless(state))
        return state

    def _grad_dtypes(self, names: Mapping[int, str]) -> dict[str, str]:
        """Returns the `grad_dtype` of each of the optimizer's parameters that has another one than its dtype."""
        return {names[id(p)]: str(p.grad_dtype) for p in self.optimized() if p.grad_dtype != p.dtype}

    def _placeless(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the buffers, the registered objects' states and the `DataParallel.keep` values of a state dict.

        Their tensors may have no counterpart on this rank, so a load cannot infer which device they belong on.
        """
        parameters = {name for name, _ in self.model.named_parameters(remove_duplicate=False)}
        held = {**state["model"], **state.get("buffers", {})}
        buffers = {name: each for name, each in held.items() if name not in parameters and isinstance(each, Tensor)}
        return {"buffers": buffers, "registered": state.get("registered", {}), "values": state.get("values", {})}

    def _placed(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the buffers, registered objects' states and `DataParallel.keep` values of a state dict, for loading.

        If this rank's model is on a GPU, the tensors that were saved from a GPU move there. If the state dict does not
        say which those are, all buffers move.
        """
        parts, device = self._placeless(state), self.device
        if device.type == "cpu":
            return parts
        if ON_DEVICE not in state:  # of a model on the CPU, or of an earlier version
            return parts | {"buffers": moved(parts["buffers"], [f"[{name!r}]" for name in parts["buffers"]], device)}
        placed: dict[str, Any] = moved(parts, state[ON_DEVICE], device)
        return placed

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a result of `state_dict`, first adding the buffers and parameter groups that this rank lacks.

        Raises StateMismatchError if the parameter groups still differ, and KeyError if `state` has an object that is
        not registered here. After an error, the state may be partly loaded.
        """
        self.attributes.load(state, self.device)
        # First the buffers that have grown and the added parameter groups, since the loads below would refuse them.
        held = {**state["model"], **state.get("buffers", {})}
        self._add_buffers(state, held)
        placed = self._placed(state)
        put_buffers(self.model, placed["buffers"])
        self._add_groups(state)
        self._check_groups(state.get("groups"))
        self.load_model(state["model"])
        loose = loose_parameters(self.model, self.optimizer)
        with torch.no_grad():
            for name, value in state.get("parameters", {}).items():
                if not copy_inner(loose[name], value):
                    loose[name].copy_(value)
        names = parameter_names(self.model, self.optimizer)
        saved = {**state["model"], **state.get("parameters", {})}
        keep_dtypes = all(saved.get(names[id(p)], p).dtype == p.dtype for p in self.optimized())
        load_state(self.optimizer, state["optimizer"], keep_dtypes=keep_dtypes)
        trained = state.get("trained", {})
        for parameter in (*self.model.parameters(), *self.optimized()):
            parameter.requires_grad_(trained.get(names[id(parameter)], parameter.requires_grad))
        for parameter in self.optimized() if "grad_dtypes" in state else ():
            kind = state["grad_dtypes"].get(names[id(parameter)], str(parameter.dtype))
            if kind != str(parameter.grad_dtype):
                parameter.grad, parameter.grad_dtype = None, _GRAD_DTYPES[kind]
        modes = state.get("modes", {})
        for name, module in self.model.named_modules():
            module.training = modes.get(name, module.training)  # `train()` would recurse, and may change weights
        if state.get("seed") is not None:
            self.seed = state["seed"]
        add_functions(self.schedulers(), state.get(RATE_FUNCTIONS, []))
        if self.scheduler is not None:
            self.scheduler.load_state_dict(state["scheduler"])
        for name, value in placed["registered"].items():
            if name not in self.registered:
                raise KeyError(
                    f"the state has something registered as {name!r}, and here is nothing of that name: register it "
                    "first"
                )
            load_state(self.registered[name], value, keep_dtypes=keep_dtypes)
        self.reported = state.get("reported", {})
        self.samples = self._earlier = state.get("samples", "")
        self.position = int(state["position"])
        replaced = {name: each for name, each in self.values.state_dict().items() if name in placed["values"]}
        if IN_PLACE not in state and self.originals.places(replaced):
            logger.warning(_COPIES)
        self.load_values(placed["values"], state.get(IN_PLACE, {}))  # last, since `state` may be a kept value itself
        self._buffers = None  # a new snapshot is made next, so holders of the old one keep its values
        self.invalidate_structure()

    def _add_buffers(self, state: Mapping[str, Any], held: Mapping[str, Any]) -> None:
        """Registers in the model, as None, the buffers that only the state dict `state` has, so that they can load.

        An example is a table that a forward pass creates on demand. `held` is `state["model"]` merged with
        `state["buffers"]`, the non-persistent buffers.
        """
        known = {
            *self.model.state_dict(),
            *state.get("trained", held),
            *(name for name, *_ in all_buffer_slots(self.model)),
        }
        modules = dict(self.model.named_modules())
        for name, value in held.items():
            prefix, _, last = name.rpartition(".")
            if name not in known and isinstance(value, Tensor) and prefix in modules:
                modules[prefix].register_buffer(last, None, persistent=name in state["model"])

    def _add_groups(self, state: Mapping[str, Any]) -> None:
        """Adds to the optimizer each parameter group that only `state` has, if the model has all its parameters."""
        named = dict(self.model.named_parameters())
        groups = iter(state.get("groups", []))
        several = isinstance(self.optimizer, Optimizers)
        for number, optimizer in enumerate(optimizers_of(self.optimizer)):
            held = state["optimizer"][str(number)] if several else state["optimizer"]
            saved = held.get("param_groups") if isinstance(held, Mapping) else None  # a wrapper may have its own format
            for names in list(islice(groups, len(saved or optimizer.param_groups)))[len(optimizer.param_groups) :]:
                if all(name in named for name in names):
                    optimizer.add_param_group({"params": [named[name] for name in names]})

    def _groups(self) -> list[list[str]]:
        """The names of the parameters in each group of the optimizer."""
        names = parameter_names(self.model, self.optimizer)
        return [[names[id(p)] for p in group["params"]] for group in self.optimizer.param_groups]

    def _check_groups(self, groups: list[list[str]] | None) -> None:
        """Raises StateMismatchError unless the optimizer's parameter groups have the parameter names in `groups`.

        The order counts, since optimizers save their state by index. None skips the check.
        """
        own = self._groups()
        for number, (here, there) in enumerate(zip_longest(own, own if groups is None else groups)):
            if here != there:
                raise StateMismatchError(
                    f"the optimizer has other parameters than the state, or another order of them: group {number} is "
                    f"{_some(here)} here, and {_some(there)} there"
                )

    # -- structure and checksums

    def structure(self) -> Structure:
        """Returns a description of the model and optimizer (names, dtypes, shapes) that the ranks compare."""
        return self._described()[1]

    def last_structure(self) -> Structure:
        """Returns the last result of `structure`, without looking for changes, unless `invalidate_structure` came."""
        return self.structure() if self._structure is None else self._structure[1]

    def fingerprints(self) -> tuple[int, int]:
        """Returns two 64-bit hashes of the set-up of model and optimizer, for the ranks to compare. They are cached.

        The first covers what must match before a rank loads another's state dict: the parameters' dtypes and shapes,
        the classes of optimizer, scheduler and registered objects, and the communication options. The second covers
        what that load can change: which parameters are frozen, the parameter groups, the buffers' dtypes and shapes.
        """
        return self._described()[2]

    def invalidate_structure(self) -> None:
        """Drops the cached description of model and optimizer, so that `structure` and `fingerprints` compute it anew.

        Call it if a parameter that the optimizer does not have may have changed: the cache's key misses that.
        """
        self._structure = None

    def _described(self) -> tuple[object, Structure, tuple[int, int]]:
        key = cheap_key(self.contents.buffers(), self.optimizer, self.registered)
        if self._structure is None or self._structure[0] != key:
            structure = structure_of(self.model, self.optimizer, self.scheduler, self.registered, self._settings)
            self._structure = (key, structure, structure.digests())
        return self._structure

    def weights(self) -> list[Tensor]:
        """Returns the tensors whose checksums the ranks compare: all parameters and buffers."""
        return list(self.named_weights().values())

    def named_weights(self) -> dict[str, Tensor]:
        """Returns all parameters and buffers by name."""
        buffers = {name: buffers_of(module)[own] for name, module, own in unique_buffer_slots(self.model)}
        return dict(self.model.named_parameters()) | buffers | loose_parameters(self.model, self.optimizer)

    def weights_digest(self) -> int:
        """Returns a 64-bit checksum of all parameters and buffers."""
        return weights_digest(self.weights(), by_torch=self.schedule.by_torch)

    def sampled_digest(self) -> int:
        """Returns a 64-bit checksum of the parameters and buffers. Above 16 MiB in all, it reads only their starts."""
        return sampled_digest(self.weights(), by_torch=self.schedule.by_torch)

    def due_digest(self, every: int, *, whole: bool = False) -> int:
        """Returns the checksum of parameters and buffers that the ranks compare in this step, or 0 if none is due.

        Up to 16 MiB in all, everything is due once in `every` global steps, and `whole` is ignored. In a larger model,
        each eighth of each tensor is due once in `every` steps, at staggered steps, and `whole` makes all due now.
        First move `self.schedule` on to the present global step. It too can ask for a full comparison.
        """
        if not (whole or self.schedule.slices(every)):
            return 0
        weights = self.weights()
        self.schedule = self.schedule.sized(small=is_small(weights), whole=whole)
        slices = self.schedule.slices(every)
        return weights_digest(weights, slices, by_torch=self.schedule.by_torch) if slices else 0

    def first_nan(self, slices: int = WHOLE) -> str | None:
        """Returns the name of a trained parameter that contains a NaN, or None. Infinity is legal, as in masks.

        `slices` is a bit mask that selects which eighths of each tensor are searched, by default all.
        """
        trained = [parameter for parameter in self.optimized() if parameter.requires_grad]
        if self.device.type != "cpu" and all_finite(map(local, trained)):  # one wait, and few kernels
            return None
        # `isnan` needs a byte for each element. A sum needs none, and is finite only if all values are.
        plain = [(each, own) for each in trained for own in plain_tensors(local(each)) if own.element_size() > 1]
        sums = [(each, view, view.sum()) for each, own in plain for view in slices_of(own, slices)]
        found = next((each for each, view, total in sums if not cmath.isfinite(total.item()) and has_nan(view)), None)
        return None if found is None else parameter_names(self.model, self.optimizer)[id(found)]

    def _check_portable(self) -> None:
        if self._portability.is_due:
            things = [*optimizers_of(self.optimizer), *self.registered.values()]
            others: dict[str, object] = {}
            for name, each in self.registered.items():
                with suppress(Exception):  # `check` reports it
                    others[f"what is registered as {name!r}"] = (
                        None if isinstance(each, nn.Module) else each.state_dict()
                    )
            weights = [each for each in self.weights() if has_inner(each)]  # the others are loaded in place
            others |= {"a kept value": self.values.state_dict(), "the model": weights}
            self._portability.check([each for each in things if isinstance(each, Optimizer)], others)

    def check(self) -> None:
        """Raises TypeError if the training state cannot be serialized, as a transfer or a checkpoint requires.

        To be cheap in each step, it checks only in the first call, and when the cached `fingerprints` or the number of
        the optimizer's state entries differ from those in the last call. After this process's first updates it also
        raises LoopRuleError if a transfer or a resume would alter the state.
        """
        entries = self.optimizer.state.values()
        known = self.fingerprints() if self._structure is None else self._structure[2]
        key = (known, len(entries), sum(map(len, entries)))
        if key != self._checked:
            self._checked = key
            pack(self.state_dict())
        self._check_portable()


def _some(names: list[str] | None) -> str:
    return "missing" if names is None else ", ".join(names[:4]) + (", …" if len(names) > 4 else "")
