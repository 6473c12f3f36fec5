"""The epochs of a training whose loop makes each update itself."""

from __future__ import annotations

import logging
from collections.abc import Callable

import torch
from torch import Tensor

from coxless.training import DataParallel, Step
from coxless.training.data.loading import Part
from coxless.training.state.hyperparameters import Hyperparameters

logger = logging.getLogger(__name__)


class Epochs:
    """Leads a loop over epochs and batches through the attempts of a trainer.

    The position counts batches, and one more for each epoch: for what the loop does after the last batch, such as an
    evaluation. So the position alone says where a rank that comes back has to go on.
    """

    def __init__(
        self, trainer: DataParallel, *, stop: int, batches: int, scheduled: Callable[[], object] = lambda: None
    ) -> None:
        """Nothing is exchanged yet.

        Args:
            trainer: Where the position is that of the first epoch to train.
            stop: The number of the epoch after the last one.
            batches: The number of batches of an epoch.
            scheduled: Returns how far the schedulers are.
        """
        self._trainer = trainer
        self._batches, self._scheduled = batches, scheduled
        self._begun: tuple[int, object] = 0, None  # the epoch of the loop, and the schedulers before it
        self._found: Hyperparameters | None = None  # before the code at the top of the epoch, until the first batch
        self._opening: Hyperparameters | None = None  # after that code
        self._turns = trainer.turns(stop * (batches + 1))
        self._step: Step | None = None
        self._taken = 0  # batches, in this attempt
        self._own, self._whole = 0, 0  # samples since the gradients were last averaged
        self._evaluates = False  # the last batch of the epoch is in the model

    @property
    def left(self) -> int:
        """The number of batches of this epoch that are still to come."""
        return self._batches - self._trainer.position % (self._batches + 1) - self._taken

    def begin(self) -> int | None:
        """Returns the epoch that the ranks are in, or None when all are done. This rank has the state then."""
        if self._next_step() is None:
            return None
        self._begun = self._epoch(), self._scheduled()
        self._found, self._opening = Hyperparameters(self._trainer.optimizer), None
        return self._begun[0]

    def begin_loop(self) -> None:
        """A loop over the batches begins."""
        if self._taken:
            raise RuntimeError(
                "a loop over the loader begins, and an earlier one has taken a batch that is in no update and would be "
                "lost: to look at a sample, take loader.dataset[0] instead of next(iter(loader))"
            )

    def take(self, shuffled: int = 0) -> Part | None:
        """Returns which part of which batch comes next, or None when all of the epoch are in the model.

        Args:
            shuffled: The epoch that the sampler was given.
        """
        if self._evaluates:
            raise RuntimeError(
                "the loader gives each batch of the epoch to one update, and all are done: take a DataLoader of torch "
                "to go through the samples again"
            )
        if self.left == 0 and self._taken:
            logger.warning(
                "the last %d batches of epoch %d are in no update: let the number of batches be a multiple of those in "
                "an update, or make one after the last batch, too",
                self._taken,
                self._epoch(),
            )
            assert self._step is not None
            self._step.batch = "no batch, since the last one was skipped"
            self._trainer.optimizer.zero_grad()
            self.update()
        step, (epoch, scheduled) = self._next_step(), self._begun
        if step is None or self._epoch() != epoch:
            raise RuntimeError(
                f"the others have gone on without this rank, which did not answer, and left epoch {epoch}: start it "
                "again, and it goes on with them"
            )
        if scheduled is not None and scheduled != self._scheduled():
            raise RuntimeError(
                "a scheduler has made a step between the beginning of the epoch and its first batch. A rank that comes "
                "back in the middle of the epoch would make it again: make this step after the last batch"
            )
        self._begun = epoch, None
        self._open_once()
        if self.left == 0:
            self._evaluates, step.weight = True, 0
            step.average()
            return None
        part = Part(step.position + self._taken, step.index, step.size)
        step.batch = f"batch {self._batches - self.left} after set_epoch({shuffled})"
        self._taken += 1
        step.positions = self._taken
        return part

    def weigh(self, own: int, whole: int) -> None:
        """Says how many samples this rank has of the batch that was taken, and how many there are."""
        assert self._step is not None
        self._own, self._whole = self._own + own, self._whole + whole
        self._step.weigh(self._own, self._whole)

    def average(self) -> None:
        """Averages the gradients, after a backward pass."""
        if self._step is not None and not self._evaluates:
            self._step.average(again=True)
            self._own, self._whole = 0, 0

    def update(self) -> bool:
        """Makes the update with all others. Returns whether it counts."""
        if not self._taken:
            raise RuntimeError("there is no batch for an update: call step() once, in the loop over the batches")
        if self._whole:
            self.average()
        return self._decide()

    def end(self) -> None:
        """Ends the epoch, or has the loop repeat what follows the batches."""
        if not self._evaluates:
            raise RuntimeError(
                f"the loop over the batches of epoch {self._epoch()} was left before the last one. A rank that comes "
                "back could not know that: give the loader fewer samples instead"
            )
        self._decide()

    def sum(self, tensor: Tensor) -> Tensor:
        """Returns the sum over the ranks; NaN if one of them has died."""
        if self._step is None or self._whole:
            raise RuntimeError(
                "the ranks exchange nothing at this place: call all_reduce between backward() and step(), or when the "
                "loop over the batches has come to its end"
            )
        total = self._trainer.all_reduce(tensor)
        return torch.full_like(tensor, torch.nan) if total is None else total

    def _open_once(self) -> None:
        """Lets the code at the top of an epoch, such as `lr *= 0.1`, count exactly once."""
        found, self._found = self._found, None
        if self.left < self._batches:
            if found is not None:  # this rank has come back, or the evaluation is repeated: the state has it already
                found.restore()
        elif self._opening is None:
            self._opening = Hyperparameters(self._trainer.optimizer)
        else:  # the first update has failed, and that code was undone with it
            self._opening.restore()

    def _epoch(self) -> int:
        return self._trainer.position // (self._batches + 1)

    def _next_step(self) -> Step | None:
        """The attempt that goes on, or else a new one; None at the end of all."""
        while self._step is None:
            try:
                self._step = next(self._turns)
            except StopIteration:
                return None
            self._taken, self._own, self._whole, self._evaluates = 0, 0, 0, False
        return self._step

    def _decide(self) -> bool:
        position, self._step, self._taken = self._trainer.position, None, 0
        next(self._turns)
        return self._trainer.position > position
