"""What a rank trains: names, types and shapes, and no numbers.

Ranks that differ in it must not exchange anything else.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from itertools import chain, islice
from operator import attrgetter
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from coxless._internal.pytorch.private import buffers_of
from coxless.training.state.buffers import named_owners

_MOST_TOLD = 4
"""So many differences an error tells."""

Words = dict[str, str]


class Structure(NamedTuple):
    """What a rank trains, in words, in order."""

    fixed: Words
    """What has to be the same before a state can be taken over: parameters with types and shapes, kinds of optimizer
    and scheduler, and what is registered."""
    carried: Words
    """What comes with the state, and has to be the same on all that hold it: which parameters are frozen, the groups
    of the optimizer, and types and shapes of buffers, which may grow."""
    settings: Words
    """How the participants exchange what they train. Another run may choose other ones."""

    @property
    def agreed(self) -> Words:
        """What has to be the same on all before they exchange anything else."""
        return {**self.fixed, **self.settings}

    def digests(self) -> tuple[int, int]:
        """64 bits for each half."""
        return _digest(self.agreed), _digest(self.carried)


def structure_of(
    model: nn.Module,
    optimizer: Optimizer,
    scheduler: object,
    registered: Mapping[str, object],
    settings: Mapping[str, object],
) -> Structure:
    """What this rank trains, and how."""
    parameters = _named_parameters(model, optimizer)
    names = {id(parameter): name for name, parameter in parameters.items()}
    fixed = {f"parameter {name!r}": f"{_dtype(p)} {tuple(p.shape)}" for name, p in parameters.items()}
    fixed["the optimizer"] = _classes(optimizer)
    fixed["the scheduler"] = "none" if scheduler is None else _classes(scheduler)
    fixed |= {f"what is registered as {name!r}": _class(thing) for name, thing in registered.items()}
    carried = {f"parameter {name!r}": "trained" if p.requires_grad else "frozen" for name, p in parameters.items()}
    for number, group in enumerate(optimizer.param_groups):
        carried[f"parameter group {number}"] = ", ".join(repr(names[id(p)]) for p in group["params"])
    for name, module, own in named_owners(model):
        buffer: Any = buffers_of(module)[own]
        carried[f"buffer {name!r}"] = f"{_dtype(buffer)} {tuple(buffer.shape)}"
    return Structure(fixed, carried, {name: str(value) for name, value in settings.items()})


_LOOK = attrgetter("requires_grad", "dtype", "shape")


def cheap_key(
    buffers: Mapping[str, Tensor], optimizer: Optimizer, registered: Mapping[str, object]
) -> tuple[object, ...]:
    """Returns something that changes whenever `structure_of` does, and takes less time.

    buffers: those of the model, each under all its names.
    """
    groups = [group["params"] for group in optimizer.param_groups]
    parameters = list(chain.from_iterable(groups))
    held = list(map(id, buffers.values()))
    places = dict(zip(reversed(held), reversed(range(len(held))), strict=True))  # where each one is for the first time
    return (
        *(list(map(len, groups)), list(map(id, parameters)), list(map(_LOOK, parameters))),
        *(list(buffers), list(map(_LOOK, buffers.values())), list(map(places.__getitem__, held))),
        list(registered),
    )


def parameter_names(model: nn.Module, optimizer: Optimizer) -> dict[int, str]:
    """The name of each parameter, by its identity, of the model and of the optimizer."""
    return {id(parameter): name for name, parameter in _named_parameters(model, optimizer).items()}


def _named_parameters(model: nn.Module, optimizer: Optimizer) -> dict[str, nn.Parameter]:
    """In one walk through the modules, which takes milliseconds in a large model while all ranks wait."""
    own = dict(model.named_parameters())
    return own | _beyond(own.values(), optimizer)


def loose_parameters(model: nn.Module, optimizer: Optimizer) -> dict[str, nn.Parameter]:
    """What the optimizer trains and the model does not have, such as the weights of a loss."""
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
    """In what two halves of a structure differ, in words; the first few of them."""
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


def _classes(thing: object) -> str:
    return ", ".join(map(_class, getattr(thing, "each", [thing])))


def _class(thing: object) -> str:
    # Checkpoints name the classes of `coxless.distributed` as they were released.
    return f"{type(thing).__module__.replace('coxless_deprecated.', 'coxless.')}.{type(thing).__qualname__}"
