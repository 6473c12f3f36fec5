"""Whether gradients are pending, so that no savepoint can be taken.

All ranks must decide alike, without a collective. So the decision goes by the optimizers' steps, and not by backward
passes, which one rank may make alone. Gradients that it overlooks become part of the private state.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from coxless.training.elastic.buffers import local
from coxless.training.elastic.tracked.parts.parameters import parameters_of
from coxless.training.elastic.tracked.parts.trees import copied
from coxless.training.elastic.tracked.parts.weights import Weights
from coxless.training.state.delta.rooms import room_like


class Gradients:
    """Follows the steps of the tracked optimizers."""

    def __init__(self, optimizers: Iterable[Optimizer], weights: Weights) -> None:
        self._weights = weights
        self.steps = 0
        """Of all optimizers, in this entry."""
        self.idle = 0
        """The iterations of training loops that have ended without a step."""
        self._last_step = dict.fromkeys(optimizers, 0)
        self._used: dict[int, tuple[weakref.ref[Tensor], int]] = {}
        """By parameter: the gradient that a step has used, and its version then."""
        self._accumulating = False
        self._behind: set[Optimizer] = set()
        """Those that have gathered gradients in an iteration in which only others have stepped."""
        self._several_steps = False

    @property
    def pending(self) -> bool:
        """Whether a later step may use gradients that exist now."""
        return self._accumulating or bool(self._behind)

    def stepped(self, optimizer: Optimizer) -> None:
        """A tracked optimizer has made a step."""
        self.steps += 1
        self._last_step[optimizer] = self.steps
        self._accumulating = False
        self._note_used(parameters_of(optimizer))
        self._behind = {each for each in self._behind if self._unused(parameters_of(each))}

    def iteration_ended(self, steps_before: int) -> None:
        """An iteration of a training loop is over. steps_before: `steps` at its start."""
        idle = [optimizer for optimizer, last in self._last_step.items() if last <= steps_before]
        self._several_steps = self.steps - steps_before > len(self._last_step) - len(idle)
        if self.steps == steps_before:
            self._accumulating = bool(idle)
            self.idle += bool(idle)
        else:
            self._behind |= {optimizer for optimizer in idle if self._unused(parameters_of(optimizer))}

    def state_dict(self) -> dict[str, Any]:
        """A copy of the gradients that came after the last step.

        In an iteration with one step of each optimizer, only the last one counts: the generator's backward pass
        leaves gradients in a discriminator, which nothing uses.
        """
        newest = max(self._last_step.values(), default=0)
        optimizers = [each for each, last in self._last_step.items() if last == newest or self._several_steps]
        unused = self._unused(parameter for optimizer in optimizers for parameter in parameters_of(optimizer))
        return {self._weights.names[id(each)]: copied(local(each.grad)) for each in unused}

    def present(self) -> list[str]:
        """The parameters that have a gradient. After `zero_grad(set_to_none=False)` an optimizer updates just those."""
        gradients = ((name, each.grad) for name, each in self._weights.parameters.items())
        return [name for name, gradient in gradients if gradient is not None and not gradient.is_sparse]

    def load(self, present: Iterable[str], unused: Mapping[str, Tensor]) -> None:
        """Drop what a failed attempt has left, and restore `state_dict` and `present`."""
        parameters, wanted = self._weights.parameters, {*present, *unused}
        for name, parameter in parameters.items():
            parameter.grad = room_like(parameter).zero_() if name in wanted else None
            if name in unused:
                local(parameter.grad).copy_(unused[name])
        self._note_used(each for name, each in parameters.items() if name not in unused)
        self._accumulating, self._behind, self._several_steps = False, set(), bool(unused)

    def _note_used(self, parameters: Iterable[Tensor]) -> None:
        for parameter in parameters:
            if (gradient := parameter.grad) is not None:
                self._used[id(parameter)] = weakref.ref(gradient), gradient._version

    def _unused(self, parameters: Iterable[Tensor]) -> list[Tensor]:
        changed = []
        for parameter in parameters:
            if (gradient := parameter.grad) is not None:
                used = self._used.get(id(parameter))
                if used is None or used[0]() is not gradient or used[1] != parameter.grad._version:
                    changed.append(parameter)
        if not (changed := [each for each in changed if not each.grad.is_sparse]):
            return []
        # `zero_grad(set_to_none=False)` changes them, too. A shard is zero by itself: no collective is made.
        filled = [local(each.grad).count_nonzero() for each in changed]
        counts = torch.stack([each.to(filled[0].device) for each in filled]).tolist()
        return [parameter for parameter, count in zip(changed, counts, strict=True) if count]
