"""A gradient scaler that can be rolled back."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from torch.amp import GradScaler
from torch.optim import Optimizer


class Scaler:
    """A GradScaler that makes the steps of the optimizers, and forgets a step that failed."""

    def __init__(self, scaler: GradScaler) -> None:
        self.scaler = scaler

    def step(self, optimizers: Sequence[Optimizer]) -> None:
        """Updates the parameters, unless a gradient overflowed.

        All ranks have the same gradients, so all find the same.
        """
        ready = [o for o in optimizers if any(p.grad is not None for group in o.param_groups for p in group["params"])]
        if not ready:
            self.skip()
            return
        for optimizer in ready:
            self.scaler.step(optimizer)
        self.scaler.update()

    def state_dict(self) -> dict[str, Any]:
        """That of the scaler."""
        return dict(self.scaler.state_dict())

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Takes the state over. What `unscale_` has noted of a step is forgotten."""
        self.scaler.load_state_dict(state)
        self.skip()

    def skip(self) -> None:
        """Ends a step without an update: forgets what `unscale_` has noted, or the next step would rely on that."""
        with suppress(AssertionError):  # nothing was scaled yet, and so nothing noted
            self.scaler.update(new_scale=self.scaler.get_scale())
