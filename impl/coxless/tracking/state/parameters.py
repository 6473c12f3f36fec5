"""Finds the parameters of the tracked objects, and names them alike in each process."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from torch import Tensor, nn
from torch.optim import Optimizer

from coxless._internal.pytorch.dtensors import is_dtensor
from coxless.tracking.state.things import Things


class Parameters:
    """`parameters` has each once, by name, and `names` the name for the id of each."""

    def __init__(self, things: Things) -> None:
        self._things = things
        self.parameters: dict[str, Tensor] = {}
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
        for name, parameter in self._things.parameters.items():
            found.setdefault(id(parameter), (name, parameter))
        for name, optimizer in self._things.optimizers.items():
            for number, parameter in enumerate(parameters_of(optimizer)):
                if not nn.parameter.is_lazy(parameter):
                    found.setdefault(id(parameter), (f"{name}.{number}", parameter))
        self.parameters = dict(found.values())
        self.names = {key: name for key, (name, _) in found.items()}


def parameters_of(optimizer: Optimizer) -> Iterator[Tensor]:
    """Those of all its groups."""
    return chain.from_iterable(group["params"] for group in optimizer.param_groups)
