"""The epochs of a training whose loop makes each update itself."""

import logging
from collections.abc import Generator
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from coxless._internal.introspection.bytecode import is_unwinding
from coxless.training import DataParallel
from coxless.training.data.loading import Part
from coxless.training.driver.attempt import Attempt
from coxless.training.driver.loop import Loop
from coxless.training.machine.state import Phase
from coxless.training.restart.termination import Terminated

logger = logging.getLogger("coxless.distributed")


class Cursor:
    """The part of the data cursor that the position does not tell. It is registered, as any other state."""

    def __init__(self) -> None:
        self.opened = -1
        """The last epoch whose code before the first batch is in the state."""
        self.closed = -1
        """The last epoch whose code after the last batch is."""

    def state_dict(self) -> dict[str, Any]:
        """Return both."""
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take both."""
        vars(self).update(state)


class Epochs:
    """Leads a loop over epochs and batches through the attempts of a trainer.

    The position counts batches, and one more for each epoch: for what the loop does after the last batch, such as an
    evaluation. So the position says where a rank that comes back has to go on.
    """

    def __init__(self, trainer: DataParallel, cursor: Cursor, *, stop: int, batches: int) -> None:
        """Nothing is exchanged yet.

        Args:
            trainer: Where the position is that of the first epoch to train.
            cursor: Registered there.
            stop: The number of the epoch after the last one.
            batches: The number of batches of an epoch.
        """
        self.trainer, self._driver, self._cursor, self._batches = trainer, trainer._driver, cursor, batches
        self._token = object()
        self._turns = trainer._turns(stop * (batches + 1), self._token)
        self._epoch = -1  # that of the script's loop
        self._start = self._position()[0]
        self._came_back = False  # into another epoch than the one that the variables of its script are ready for
        self._given = 0  # the batches that this rank's loop has had in it
        self._taken = 0  # batches, in this attempt
        self._own, self._whole = 0, 0  # samples since the gradients were last averaged

    def loop(self) -> Loop[int]:
        """Yields each epoch that the ranks come to. This rank has the state then."""
        return Loop(self._epochs(), self._leave)

    def _epochs(self) -> Generator[int]:
        while (attempt := self._next_attempt()) is not None:
            if self._epoch < 0:
                self._came_back = self._position()[0] != self._start or self._cursor.closed == self._start
            self._epoch, self._given = self._position()[0], 0
            if self._cursor.closed == self._epoch:  # all have come through it, and only the decision is missing
                attempt.step.weight = 0
                attempt.average()
            else:
                self._driver.snapshot.copy_large_tensors()  # the code at the top of an epoch may change anything
                try:
                    yield self._epoch
                except GeneratorExit:
                    self._leave(is_unwinding())
                    self._turns.close()
                    raise
            self._end()

    def _leave(self, by_error: bool) -> None:
        attempt = None if by_error or self._driver.broke else self._evaluating()
        try:
            if attempt is not None:  # a rank that dies before its own `break` has to make up for the rest of the epoch
                with suppress(Terminated):  # a finalizer cannot raise it; the next call does
                    self._come_through(attempt)
        finally:
            self._driver.leave(self._token, by_error)

    @property
    def left(self) -> int:
        """The number of batches of this epoch that are still to come."""
        return self._batches - self._position()[1] - self._taken

    @property
    def has_average(self) -> bool:
        """Whether a module is registered, such as an average of the weights."""
        return any(isinstance(each, torch.nn.Module) for each in self._driver.state.registered.values())

    def place(self) -> tuple[int, int] | None:
        """The rank and the world size, where the first participant is rank 0; None before the first batch."""
        now, attempt = self._driver.machine, self._driver.attempt
        if not now.roster:
            return None
        ranks = [*sorted(now.roster), *{now.rank} - now.roster]
        if now.behind:  # rank 0 has run this code already, and would now save weights that are of a later time
            return max(ranks.index(now.rank), 1), max(len(ranks), 2)
        first = attempt.first if attempt is not None and now.kind is not None else now.owner
        if first in ranks:
            at = ranks.index(first)
            ranks[0], ranks[at] = first, ranks[0]
        return ranks.index(now.rank), len(ranks)

    def begin_loop(self) -> None:
        """A loop over the batches begins."""
        if self._taken:
            raise RuntimeError(
                "a loop over the loader begins, and an earlier one has taken a batch that is in no update and would be "
                "lost: to look at a sample, take loader.dataset[0] instead of next(iter(loader))"
            )
        if self._evaluating() is not None or self._driver.machine.kind is None:
            raise RuntimeError(
                "the loader gives each batch of the epoch to one update, and all are done: take a DataLoader of torch "
                "to go through the samples again"
            )

    def take(self, order: str) -> Part | None:
        """Returns which part of which batch comes next, or None when all of the epoch are in the model.

        Args:
            order: What the samples are, in words. The ranks compare it.
        """
        if (attempt := self._attempt()) is not None and self._taken and attempt.unwound:
            self._decide()  # its batches come again
        elif attempt is not None and self._taken and not self.left:
            logger.warning(
                "the last %d batches of epoch %d are in no update: let the number of batches be a multiple of those in "
                "an update, or make one after the last batch, too",
                *(self._taken, self._epoch),
            )
            attempt.step.batch, attempt.step._cut, self._whole = "no batch, since the last one was skipped", None, 0
            attempt.step.weight = 0
            self.trainer.optimizer.zero_grad()
            attempt.average(again=True)
            self._decide()
        while True:
            attempt = self._next_attempt()
            if attempt is None or self._position()[0] != self._epoch:
                raise RuntimeError(
                    f"the others have gone on without this rank, and left epoch {self._epoch}: start it again, and it "
                    "goes on with them"
                )
            if not self._given:
                self._open()
            step = attempt.step
            self._driver.seed("batch", self._taken)
            if self.left:
                break
            step.weight = 0
            attempt.average()
            if attempt.update is not None:
                self._driver.snapshot.copy_large_tensors()  # and so may the code after its last batch
                return None
            self._decide()
        part = Part(step.position + self._taken, step.index, step.size)
        step.batch = f"batch {self._batches - self.left} after {order}"
        self._taken, self._given = self._taken + 1, self._given + 1
        step.positions = self._taken
        return part

    def weigh(self, own: int, whole: int) -> None:
        """Says how many samples this rank has of the batch that was taken, and how many there are."""
        self._own, self._whole = self._own + own, self._whole + whole
        self.attempt().step.weigh(self._own, self._whole)

    def average(self) -> None:
        """Averages the gradients, after a backward pass."""
        if self._taken and (attempt := self._attempt()) is not None:
            self._own, self._whole = 0, 0
            attempt.average(again=True)

    def update(self) -> bool:
        """Makes the update with all others. Returns whether it counts."""
        if not self._taken:
            raise RuntimeError("there is no batch for an update: call step() once, in the loop over the batches")
        if self._whole:
            self.average()
        self.attempt().agree(self._driver.average_needs)
        return self._decide()

    def sum(self, tensor: Tensor, *, mean: bool) -> Tensor:
        """Returns the sum or the mean over the ranks."""
        self.check_exchange()
        evaluating = self._evaluating()
        if evaluating is None:
            total = self.trainer._sum(tensor)
            return total / len(self._driver.machine.roster) if mean else total
        # The tensor may be a sum over the batches in a variable, which this rank has not had once each.
        disturbed, void = self._given != self._batches, not self._given and not tensor.any()
        total = self.trainer._sum(tensor)
        spoiled, parts = self.trainer._sum(torch.tensor([disturbed, not void], dtype=torch.float64)).tolist()
        if spoiled:
            self._driver.warn_once(
                "epoch %d: a rank has missed or repeated batches. If all_reduce gets what a variable has added up over "
                "the batches, its result is inexact: add that up in model.keep(), from an all_reduce after each "
                "backward pass",
                self._epoch,
            )
        if mean and 0 < parts < len(evaluating.roster):
            self._driver.warn_once(
                "epoch %d: a rank that came back after the batches gives only zeros to all_reduce, and is left out of "
                "the mean. If zero is its true part, take ReduceOp.SUM and divide",
                self._epoch,
            )
        return total / max(parts, 1) if mean else total

    def check_exchange(self) -> None:
        """Raise RuntimeError where a rank that comes back would not meet the others in a collective."""
        if self._driver.broke:  # a progress bar still holds the iterator of the epochs
            self._driver.settle()
        if self._driver.machine.phase is not Phase.SCRIPT and (self._whole or not (self._taken or self._evaluating())):
            raise RuntimeError(
                "the ranks exchange nothing at this place: call this between backward() and step(), when the loop over "
                "the batches has come to its end, or after the epochs"
            )

    def attempt(self) -> Attempt:
        """The attempt that goes on. Raises RuntimeError if there is none."""
        attempt = self._attempt()
        if attempt is None:
            raise RuntimeError("no batch is being trained on: call this in the loop over the batches")
        return attempt

    def _open(self) -> None:
        """Lets the code at the top of an epoch, such as `lr *= 0.1`, count exactly once."""
        if self._cursor.opened == self._epoch:  # this rank has come back, and the state had it already
            self._driver.snapshot.roll_back()
        self._cursor.opened = self._epoch
        self._driver.snapshot.snapshot()

    def _end(self) -> None:
        attempt = self._attempt()
        if attempt is None or self.left or self._taken:
            raise RuntimeError(
                f"the loop over the batches of epoch {self._epoch} was left before the last one. A rank that comes "
                "back could not know that: give the loader fewer samples instead"
            )
        if self._come_through(attempt):
            self._cursor.closed = self._epoch
            self._driver.snapshot.snapshot()  # it is not made again, whatever the decision
        self._decide()

    def _come_through(self, attempt: Attempt) -> bool:
        """Waits until all have run the code after the last batch. Returns whether they have."""
        first = attempt.first
        if first == attempt.rank and self._came_back and not self._driver.state.values.state_dict():
            self._driver.warn_once(
                "epoch %d: this rank is rank 0 after a restart, and the variables of its script do not fit the epoch. "
                "Give those that last, such as the best score or a patience, to model.keep()",
                self._epoch,
            )
        if attempt.update is None or attempt.unwound or not attempt.barrier():
            return False
        if first not in self._driver.machine.ranks:
            logger.error(
                "rank 0 is gone after the batches of epoch %d, and what only it does there may be missing: use "
                "model.once()",
                self._epoch,
            )
        return True

    def _position(self) -> tuple[int, int]:
        """The epoch, and the number of its batches that are in the model."""
        return divmod(self.trainer.position, self._batches + 1)

    def _attempt(self) -> Attempt | None:
        return self._driver.attempt if self._driver.machine.phase is Phase.COMPUTE else None

    def _evaluating(self) -> Attempt | None:
        attempt = self._attempt()
        return attempt if attempt is not None and attempt.update is not None and not self._taken else None

    def _next_attempt(self) -> Attempt | None:
        """The attempt that goes on, or else a new one; None at the end of all."""
        while self._attempt() is None:
            if next(self._turns, self) is self:
                return None
        return self._attempt()

    def _decide(self) -> bool:
        position, self._taken, self._own, self._whole = self.trainer.position, 0, 0, 0
        next(self._turns)
        return self.trainer.position > position
