"""What a loop body changes without a gradient, as it was before: for a step that fails, and is made again."""

from __future__ import annotations

import copy
import logging
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from coxless.training.state.hyperparameters import Hyperparameters
from coxless.training.state.several import Optimizers, optimizers_of
from coxless.training.state.training_state import Stateful, TrainingState

logger = logging.getLogger(__name__)

SMALL = 1 << 20
"""Bytes of tensors: what is registered and larger is not copied at each step. It is only known whether it has
changed."""


class Frozen:
    """The parameters that no gradient changes; a loop body may, such as a teacher that follows the model."""

    def __init__(self, parameters: Mapping[str, nn.Parameter]) -> None:
        self._held = {name: parameter for name, parameter in parameters.items() if not parameter.requires_grad}

    def state_dict(self) -> dict[str, Any]:
        """Returns them by name."""
        return {name: parameter.detach() for name, parameter in self._held.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Gives them these values."""
        with torch.no_grad():
            for name, value in state.items():
                self._held[name].copy_(value)


class Before:
    """Buffers, frozen parameters, hyperparameters and what is registered, as they were when this was made.

    The latest one counts: the next one takes its memory.
    """

    def __init__(self, of: TrainingState) -> None:
        registered: Mapping[Any, Stateful] = of.registered
        self.buffers = of.buffers_now()
        self._hyperparameters = [Hyperparameters(each) for each in optimizers_of(of.optimizer)]
        self._several = isinstance(of.optimizer, Optimizers)
        self._things: dict[str | None, Stateful] = {None: Frozen(of.contents.parameters()), **registered}
        self._kept: dict[str | None, dict[str, Any]] = {}
        self._large: dict[str | None, object] = {}
        for name, thing in self._things.items():
            try:
                state = thing.state_dict()
            except Exception:  # noqa: BLE001  (the user's own; the rank that gives the state to another one tells it)
                continue
            if name is None and not state:
                continue
            if sum(tensor.nbytes for tensor in _tensors(state)) <= SMALL:
                self._kept[name] = _copied(state)
            else:
                self._large[name] = _versions(state)

    def put_into(self, state: dict[str, Any]) -> None:
        """Have these values in what `TrainingState.state_dict` has given."""
        self.buffers.put_into(state["model"], state["buffers"])
        kept = {name: _copied(value) for name, value in self._kept.items()}
        state["model"].update(kept.pop(None, {}))
        state["registered"].update(kept)
        optimizers = state["optimizer"].values() if self._several else [state["optimizer"]]
        for each, optimizer in zip(self._hyperparameters, optimizers, strict=True):
            each.put_into(optimizer)

    def tuned(self) -> bool:
        """Whether a hyperparameter has changed since."""
        return any(each.changed() for each in self._hyperparameters)

    def restore(self) -> None:
        """Put them back."""
        self.buffers.restore()
        for each in self._hyperparameters:
            each.restore()
        for name, state in self._kept.items():
            self._things[name].load_state_dict(state)
        for name, versions in self._large.items():
            if (now := _versions(self._things[name].state_dict())) != versions:
                self._large[name] = now  # this may be called again for the same step
                logger.warning(
                    "a step failed that had changed %s, which is too much to be put back; the next one changes it "
                    "again. Change it after the update, in an observer at 'applied'",
                    "frozen parameters" if name is None else f"what is registered as {name!r}",
                )


def _tensors(state: object) -> Iterator[Tensor]:
    match state:
        case Tensor():
            yield state
        case Mapping():
            for value in state.values():
                yield from _tensors(value)
        case list() | tuple():
            for value in state:
                yield from _tensors(value)


def _copied(state: dict[str, Any]) -> dict[str, Any]:
    # By itself deepcopy would copy the whole memory that a tensor may be a small part of.
    return copy.deepcopy(state, {id(tensor): tensor.clone() for tensor in _tensors(state)})


def _versions(state: object) -> list[tuple[int, int]]:
    """Changes with every tensor that is written to, or is another one."""
    return [(tensor.data_ptr(), tensor._version) for tensor in _tensors(state)]
