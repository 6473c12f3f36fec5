"""Counts the updates, and tells when gradients are being accumulated."""

from collections.abc import Callable, Mapping

from torch.optim import Optimizer

_LONG, _LONG_IN_EPOCHS = 500, 3
"""Iterations without any update, after which the user is told."""


class Gradients:
    """Follows the steps of the tracked optimizers. It reads no number of a tensor, and so never waits for a device."""

    def __init__(self, optimizers: Mapping[str, Optimizer], warn: Callable[..., None]) -> None:
        self._warn, self.idle = warn, 0
        """The iterations of training loops that have ended without a step."""
        self._optimizes = bool(optimizers)
        self.steps = 0
        self.pending = False
        self.has_stepped = False
        """Whether an optimizer has, in this process or before the savepoint that it resumes."""
        self.in_epochs = False
        """Whether the iterations hold whole passes over a loader."""
        self.on_step: list[Callable[[Optimizer], None]] = []

    def stepped(self, optimizer: Optimizer) -> None:
        """Count a step of a tracked optimizer."""
        self.steps, self.pending, self.has_stepped = self.steps + 1, False, True
        for hook in self.on_step:
            hook(optimizer)

    def iteration_ended(self, steps_before: int) -> None:
        """An iteration of a training loop is over. steps_before: `steps` at its start."""
        if self.steps == steps_before:
            self.pending, self.idle = self._optimizes, self.idle + 1
            if self.pending and self.idle == (_LONG_IN_EPOCHS if self.in_epochs else _LONG) and not self.has_stepped:
                self._warn(
                    "No tracked optimizer has stepped in %d iterations, so their gradients count as being accumulated, "
                    "and no savepoint is taken. If the script updates its weights by other means, track no optimizer.",
                    self.idle,
                )
