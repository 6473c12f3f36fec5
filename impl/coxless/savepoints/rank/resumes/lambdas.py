"""Edits of a `LambdaLR`, whose schedule lies in functions that no `state_dict` holds."""

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR

from coxless._internal.pytorch.private import LAST_RATES
from coxless._internal.state.schedules import unwrapped
from coxless.savepoints._internal.clocks import clock_of


def numbers(
    schedulers: Mapping[str, Any], since: float, bound_numbers: Callable[[object], dict[str, Any]]
) -> dict[str, dict[str, Any]]:
    """Return the numbers of each such scheduler's functions. since: as for `clock_of`."""
    return {
        name: {
            f"{name}.lr_lambdas[{number}].{key}": value
            for number, function in enumerate(inner.lr_lambdas)
            for key, value in bound_numbers(function).items()
            if not clock_of(value, since)
        }
        for name, each in schedulers.items()
        if type(inner := unwrapped(each)) is LambdaLR
    }


def recompute(scheduler: Any) -> None:
    """Set the rates that its functions give at the restored step, unless something else has set the saved ones."""
    inner = unwrapped(scheduler)
    last, groups = getattr(inner, LAST_RATES), inner.optimizer.param_groups
    for number, (group, base, function) in enumerate(zip(groups, inner.base_lrs, inner.lr_lambdas, strict=False)):
        if group["lr"] == last[number]:
            rate = last[number] = base * function(inner.last_epoch)
            group["lr"] = group["lr"].fill_(rate) if isinstance(group["lr"], Tensor) else rate
