"""The training state of a sharded model. Whatever reads it gets this rank's shards, as plain tensors."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from coxless._internal.pytorch.dtensors import is_dtensor, local, offsets_of, start_of, with_local
from coxless.errors import StateMismatchError
from coxless.training.restart.resharding import SHARD, Cut, Shard
from coxless.training.sharded.layout import Layout
from coxless.training.state.contents import Contents
from coxless.training.state.optimizer_state import load_weights
from coxless.training.state.several import Optimizers, optimizers_of
from coxless.training.state.structure import Structure
from coxless.training.state.training_state import Stateful, TrainingState


class _Shard(nn.Parameter):  # type: ignore[misc]  # torch's types are not followed
    """A plain parameter that shares its memory and its gradient with this rank's shard of a DTensor."""

    whole: Any
    memory: Tensor

    @property
    def grad(self) -> Tensor | None:
        return None if (gradient := self.whole.grad) is None else local(gradient)

    @grad.setter
    def grad(self, gradient: Tensor | None) -> None:
        wrap = with_local if gradient is None or gradient.dtype == self.whole.dtype else _like
        self.whole.grad = None if gradient is None else wrap(self.whole, gradient)

    @property
    def grad_dtype(self) -> Any:
        return self.whole.grad_dtype

    def register_post_accumulate_grad_hook(self, hook: Callable[[Tensor], None]) -> Any:
        return self.whole.register_post_accumulate_grad_hook(lambda _: hook(self))


class _ShardedContents(Contents):
    def __init__(self, model: nn.Module) -> None:
        super().__init__(model)
        self._shards: dict[int, _Shard] = {}

    def parameters(self) -> dict[str, nn.Parameter]:
        return {name: self.shard_of(each) for name, each in super().parameters().items()}

    def shard_of(self, parameter: Tensor) -> Tensor:
        """Return a plain parameter that aliases this rank's shard of a DTensor. A plain tensor is returned as it is.

        The same object is returned for as long as the DTensor keeps its local tensor.
        """
        if (memory := local(parameter)) is parameter:
            return parameter
        shard = self._shards.get(id(parameter))
        if shard is None or shard.memory is not memory:
            shard = self._shards[id(parameter)] = _Shard(memory.detach(), requires_grad=False)
            shard.whole, shard.memory = parameter, memory
        return shard.requires_grad_(parameter.requires_grad)


class ShardedState(TrainingState):
    """One rank's shard of the model and of the optimizer, with the rest of the training state."""

    contents: _ShardedContents

    def __init__(self, layout: Layout, index: int, size: int, *arguments: Any) -> None:
        """Wrap the state of a model that is sharded as in `layout`, so that only shard `index` of `size` is saved.

        `arguments` are for `TrainingState`: the model, the optimizer, the scheduler and so on.
        """
        super().__init__(*arguments)
        self._layout, self._index, self._size, self.contents = layout, index, size, _ShardedContents(self.model)

    def keep(self, initial: dict[str, Any]) -> None:
        """Adds these values to the training state. Raises TypeError if one has a DTensor."""
        _refuse_dtensors(initial, "values")
        super().keep(initial)

    def parameters(self) -> list[nn.Parameter]:
        """Returns the shards of the optimizer's parameters."""
        return list(map(self.contents.shard_of, self.optimized()))

    def named_weights(self) -> dict[str, Tensor]:
        """Returns the shards of all parameters, and the buffers, by name."""
        return {name: local(each) for name, each in super().named_weights().items()}

    def complete_gradients(self) -> bool:
        """Redistributes each DTensor gradient to the placements of its parameter, and returns whether any needed that.

        Sequence parallelism does, since it leaves partial sums. This may be a collective.
        """
        partial = [
            each for each in self.optimized() if is_dtensor(each.grad) and each.grad.placements != each.placements
        ]
        for each in partial:
            each.grad = each.grad.redistribute(placements=each.placements)
        return bool(partial)

    def _described(self) -> tuple[object, Structure, tuple[int, int]]:
        before, described = self._structure, super()._described()
        if described is not before and self._layout.is_gathered:  # a backward hook has asked: do not cache that
            self._structure = None
        return described

    def register(self, name: str, thing: Stateful) -> None:
        """Adds `thing` to the training state under `name`, so that it is rolled back, transferred and checkpointed.

        If its state dict has DTensors at the top level, as an EMA's may, only this rank's shards are saved and sent.
        """
        self._layout.follow(thing)
        state = thing.state_dict()
        is_sharded = isinstance(state, Mapping) and any(map(is_dtensor, state.values()))
        super().register(name, _Sharded(thing) if is_sharded else thing)

    def model_state(self) -> dict[str, Any]:
        """Returns the model's state dict, with this rank's shards."""
        return _Sharded(self.model).state_dict()

    def load_model(self, state: Mapping[str, Any], **options: bool) -> None:
        """Loads a model state dict that has this rank's shards. `options` go to the model's `load_state_dict`."""
        _Sharded(self.model).load_state_dict(state, **options)

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's shard of the training state, with plain tensors in place of DTensors.

        Raises TypeError for a DTensor that could not be loaded again, such as optimizer state with its own layout.
        """
        self._layout.reshard()
        state, moments = super().state_dict(), []
        for place, parameter, entries in self._optimizer_entries(state):
            for key, each in entries.items():
                if is_dtensor(each) and _layout_of(each) != _layout_of(parameter):
                    raise TypeError(f"the optimizer's {key!r} is not sharded like its parameter: take one like AdamW")
                if is_dtensor(each):
                    entries[key] = local(each)
                    moments.append(f"{place} {key}")
        for name in ("registered", "values"):
            _refuse_dtensors(state.get(name), name)
        return state | {SHARD: self.held().entry() | {"stamp": self.stamp, "moments": moments}}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a result of `state_dict`. Raises StateMismatchError if it is of another shard or layout."""
        self._layout.reshard()
        shard, own = state.get(SHARD, {}), self.held()
        is_alike = own.cuts.keys() == shard.get("cuts", {}).keys() and all(
            cut.matches(shard["cuts"][name]) for name, cut in own.cuts.items()
        )
        if (shard.get("index"), shard.get("size")) != own[:2] or not is_alike:
            found = f"shard {shard['index']} of {shard['size']}" if shard else "not sharded"
            raise StateMismatchError(
                f"this rank has shard {own.number} of {own.size}, and the state is {found}, or is cut in another "
                "way: give each rank the state that it has saved. Only a resume from a checkpoint folder changes the "
                "layout, and only of a model whose layers are those of the script's set-up"
            )
        state, moments = dict(state), set(shard["moments"])
        self._add_groups(state)
        self._check_groups(state.get("groups"))
        for place, parameter, entries in self._optimizer_entries(state):
            for key, each in entries.items():
                if f"{place} {key}" in moments:
                    entries[key] = _like(parameter, each)
        super().load_state_dict(state)
        self.stamp = shard["stamp"]

    def held(self) -> Shard:
        """Returns where this rank's shards lie in the whole tensors."""
        model = self.model.state_dict(keep_vars=True)
        things = {name: each.__wrapped__ for name, each in self.registered.items() if isinstance(each, _Sharded)}
        registered, cuts = {name: _cuts_of(each.state_dict()) for name, each in things.items()}, _cuts_of(model)
        return Shard(self._index, self._size, cuts, registered, model.keys() - cuts.keys())

    def _optimizer_entries(self, state: dict[str, Any]) -> Iterator[tuple[str, Tensor, dict[str, Any]]]:
        """Yield (label, parameter, its optimizer state) for each parameter that has any in the training state `state`.

        The label is the optimizer's index and the parameter's, such as "0 3". The dictionaries of optimizer state in
        `state` are first replaced by copies, so the caller may edit them without changing the optimizer.
        """
        several = isinstance(self.optimizer, Optimizers)
        saved = state["optimizer"] if several else {"0": state["optimizer"]}
        copies = {
            number: {**each, "state": {index: dict(entries) for index, entries in each["state"].items()}}
            for number, each in saved.items()
        }
        state["optimizer"] = copies if several else copies["0"]
        for number, optimizer in enumerate(optimizers_of(self.optimizer)):
            parameters = [each for group in optimizer.param_groups for each in group["params"]]
            for index, entries in copies[str(number)]["state"].items():
                yield f"{number} {index}", parameters[index], entries


class _Sharded:
    """Wraps an object whose state dict has DTensors, so that it saves and loads this rank's shards as plain tensors."""

    def __init__(self, thing: Any) -> None:
        self.__wrapped__ = thing

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self.__wrapped__.state_dict()
        return {name: local(each).detach() if is_dtensor(each) else each for name, each in state.items()}

    def load_state_dict(self, state_dict: Mapping[str, Any], **options: bool) -> None:
        own = {name: each for name, each in self.__wrapped__.state_dict().items() if is_dtensor(each)}
        whole = {name: _like(own[name], each) if name in own else each for name, each in state_dict.items()}
        load_weights(self.__wrapped__, whole, **options)


def _cuts_of(state: Mapping[str, Any]) -> dict[str, Cut]:
    sharded = {name: each for name, each in state.items() if is_dtensor(each)}
    return {
        name: Cut([*each.shape], offsets_of(each), start_of(each), [*local(each).shape])
        for name, each in sharded.items()
    }


def _like(other: Any, shard: Tensor) -> Any:
    """Returns a DTensor with the layout of the DTensor `other`, and `shard` as its local tensor. Dtypes may differ."""
    layout = {"shape": other.shape, "stride": other.stride()}
    return type(other).from_local(shard, other.device_mesh, other.placements, **layout)


def _layout_of(tensor: Any) -> object:
    return (tensor.shape, tensor.device_mesh, tensor.placements) if is_dtensor(tensor) else None


def _refuse_dtensors(node: object, place: str) -> None:
    """Raises TypeError if the nested containers `node` have a DTensor. `place` names `node` in the message.

    A state transfer would mistake a DTensor for a plain tensor.
    """
    if is_dtensor(node):
        raise TypeError(f"{place} is a DTensor: keep its full_tensor(), or register a module that has it")
    if isinstance(node, Mapping | list | tuple):
        for key, each in node.items() if isinstance(node, Mapping) else enumerate(node):
            _refuse_dtensors(each, f"{place}[{key!r}]")
