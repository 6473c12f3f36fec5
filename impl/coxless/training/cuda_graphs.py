"""Makes the CUDA graphs that a script has captured itself safe to train with, or refuses them.

The replay of a captured backward pass runs no hook and sets no `.grad`. It writes into tensors that the trainer has
dropped, so nothing would be trained, or each rank would apply its own gradients. That is refused.

`make_graphed_callables` goes through autograd, but leaves `.grad` in the graph's memory. A second backward pass, as
when a survivor's share of the batch has grown, would overwrite the first one's gradient. So that is copied out.
"""

import weakref
from collections.abc import Callable, Iterable
from functools import partial

import torch
from torch import Tensor

from coxless._internal.pytorch.cuda_graphs import own_graph_memory
from coxless._internal.pytorch.dtensors import is_dtensor
from coxless._internal.pytorch.gradient_hooks import GradientHook

_WAY_OUT = (
    "DataParallel cannot average the gradients of a CUDA graph that the script replays itself, and it steps the "
    'optimizer on its own. Use torch.compile(model, mode="reduce-overhead") or torch.cuda.make_graphed_callables'
)


class GraphGuard:
    """Watches the gradients of the parameters on a GPU during a training loop."""

    def __init__(self) -> None:
        self._pools: list[range] = []
        self._hooks: list[GradientHook] = []
        self._is_installed = self._has_seen_gradients = False
        weakref.finalize(self, _remove, self._hooks).atexit = False

    def install(self, parameters: Callable[[], Iterable[Tensor]]) -> None:
        """Looks for graphs before a loop's first step. Raises RuntimeError if a gradient is the output of one."""
        if self._is_installed:
            return
        trained = [each for each in parameters() if each.is_cuda and each.requires_grad and not is_dtensor(each)]
        self._pools = [pool for device in {each.device for each in trained} for pool in own_graph_memory(device)]
        if any(_lies_in(self._pools, each.grad) for each in trained):
            raise RuntimeError(
                f"the gradients are outputs of a captured backward pass. {_WAY_OUT}. If they are only left from a "
                "warm-up, call zero_grad() before the loop"
            )
        hooked = trained if self._pools else trained[:1] + trained[1:][-1:]  # each hook slows the backward pass down
        self._hooks += [GradientHook(each, partial(_accumulated, self._pools)) for each in hooked]
        self._is_installed = True

    def remove(self) -> None:
        """Removes the hooks at the end of a loop."""
        _remove(self._hooks)
        self._is_installed = self._has_seen_gradients = False

    def check(self, *, is_empty: bool) -> None:
        """Raises RuntimeError if the script has a graph, and a loop begins with a step that leaves no gradient."""
        self._has_seen_gradients |= not is_empty
        if self._pools and not self._has_seen_gradients:
            raise RuntimeError(f"no rank has a gradient. {_WAY_OUT}. To skip a batch on purpose, set step.weight = 0")


def _accumulated(pools: list[range], parameter: Tensor) -> None:
    if torch.cuda.is_current_stream_capturing():
        raise RuntimeError(f"the script captures its backward pass. {_WAY_OUT}")
    if pools and _lies_in(pools, parameter.grad):
        parameter.grad = parameter.grad.clone()


def _lies_in(pools: list[range], gradient: Tensor | None) -> bool:
    return gradient is not None and not gradient.is_sparse and any(gradient.data_ptr() in pool for pool in pools)


def _remove(hooks: list[GradientHook]) -> None:
    while hooks:
        hooks.pop().remove()
