"""The large state that all replicas share: parameters, and what the optimizers keep for them."""

from __future__ import annotations

import cmath
from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from coxless.errors import StateMismatchError
from coxless.training.elastic.buffers import is_probe, local
from coxless.training.elastic.sharded.shards import LOCAL, from_shards, is_dtensor, is_shard, to_shards
from coxless.training.elastic.tracked.parts.parameters import Parameters, parameters_of
from coxless.training.elastic.tracked.parts.things import Things
from coxless.training.elastic.tracked.parts.trees import copied, mapped
from coxless.training.elastic.tracked.parts.undo import Plan, Unchanged, Undo
from coxless.training.elastic.unwinding import TornSavepointError
from coxless.training.group.bucket import with_strides_of
from coxless.training.state.delta.rooms import copy_of, copy_on_write, taken_over

SMALL = 64 << 20
"""Bytes of parameters. Up to here memory is no concern: they are copied at the savepoint, so nothing can tear it."""
OBJECTS = "(objects)"
"""Among the parameters of the shared state: a digest of the large objects, so that the ranks compare those, too."""
_TRAINS = attrgetter("requires_grad")
_EARLY = 4
"""So many savepoints copy what may be written, and take checksums of all, because no write has been seen yet."""


class Layout(NamedTuple):
    """What savepoints share until a tensor or its role changes. The sets have ids."""

    signature: object
    held: list[Any]
    """What the signature has the ids of, so that no other object gets one of them."""
    parameters: dict[str, Tensor]
    states: dict[str, dict[Any, Any]]
    plan: Plan
    trained: set[int]
    moments: set[int]
    exposed: set[int]
    """Not trained, but cheap to copy or likely to be written. The frozen part of a large model is not among them."""


class Weights(Parameters):
    """Decides which parameters a savepoint copies, and restores them."""

    def __init__(self, things: Things, replica_size: int) -> None:
        """Raises StateMismatchError for a sharding that no other replica can replace."""
        self._replica_size = replica_size
        self.written: set[str] = set()
        """The parameters that the script writes outside of the optimizer's step."""
        self._layout: Layout | None = None
        self.count = 0
        """The savepoints so far. For a large model, those of the job's earlier entries count: see `go_on_from`."""
        self._kept = 0
        self._unchanged: Unchanged | None = None
        super().__init__(things)
        to_shards(self.parameters, replica_size=replica_size)

    def find(self) -> None:
        """Look again which parameters there are."""
        super().find()
        self._followers = {key for own in self._owners.values() if own.isdisjoint(self._optimized) for key in own}
        """The parameters of modules that nothing optimizes, such as an average of the model."""
        self._sizes = {id(each): local(each).nbytes for each in self.parameters.values()}

    def refresh(self, *, thoroughly: bool) -> None:
        """Call `find` if it may be needed."""
        optimized = set(map(id, chain.from_iterable(map(parameters_of, self._things.optimizers.values()))))
        if thoroughly or is_probe(self._kept) or optimized != self._optimized:
            self.find()

    def keep(self, *, boundary: bool) -> KeptWeights:
        """Note the present values. What was kept before is void.

        Args:
            boundary: The code that follows is no training step, and may write anything.
        """
        (signature, held), known, self._unchanged = self._signature(), self._unchanged, None
        if self._layout is None or signature is None or signature != self._layout.signature:
            self._layout = known = None  # its copies are freed first
            self._layout = self._lay_out(signature, held)
        plan, early = self._layout.plan, self.count < _EARLY
        undo = Undo(plan, () if boundary else plan.probed(self.count, everything=early), known)
        if early:
            undo.copy(self._layout.exposed, to_host=True)
        self._kept += 1
        kept = KeptWeights(self._layout, undo, self._replica_size)
        if boundary:
            kept.before_anything()
        return kept

    def go_on_from(self, count: int) -> None:
        """So many savepoints of this job have looked for writes, so `written` is known. A small model looks again."""
        if self._size(self.names) > SMALL:
            self.count = count

    def _signature(self) -> tuple[object, list[Any]]:
        """None for a state with containers in it, which may change inside."""
        parameters = list(self.parameters.values())
        states = [getattr(each, "state", {}) for each in self._things.optimizers.values()]
        entries = list(chain.from_iterable(state.values() for state in states))
        if not set(map(type, entries)) <= {dict}:
            return None, []
        values = list(chain.from_iterable(map(dict.values, entries)))
        kinds = set(map(type, values))
        if not all(issubclass(kind, Tensor | int | float | None) for kind in kinds):
            return None, []
        tensors = parameters + (values if kinds <= {Tensor} else [each for each in values if isinstance(each, Tensor)])
        if not set(map(type, tensors)) <= {Tensor, nn.Parameter}:
            tensors = list(map(local, tensors))
        held = [*parameters, *chain.from_iterable(states), *values]
        roles = list(map(_TRAINS, parameters)), self._optimized, set(self.written), list(self.parameters)
        return (list(map(id, held)), list(map(len, entries)), list(map(Tensor.data_ptr, tensors)), roles), held

    def _lay_out(self, signature: object, held: list[Any]) -> Layout:
        parameters, moments = self.parameters, list[Tensor]()
        states = {name: self._state_of(each, moments.append) for name, each in self._things.optimizers.items()}
        trained = {id(each) for each in parameters.values() if each.requires_grad} & self._optimized
        frozen, of_moments = self.names.keys() - trained, set(map(id, moments))
        at_once = {id(parameters[name]) for name in self.written if name in parameters}
        if self._size(trained) <= SMALL:
            at_once |= trained | of_moments
        plan = Plan([*parameters.values(), *moments], at_once, self.names)
        exposed = frozen if self._size(frozen) <= SMALL else self._followers
        return Layout(signature, held, parameters, states, plan, trained, of_moments, exposed)

    def learn(self, kept: KeptWeights) -> None:
        """Copy from now on what the script has written since that savepoint, unless it was copied for that reason."""
        keys = kept.undo.torn() if kept.past_boundary else kept.undo.written()
        self.written |= {self.names[key] for key in keys if key in self.names}
        self._unchanged = kept.undo.unchanged() if self.count < _EARLY else None

    def not_a_number(self) -> str | None:
        """The name of a trained parameter that has a NaN."""
        trained = ((name, each) for name, each in self.parameters.items() if each.requires_grad and not each.is_meta)
        return next((name for name, each in trained if _has_nan(local(each).detach())), None)

    def _size(self, keys: Iterable[int]) -> int:
        return sum(map(self._sizes.__getitem__, keys))

    def _state_of(self, optimizer: Optimizer, note: Callable[[Tensor], None]) -> dict[Any, Any]:
        """Its containers are new, and its tensors are not."""

        def noted(tensor: Tensor) -> Tensor:
            note(tensor)
            return tensor

        return {
            self.names[id(key)] if isinstance(key, Tensor) else (key,): mapped(entries, noted)
            for key, entries in getattr(optimizer, "state", {}).items()
            if not isinstance(key, Tensor) or id(key) in self.names
        }

    def receivable(self) -> dict[str, Tensor]:
        """The parameters that a transfer may fill. Shards have come before the entry."""
        self.find()
        return {name: each for name, each in self.parameters.items() if not is_dtensor(each)}

    def load_parameters(self, shared: Mapping[str, Any], *, strict: bool) -> None:
        """Restore the parameters. Unless strict, leave out those that do not fit: the script may yet change them.

        Raises:
            StateMismatchError: They do not fit.
        """
        self.find()
        saved = {name: each for name, each in shared["model"].items() if name != OBJECTS}
        self.written = set(shared["written"])
        mine = {name: _look(each) for name, each in self.parameters.items()}
        theirs = {name: _look(each) for name, each in saved.items()}
        if strict and (unfit := [name for name in mine | theirs if mine.get(name) != theirs.get(name)]):
            raise StateMismatchError(
                f"the state does not fit the tracked objects: the parameter {unfit[0]!r} is "
                f"{theirs.get(unfit[0], 'missing')} there and {mine.get(unfit[0], 'missing')} here. Build the same "
                "model in each call, or start with an empty checkpoint folder"
            )
        for name, parameter in self.parameters.items():
            if mine[name] == theirs.get(name):
                local(parameter).detach().copy_(local(from_shards(saved[name], like=parameter)))

    def load_optimizers(self, shared: Mapping[str, Any], *, last: bool = False) -> None:
        """Restore the optimizers' state for the parameters that are in their groups now.

        Args:
            shared: The savepoint. What the script writes afterwards does not reach it, unless this is the last load.
            last: The savepoint is not needed any more, so the optimizers take over its large tensors.
        """
        for name, optimizer in self._things.optimizers.items():
            if not hasattr(optimizer, "state"):
                continue
            own = {self.names.get(id(parameter)): parameter for parameter in parameters_of(optimizer)}
            optimizer.state.clear()
            # An optimizer with a `load_state_dict` of its own is loaded once more, by code that may write anything.
            take = copy_of if name in self._things.others else taken_over if last else copy_on_write
            for key, entries in shared["optimizer"][name].items():
                if isinstance(key, tuple):
                    optimizer.state[key[0]] = copied(entries)
                elif key in own and _look(own[key]) == _look(shared["model"][key]):
                    optimizer.state[own[key]] = _placed(entries, own[key], shared["layouts"][name].get(key, {}), take)


class KeptWeights:
    """Parameters and optimizer state at a savepoint."""

    def __init__(self, layout: Layout, undo: Undo, replica_size: int) -> None:
        self._layout, self.undo, self._replica_size = layout, undo, replica_size
        self._parameters, self._states = layout.parameters, layout.states
        self.past_boundary = False

    def before_step(self, optimizer: Optimizer) -> None:
        """Copy what the optimizer is about to write."""
        own = (id(each) for each in parameters_of(optimizer) if each.requires_grad or each.grad is not None)
        self.undo.announce(chain(own, self._layout.moments))

    def before_load(self, module: nn.Module) -> None:
        """Copy what `load_state_dict` is about to write."""
        sharded = any(map(is_dtensor, self._parameters.values()))  # FSDP2 may show other parameters than it writes
        self.undo.announce(map(id, self._parameters.values() if sharded else module.parameters()), to_host=True)

    def before_anything(self) -> None:
        """Copy all that is trained. It goes to the host, because forward passes may follow."""
        self.past_boundary = True
        self.undo.announce(self._layout.trained | self._layout.moments, to_host=True)
        self.undo.copy(self._layout.exposed, to_host=True)

    def state_dict(self) -> dict[str, Any]:
        """Raises TornSavepointError if the script has overwritten something that was not copied."""
        if torn := self.undo.torn():
            names = [repr(name) for name, each in self._parameters.items() if id(each) in torn]
            what = f"the parameter {names[0]}" if names else "the state of an optimizer"
            raise TornSavepointError(
                f"the script has written {what} outside of optimizer.step() and load_state_dict(), for the first "
                "time, and a fault came before the next savepoint"
            )
        layouts = {
            name: {key: _layouts(entries, self._parameters[key]) for key, entries in state.items() if type(key) is str}
            for name, state in self._states.items()
        }
        model, states = mapped((self._parameters, self._states), self._old)
        return {"model": model, "optimizer": states, "layouts": layouts}

    def _old(self, tensor: Tensor) -> Any:
        value = self.undo.value(tensor)
        return to_shards(tensor, replica_size=self._replica_size) | {LOCAL: value} if is_dtensor(tensor) else value


def _look(value: Any) -> str:
    dtype, shape = (value[LOCAL].dtype, value["shape"]) if is_shard(value) else (value.dtype, value.shape)
    return f"{str(dtype).removeprefix('torch.')} {[*shape]}"


def _layouts(entries: Any, parameter: Tensor) -> dict[str, str]:
    """The entries that lie otherwise than their parameter. A transfer makes all row-major, and on the CPU."""
    layouts = {}
    for key, value in entries.items() if isinstance(entries, dict) else ():
        if isinstance(value, Tensor) and value.device != parameter.device:
            layouts[key] = "cpu"
        elif isinstance(value, Tensor) and value.shape == parameter.shape and value.stride() != parameter.stride():
            layouts[key] = "row-major"
    return layouts


def _has_nan(tensor: Tensor) -> bool:
    """`isnan` needs a byte for each element. A sum needs none, and is finite only if all values are."""
    return not cmath.isfinite(tensor.sum().item()) and bool(tensor.isnan().any())


def _placed(entries: Any, parameter: Tensor, layouts: Mapping[str, str], take: Callable[[Tensor, Any], Tensor]) -> Any:
    """A parameter's state, laid out as it was: fused kernels pair elements by their place in memory."""

    def place(value: Any, layout: str | None) -> Any:
        value = mapped(value, lambda each: take(each, "cpu" if layout == "cpu" else parameter.device))
        if isinstance(value, Tensor) and layout is None and value.shape == parameter.shape:
            return with_strides_of(local(parameter), value)
        return from_shards(value, like=parameter)

    if not isinstance(entries, dict) or is_shard(entries):
        return place(entries, None)
    return {key: place(value, layouts.get(key)) for key, value in entries.items()}
