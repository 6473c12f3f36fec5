"""Finds the parameters of the tracked objects, and names them alike in each process."""

from collections.abc import Iterator, Mapping
from itertools import chain

from torch import Tensor, nn
from torch.optim import Optimizer

from coxless._internal.pytorch.dtensors import flat_shard, is_dtensor
from coxless.savepoints.adapters import FlatShard
from coxless.savepoints.rank.state.subclasses import inner_tensors
from coxless.savepoints.rank.state.things import Things


class Parameters:
    """The tracked modules' parameters. `parameters` has each once, by name, and `names` the name for each id."""

    def __init__(self, things: Things) -> None:
        self._things = things
        self.parameters: dict[str, Tensor] = {}
        self._empty: dict[tuple[int, str], Tensor] = {}
        self.find()

    def find(self) -> None:
        """Look again which parameters there are."""
        found: dict[int, tuple[str, Tensor]] = {}
        for prefix, root in self._things.modules.items():
            for name, parameter in root.named_parameters(prefix):
                if is_dtensor(known := self.parameters.get(name)) and not is_dtensor(parameter):
                    parameter = known  # after a forward pass without a backward pass, FSDP2 shows the unsharded one
                if not nn.parameter.is_lazy(parameter):
                    found.setdefault(id(parameter), (name, parameter))
        for name, parameter in (self._things.parameters | self._things.adapters.tensors()).items():
            found.setdefault(id(parameter), (name, parameter))
        for name, optimizer in self._things.optimizers.items():
            for number, parameter in enumerate(parameters_of(optimizer)):
                if not nn.parameter.is_lazy(parameter):
                    found.setdefault(id(parameter), (f"{name}.{number}", parameter))
        self.parameters = dict(found.values())
        self.names = {key: name for key, (name, _) in found.items()}

    def contents(self) -> dict[str, Tensor]:
        """The tensors that hold this rank's numbers of the parameters, by name. Nothing is copied."""
        return self._contents_of(self.parameters)

    def _contents_of(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        shards = {id(key): each for one in self._things.adapters.values() for key, each in one.shards().items()}
        found: dict[str, Tensor] = {}
        for name, tensor in tensors.items():
            if isinstance(shard := shards.get(id(tensor)), Mapping):
                prefix = name[: name.rfind(".") + 1]
                found |= {prefix + key: self._marked(each, tensor, key) for key, each in shard.items()}
            elif shard is not None:
                found[name] = self._marked(shard, tensor, "")
            elif not tensor.is_meta:
                found.update(inner_tensors(name, tensor))
        return found

    def _marked(self, shard: FlatShard, parameter: Tensor, key: str) -> Tensor:
        """An empty one has no address by which a savepoint could find it among the weights, so it stays one object."""
        if shard.tensor.numel():
            return flat_shard(*shard).requires_grad_(parameter.requires_grad)  # frozen ones are stored only once
        return self._empty.setdefault(
            (id(parameter), key), flat_shard(shard.tensor.new_empty(0), shard.shape, shard.ranks)
        )


def parameters_of(optimizer: Optimizer) -> Iterator[Tensor]:
    """Return the parameters of all groups of an optimizer."""
    return chain.from_iterable(group["params"] for group in optimizer.param_groups)
