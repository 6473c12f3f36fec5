"""Tells an observer of each backward pass, and finds the mean losses that it begins at.

Patches:
    `torch.autograd._engine_run_backward`, from the first step of a `DataParallel` on: it checks the loss and the
    gradients of the loop body.
"""

import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from functools import wraps
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from coxless._internal.pytorch.compiled import skip_frames
from coxless._internal.pytorch.private import saved_by

_MEAN = 1
_CLASSIFYING = ("NllLossBackward0", "NllLoss2DBackward0")
_JOINING = ("StackBackward0", "CatBackward0")


class PassObserver(Protocol):
    """Gets the backward passes that accumulate into `.grad`, without those that run within another."""

    def before_pass(self, losses: Sequence[Any]) -> None:
        """A pass begins at these tensors. Their graph still has its saved tensors."""

    def after_pass(self) -> None:
        """The pass has ended, maybe with an error."""


# Each thread and each greenlet has its own, so several ranks can share a process.
_observer: ContextVar[weakref.ref[PassObserver] | None] = ContextVar("observer", default=None)
_installing = threading.Lock()
_is_installed = False
_unobserved = 0


def observe_passes(observer: PassObserver) -> None:
    """Tell `observer`, in place of any earlier one, of this thread's backward passes for as long as it exists."""
    global _is_installed
    with _installing:
        if not _is_installed:
            torch.autograd._engine_run_backward, _is_installed = _observed(torch.autograd._engine_run_backward), True
    _observer.set(weakref.ref(observer))


def unobserved_passes() -> int:
    """The number of backward passes so far in threads that never had an observer."""
    return _unobserved


def _observed(run: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(run)
    def run_backward(losses: Sequence[Any], *arguments: Any, **named: Any) -> Any:
        observer = _begin(losses) if named.get("accumulate_grad") else None
        try:
            return run(losses, *arguments, **named)
        finally:
            if observer is not None:
                _end(observer)

    skip_frames(run_backward, within=False)
    return run_backward


def _begin(losses: Sequence[Any]) -> PassObserver | None:
    global _unobserved
    if torch._C._current_graph_task_id() != -1:  # as in a reentrant checkpoint
        return None
    if (reference := _observer.get()) is None:
        _unobserved += 1
    elif (observer := reference()) is not None:
        observer.before_pass(losses)
        return observer
    return None


def _end(observer: PassObserver) -> None:
    observer.after_pass()


skip_frames(_begin)
skip_frames(_end)


class MeanLoss(NamedTuple):
    """The arguments of a `cross_entropy` or `nll_loss` with reduction="mean" that decide its denominator."""

    target: Tensor
    weight: Tensor | None
    ignore_index: int


def mean_losses(losses: Sequence[Any]) -> Iterator[MeanLoss]:
    """Yield the means of which these tensors are made by arithmetic on scalars. It waits for no device.

    It does not see into a compiled graph, nor a loss under hooks for saved tensors, whose unpacking may compute.
    """
    seen, nodes = set(), [getattr(each, "grad_fn", None) for each in losses]
    while nodes:
        if (node := nodes.pop()) is None or node in seen:
            continue
        seen.add(node)
        if (name := node.name()) not in _CLASSIFYING:
            # Only the end of the graph, so that the cost does not grow with the model.
            if name in _JOINING or any(each.shape in ([], [1]) for each in _outputs_of(node)):
                nodes += [each for each, _ in node.next_functions]
        elif saved_by(node, "reduction") == _MEAN and (found := _arguments_of(node)) is not None:
            yield found


def _outputs_of(node: Any) -> Sequence[Any]:
    # The shape of a nested tensor cannot be read.
    return [each for each in node._input_metadata if not getattr(each, "is_nested_tensor", False)]


def _arguments_of(node: Any) -> MeanLoss | None:
    if getattr(node._raw_saved_target, "unpack_hook", None) is not None:
        return None
    try:
        target, weight = saved_by(node, "target"), saved_by(node, "weight")
    except RuntimeError:  # freed or overwritten, which the backward pass is about to say
        return None
    ignored = (saved_by(node, "ignore_index") + (1 << 63)) % (1 << 64) - (1 << 63)  # it comes unsigned
    return MeanLoss(target, weight, ignored) if type(target) is Tensor else None
