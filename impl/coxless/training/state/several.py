"""Several optimizers or schedulers that are used as one."""

from collections.abc import Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau


class _Several:
    """Several optimizers or schedulers with one state dict."""

    def __init__(self, each: Sequence[Optimizer] | Sequence[LRScheduler]) -> None:
        self.each = tuple(each)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state dict of each, by its index as a string."""
        return {str(number): each.state_dict() for number, each in enumerate(self.each)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Loads into each its part of what `state_dict` has returned."""
        for number, each in enumerate(self.each):
            each.load_state_dict(state[str(number)])


class Optimizers(_Several):
    """Several optimizers as one. Their parameter groups follow one another."""

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The parameter groups of all optimizers, in order."""
        return [group for optimizer in self.each for group in optimizer.param_groups]

    @property
    def state(self) -> dict[Tensor, Any]:
        """The per-parameter state of all optimizers, merged."""
        return {parameter: kept for optimizer in self.each for parameter, kept in optimizer.state.items()}

    def zero_grad(self) -> None:
        """Drops all gradients."""
        for optimizer in self.each:
            optimizer.zero_grad()


class Schedulers(_Several):
    """Several learning rate schedulers with one `state_dict`."""


def optimizers_of(optimizer: Optimizer | Optimizers) -> tuple[Optimizer, ...]:
    """Returns the individual optimizers as a tuple, whether one was given or several."""
    return optimizer.each if isinstance(optimizer, Optimizers) else (optimizer,)


def states_of(optimizer: Optimizer | Optimizers) -> list[object]:
    """Returns the `state` attribute of each optimizer: its dictionary of per-parameter state."""
    return [each.state for each in optimizers_of(optimizer)]


def drop_gradients(optimizer: Optimizer | Optimizers) -> None:
    """Sets the gradients of the optimizers' parameters to None, or calls `zero_grad` where the user overrides it.

    This avoids the overhead of torch's own `zero_grad`, which is up to 2 % of a small model's step.
    """
    for each in optimizers_of(optimizer):
        if getattr(each.zero_grad, "__func__", None) is not Optimizer.zero_grad:
            each.zero_grad()  # the user's own may do more
            continue
        for group in each.param_groups:
            for parameter in group["params"]:
                parameter.grad = None


def schedulers_of(scheduler: LRScheduler | Schedulers | None) -> tuple[LRScheduler, ...]:
    """Returns the individual schedulers as a tuple, which is empty for None."""
    return scheduler.each if isinstance(scheduler, Schedulers) else () if scheduler is None else (scheduler,)


def step_schedulers(scheduler: LRScheduler | Schedulers | None, metric: float | None) -> None:
    """Steps each scheduler. ReduceLROnPlateau gets `metric`, and does not step if that is None."""
    for each in schedulers_of(scheduler):
        if not isinstance(each, ReduceLROnPlateau):
            each.step()
        elif metric is not None:
            each.step(metric)
