"""One attempt at an update, as the loop body sees it: it averages early, exchanges numbers, and may fail."""

from __future__ import annotations

import logging
import math
import traceback
from collections.abc import Callable
from typing import Literal

import torch
from torch import Tensor

from coxless.errors import CollectiveError, CoxlessError
from coxless.protocol.notes import RAISED
from coxless.training.attempts import first_line
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.step import Step
from coxless.training.update import Update

logger = logging.getLogger(__name__)

OnError = Literal["retry", "leave"]


class Attempt:
    """What a loop body can do besides computing gradients.

    A failure does not end the loop body. It is kept, and raised by `finish`.
    """

    def __init__(
        self,
        group: EpochGroup,
        average: Callable[[Step | None, bool], Update],
        *,
        device: torch.device,
        on_error: OnError,
        publish: Callable[[str, str], None],
        drop_gradients: Callable[[], object],
    ) -> None:
        self._group = group
        self._average = average
        self._device = device
        self._on_error = on_error
        self._publish = publish
        self._drop_gradients = drop_gradients
        self._update: Update | None = None
        self._said: tuple[float, float | None] | None = None
        """Weight and metric of the step, once the gradients are averaged."""
        self._failure: CollectiveError | None = None

    def average(self, step: Step, *, again: bool = False, early: bool = True) -> None:
        """Averages the gradients, unless that was done. See `Step.average`. early: the loop body goes on."""
        if (self._said is not None and not again) or self._failure is not None:
            return
        more = None if self._said is None else step
        self._said = step.weight, step.metric
        try:
            self._update = self._average(more, early)
        except CollectiveError as error:
            self._fail(error)

    def failed(self, step: Step, error: Exception) -> bool:
        """Handles an error that has left the loop body. Returns whether the loop goes on."""
        if self._on_error == "leave" or isinstance(error, CoxlessError):
            return False
        rank = step.iteration.participants[step.index].rank
        told = f"rank {rank} at position {step.position}: {type(error).__name__}: {first_line(error)}"
        self._publish(RAISED, told)
        # As text. With the error itself all that the loop body had in memory would live on, and the next attempt would
        # run out of memory again.
        logger.warning(
            "an error in the loop body, and the attempt fails: %s", "".join(traceback.format_exception(error))
        )
        self._fail(CollectiveError(f"the loop body raised an error on {told}"))
        return True

    def finish(self, step: Step) -> Update:
        """Ends the attempt after the loop body.

        Returns:
            The update. Its gradients are in the parameters.

        Raises:
            CollectiveError: The attempt has failed.
            RuntimeError: The weight or the metric were set too late.
        """
        if self._failure is None and self._said not in (None, (step.weight, step.metric)):
            raise RuntimeError("the weight and the metric of a step have to be set before step.average()")
        self.average(step, early=False)
        if self._failure is not None:
            raise self._failure
        assert self._update is not None
        return self._update

    def sum(self, value: float) -> float:
        """Returns the sum of a number over the participants. See `DataParallel.sum`."""
        total = self.all_reduce(torch.tensor(value, dtype=torch.float64))
        return float(value if total is None else total)

    def all_reduce(self, tensor: Tensor) -> Tensor | None:
        """Returns the sum of a tensor over the participants, or None if the attempt has failed."""
        if self._said is None:
            raise RuntimeError("call step.average() first: until then the gradients are on their way")
        if self._failure is not None:
            return None
        total = tensor.detach().to(self._device, copy=True, memory_format=torch.contiguous_format)
        try:
            self._group.all_reduce(total)
        except CollectiveError as error:
            self._fail(error)
            return None
        return total

    def mean(self, value: float, weight: float) -> float:
        """Returns the weighted mean of a number over the participants. See `DataParallel.mean`."""
        whole = self.sum(weight)
        part = self.sum(value * weight if weight else 0.0)
        return part / whole if whole else math.nan

    def _fail(self, error: CollectiveError) -> None:
        self._failure = error
        self._drop_gradients()
        self._group.close()  # the others need not wait for anything
