"""Weights each rank's gradient before FSDP averages it.

FSDP takes the plain mean over its ranks. Their parts of the batch differ in length whenever it does not divide evenly,
as after the loss of a replica. So each rank's gradient is first multiplied by its `Step.weight`, over the mean weight.
"""

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch import fsdp2
from coxless.training.sharded.layout import Layout


class GradientScale:
    """Multiplies the gradients of FSDP's gathered parameters by `factor()`, as autograd computes them."""

    def __init__(self, layout: Layout) -> None:
        self.factor: Callable[[], float] = lambda: 1.0
        self._layout = layout
        self._hooked: dict[int, Tensor] = {}  # by the id of a sharded parameter, the gathered one
        for module, groups in layout.modules.items():
            # The gathered parameters exist only after FSDP's own hook, which comes first.
            hook = torch.compiler.disable(partial(_hook_gathered, weakref.ref(self), groups))
            weakref.finalize(self, module.register_forward_pre_hook(hook).remove).atexit = False

    def hook(self, groups: Sequence[Any]) -> None:
        """Register a hook that multiplies the gradient by `factor()` on each all-gathered parameter, only once each.

        `groups` are FSDP's parameter groups. Frozen parameters, and those that were never all-gathered, are skipped.
        """
        for sharded, gathered in (pair for group in groups for pair in fsdp2.parameters_of(group)):
            if gathered is not None and gathered.requires_grad and self._hooked.get(id(sharded)) is not gathered:
                self._hooked[id(sharded)] = gathered
                gathered.register_hook(partial(_scaled, weakref.ref(self)))

    def check(self) -> None:
        """Raise RuntimeError if a parameter under FSDP has a gradient, but never got the hook that scales it."""
        for sharded, gathered in self._layout.managed():
            if id(sharded) not in self._hooked and gathered is not None and sharded.grad is not None:
                raise RuntimeError(
                    f"a parameter of shape {tuple(sharded.shape)} got its gradient without a call of its module, so it "
                    "cannot be weighted: call the model itself, not a method of register_fsdp_forward_method"
                )


def _hook_gathered(scale: weakref.ref[GradientScale], groups: Sequence[Any], *_: object) -> None:
    if (own := scale()) is not None:
        own.hook(groups)


def _scaled(scale: weakref.ref[GradientScale], gradient: Tensor | None) -> Tensor | None:
    factor = 1.0 if (own := scale()) is None else own.factor()
    if gradient is None or factor == 1:
        return None
    return gradient * factor if factor else torch.zeros_like(gradient)  # the loss of no samples is NaN
