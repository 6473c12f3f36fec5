"""The structure of a rank's model and optimizer: names, dtypes and shapes, without values.

Ranks whose structures differ must not exchange anything else.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from itertools import chain, islice
from operator import attrgetter
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from coxless._internal.identity import Identities
from coxless._internal.pytorch.dtensors import is_dtensor, local, offsets_of
from coxless._internal.pytorch.private import buffers_of
from coxless.training.state.buffers import unique_buffer_slots

_MOST_TOLD = 4
"""The most differences that an error message lists."""

Words = dict[str, str]


class Structure(NamedTuple):
    """An ordered text description of a rank's model, optimizer and options, by which ranks compare their set-up."""

    fixed: Words
    """What must match before a state can be loaded: the parameters' dtypes and shapes, and the classes of the
    optimizer, the scheduler and the registered objects."""
    carried: Words
    """What a load can change, and so must match only on the ranks that have the training state: which parameters are
    frozen, the parameter groups, and the dtypes and shapes of the buffers, which may grow."""
    settings: Words
    """The options for communication, such as the bucket size. Another run may choose others."""

    @property
    def agreed(self) -> Words:
        """What must match on all ranks before they exchange anything else, as {"parameter 'w'": "float32 (3,)", ...}.

        That is the parameters' dtypes and shapes, the classes of optimizer, scheduler and registered objects, and the
        communication options.
        """
        return {**self.fixed, **self.settings}

    def digests(self) -> tuple[int, int]:
        """Returns the 64-bit hashes of `agreed` and of `carried`. The order of their entries counts.

        The first must match before a rank loads another's state dict. The second covers what that load can change:
        which parameters are frozen, the parameter groups, and the buffers' dtypes and shapes.
        """
        return _digest(self.agreed), _digest(self.carried)


def structure_of(
    model: nn.Module,
    optimizer: Optimizer,
    scheduler: object,
    registered: Mapping[str, object],
    settings: Mapping[str, object],
) -> Structure:
    """Describes the parameters, buffers, optimizer and scheduler as text without values, for the ranks to compare.

    `registered` has the objects from `DataParallel.register` by name, and `settings` the communication options.
    """
    parameters = _named_parameters(model, optimizer)
    names = {id(parameter): name for name, parameter in parameters.items()}
    fixed = {f"parameter {name!r}": f"{_dtype(p)} {tuple(p.shape)}{_cut(p)}" for name, p in parameters.items()}
    fixed["the optimizer"] = _classes(optimizer)
    fixed["the scheduler"] = "none" if scheduler is None else _classes(scheduler)
    fixed |= {f"what is registered as {name!r}": _class(thing) for name, thing in registered.items()}
    carried = {f"parameter {name!r}": _use(p) for name, p in parameters.items()}
    for number, group in enumerate(optimizer.param_groups):
        carried[f"parameter group {number}"] = ", ".join(repr(names[id(p)]) for p in group["params"])
    for name, module, own in unique_buffer_slots(model):
        buffer: Any = buffers_of(module)[own]
        carried[f"buffer {name!r}"] = f"{_dtype(buffer)} {tuple(buffer.shape)}"
    return Structure(fixed, carried, {name: str(value) for name, value in settings.items()})


_LOOK = attrgetter("requires_grad", "dtype", "shape")
_PARAMETER_LOOK = attrgetter("requires_grad", "dtype", "shape", "grad_dtype")


def cheap_key(
    buffers: Mapping[str, Tensor], optimizer: Optimizer, registered: Mapping[str, object]
) -> tuple[object, ...]:
    """Returns a cheap cache key for `structure_of`, which describes the names, dtypes and shapes of a training state.

    The key misses changes of parameters that the optimizer lacks. `buffers` has the model's buffers, each under all its
    names, and `registered` the objects from `DataParallel.register`.
    """
    groups = [group["params"] for group in optimizer.param_groups]
    parameters = list(chain.from_iterable(groups))
    held = list(map(id, buffers.values()))
    places = dict(zip(reversed(held), reversed(range(len(held))), strict=True))  # each buffer's first index, by id
    return (
        *(list(map(len, groups)), Identities(parameters), list(map(_PARAMETER_LOOK, parameters))),
        *(list(buffers), list(map(_LOOK, buffers.values())), list(map(places.__getitem__, held))),
        list(registered),
    )


def parameter_names(model: nn.Module, optimizer: Optimizer) -> dict[int, str]:
    """Returns the name of each parameter of the model and of the optimizer, by its `id`."""
    return {id(parameter): name for name, parameter in _named_parameters(model, optimizer).items()}


def _named_parameters(model: nn.Module, optimizer: Optimizer) -> dict[str, nn.Parameter]:
    """Returns all parameters by name. One that only the optimizer has is named "optimizer.<group>.<index>".

    It walks through the modules only once, since all ranks wait meanwhile.
    """
    own = dict(model.named_parameters())
    return own | _beyond(own.values(), optimizer)


def loose_parameters(model: nn.Module, optimizer: Optimizer) -> dict[str, nn.Parameter]:
    """Returns the optimizer's parameters that the model lacks, such as a loss's, by "optimizer.<group>.<index>"."""
    return _beyond(model.parameters(), optimizer)


def _beyond(parameters: Iterable[nn.Parameter], optimizer: Optimizer) -> dict[str, nn.Parameter]:
    own = set(map(id, parameters))
    return {
        f"optimizer.{number}.{place}": parameter
        for number, group in enumerate(optimizer.param_groups)
        for place, parameter in enumerate(group["params"])
        if id(parameter) not in own
    }


def differences(mine: Words, theirs: Words) -> str:
    """Describes the first few differences between this rank's set-up and another's, for an error message.

    Both arguments map an item, such as "parameter 'w'", to its description. Returns "" if they are equal and in the
    same order.
    """
    found = [
        f"{what} is {mine.get(what, 'missing')} here and {theirs.get(what, 'missing')} there"
        for what in dict.fromkeys((*theirs, *mine))
        if mine.get(what) != theirs.get(what)
    ]
    if not found and list(mine) != list(theirs):
        here, there = next((a, b) for a, b in zip(mine, theirs, strict=True) if a != b)
        return f"the order is another one: {here} here stands where {there} does there"
    more = f", and {len(found) - _MOST_TOLD} more" if len(found) > _MOST_TOLD else ""
    return "; ".join(islice(found, _MOST_TOLD)) + more


def _digest(words: Words) -> int:
    return int.from_bytes(hashlib.sha256(json.dumps(list(words.items())).encode()).digest()[:8], "big")


def _dtype(tensor: Any) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def _use(parameter: Tensor) -> str:
    if not parameter.requires_grad:
        return "frozen"
    is_usual = not parameter.is_leaf or parameter.grad_dtype == parameter.dtype
    return "trained" if is_usual else f"trained with grad_dtype {parameter.grad_dtype}"


def _cut(tensor: Tensor) -> str:
    return f", with a shard {tuple(local(tensor).shape)} at {offsets_of(tensor)}" if is_dtensor(tensor) else ""


def _classes(thing: object) -> str:
    return ", ".join(map(_class, getattr(thing, "each", [thing])))


def _class(thing: object) -> str:
    return f"{type(thing).__module__}.{type(thing).__qualname__}"
