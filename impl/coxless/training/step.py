"""What a training loop gets for each attempt at an update: a `Step`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Protocol, Self

import torch

from coxless.training.data.micro_batches import Pieces
from coxless.training.data.sharding import shard
from coxless.training.group.crew_interface import IterationLike


class StepWork(Protocol):
    """The interface through which a `Step`, the object that a training loop gets, delegates its work to the trainer."""

    unwinds: bool
    """Whether the loop body is inside `with step:`, so that a failed collective exits that block."""

    @property
    def failure(self) -> Exception | None:
        """The error that has failed this attempt, if any."""

    @property
    def place(self) -> tuple[int, int, bool]:
        """This rank's data-parallel index in the step, the data-parallel size, and whether this rank writes logs."""

    def average(self, *, again: bool) -> None:
        """Averages the gradients over the ranks. A second call in one step does nothing, unless `again` is true."""

    def micro_batches(self, batch: Any, max_samples: int, weight: Callable[[Any], Any] | None) -> Pieces:
        """Splits this rank's batch into micro-batches of at most `max_samples` samples, for gradient accumulation.

        `weight` returns a micro-batch's weight in the gradient. With None, that is its number of samples.
        """

    def report(self, numbers: Mapping[str, Any]) -> None:
        """Records named numbers, such as the loss, which are sent to all ranks with this step's gradients."""

    def all_gather(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns the tensors of all ranks, concatenated along dimension 0."""

    def all_gather_object(self, value: object) -> list[Any]:
        """Returns the values of all ranks, in the order of their indices."""

    def suppresses(self, error: BaseException) -> bool:
        """Returns whether to suppress an exception from `with step:`, and retry the step.

        The script's own `Exception` fails the attempt and is suppressed, unless `DataParallel` has `on_error="leave"`.
        A failed collective's exit from the block is always suppressed, and a CoxlessError or Ctrl-C never.
        """


@dataclass(slots=True)
class Step:
    """One attempt at an optimizer update. `DataParallel.steps` yields one for each run of the loop body.

    A failed attempt is retried with the same `position` (the global step number), perhaps on other ranks. So each
    update is applied exactly once.

    Wrap the loop body in `with step:` to retry after an exception, instead of ending the loop. A collective that fails
    then exits the block at once, instead of waiting for a dead rank to come back.
    """

    position: int
    """The global step: the number of updates committed so far. It is the same on all participants."""
    iteration: IterationLike
    weight: float = 1.0
    """This rank's relative weight in the gradient average. Set it to the number of terms in the mean of its loss: its
    samples, as `shard` does, or its tokens that are not padding. A `cross_entropy` or `nll_loss` whose ignored targets
    or class weights do not fit this weight gets LoopRuleError. A mask of your own, or a compiled loss, is not checked.

    A participant without any gradient does not count when others have one. When all weights are 0, the update is
    committed and changes nothing but `position`.
    """
    metric: float | None = None
    """This rank's metric for a ReduceLROnPlateau scheduler, which steps after this update.

    The scheduler gets the mean over the participants that set a metric, each by its `weight`. If none does, the
    scheduler makes no step."""
    positions: int = 1
    """How many steps this update adds to `position`. A rank with another value than the others gets
    StateMismatchError.

    A loop that counts batches sets it to the number of batches in the update.
    """
    _cut: tuple[float, float] | None = field(default=None, init=False, repr=False)
    """The number of this rank's samples and of the global batch's, from the last call of `shard` or `weigh`."""
    _asked_first: bool = field(default=False, init=False, repr=False)
    """Whether the loop body has read `first`, and so may do something on that rank alone."""
    _work: StepWork | None = field(default=None, repr=False)
    samples: str = field(default="", init=False, repr=False)
    """A description of the batch's data source: see `loads`."""
    length: int = field(default=0, init=False, repr=False)
    """The number of samples in an IterableDataset; 0 if it is not known."""
    batch: str = field(default="", init=False, repr=False)
    """A description of the loop's present batch, if the global step does not determine it. The ranks compare it."""

    @property
    def index(self) -> int:
        """This rank's data-parallel index in this step, from 0 to size - 1."""
        return self.iteration.index if self._work is None else self._work.place[0]

    @property
    def size(self) -> int:
        """The number of data-parallel ranks that take part in this step."""
        return len(self.iteration.participants) if self._work is None else self._work.place[1]

    @property
    def first(self) -> bool:
        """Whether this rank should write logs: true on exactly one rank, the one that has been in the job longest."""
        self._asked_first = True
        return self.index == 0 if self._work is None else self._work.place[2]

    @property
    def failed(self) -> bool:
        """Whether this attempt is known to have failed, as when a rank has died before `average` was complete.

        The step is then rolled back and repeated, so log nothing of it, and do not `break` on its numbers: the
        gradients are still this rank's own. False does not promise that the update will be committed.
        """
        return self._work is not None and self._work.failure is not None

    def shard(self, batch: torch.Tensor) -> torch.Tensor:
        """Returns this rank's slice of a global batch along dimension 0, and sets `weight` to the slice's length."""
        part = shard(batch, self.index, self.size)
        self.weigh(len(part), len(batch))
        return part

    def micro_batches(self, batch: Any, max_samples: int, *, weight: Callable[[Any], Any] | None = None) -> Pieces:
        """Cuts this rank's part of a batch into pieces of at most `max_samples`, for one backward pass each.

        Call `backward` on the mean loss of each piece, without dividing it: hooks scale each piece's gradient, so that
        the sum is the gradient of the whole part's mean loss. When ranks are missing and this rank's part grows, it
        gets more pieces, and so needs no more memory.

        The hooks are those of the piece that was yielded last, so call `backward` before you take the next one.
        `list()`, a prefetcher or a `break` gets LoopRuleError. The result has a length, which tells the last piece:

            pieces = step.micro_batches(batch, 8)
            for number, piece in enumerate(pieces, 1):
                is_last = number == len(pieces)

        Args:
            batch: A tensor, or tuples, lists and dictionaries of tensors. None gives no piece.
            max_samples: The most samples in one forward pass.
            weight: A function, for a loss that is not a mean over samples. It gets a piece, and returns how many terms
                the mean of its loss has, such as its tokens that are not padding. `step.weight` becomes the sum of
                these numbers, and a piece with 0 is left out.

        Raises:
            TypeError: `max_samples` is no int, or the batch has nothing that can be cut.
            ValueError: `max_samples` is below 1, the tensors differ in length, or `weight` returns no number of 0 or
                more.
        """
        assert self._work is not None
        return self._work.micro_batches(batch, max_samples, weight)

    def report(self, **numbers: float | torch.Tensor) -> None:
        """Sends numbers, such as the loss, along with the gradients. Read their totals from `trainer.reported` later.

            if trainer.reported.any("late"):
                break
            ...
            step.report(loss=loss, late=time.time() > deadline)

        `trainer.reported` has them once this update is committed: in the next loop body, at the observer's event
        "applied", and after the loop. Unlike `DataParallel.sum`, this never waits for a dead rank. A retried body reads
        the same totals again. Those of the last update reach no body of this loop.

        Call it before `step.average()`. The ranks may report different names. If a rank reports a name several times in
        a step, its mean is over all these numbers, each weighted by its micro-batch's share if it was reported within
        `micro_batches`.

        Args:
            numbers: By name: a real number, a bool, or a tensor with one element.

        Raises:
            TypeError: A value is none of these.
            RuntimeError: At the end of the loop body, if the call came after the last `step.average()`.
        """
        assert self._work is not None
        self._work.report(numbers)

    def all_gather(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns the tensors of all ranks, concatenated along dimension 0. Gradients flow back to each rank's part.

            with step:
                rows = step.shard(batch)
                images, texts = step.all_gather(encode(x[rows])), step.all_gather(embed(y[rows]))
                contrastive_loss(images, texts).backward()

        The parts are in the order of `step.index`, as `shard` cuts them, and may differ in length. Each rank may
        compute the loss of the global batch, or the mean loss of its own samples. Neither needs further scaling.

        All ranks call it at the same places, inside `with step:`, and all call `backward()`, even a rank that has no
        samples. If a rank dies, the block is exited and the step is retried. Set `step.weight` before the backward
        pass. In such a step the gradient all-reduce does not overlap with the backward pass.

        Raises:
            RuntimeError: It is called outside of `with step:`, or within a micro-batch; or the step's first call comes
                between a backward pass and `step.average()`.
            ValueError: The tensor has no dimension.
            TypeError: The model is sharded.
            StateMismatchError: The tensors of the ranks differ in their other dimensions, dtype or `requires_grad`.
        """
        assert self._work is not None
        return self._work.all_gather(tensor)

    def all_gather_object(self, value: object) -> list[Any]:
        """Returns the values of all ranks, in the order of `step.index`. Their tensors arrive on the CPU, detached.

            with step:
                tokens = sum(step.all_gather_object(int(mask.sum())))

        All ranks call it at the same places, inside `with step:`, before the first backward pass or after
        `step.average()`. If a rank dies, the block is exited and the step is retried. The loss may now be scaled by
        numbers of all ranks, so this step's `weight` is not checked against it.

        Args:
            value: Numbers, strings, None and tensors, or containers of them. Nothing is pickled.

        Raises:
            RuntimeError: It is called outside of `with step:`, or between a backward pass and `step.average()`.
            TypeError: The value has something else, or the model is sharded.
        """
        assert self._work is not None
        return self._work.all_gather_object(value)

    def weigh(self, own: float, whole: float) -> None:
        """Sets this rank's weight in the gradient average to `own`, its number of samples.

        `whole` is the number of samples in the global batch. It predicts the sum of all ranks' weights, which must be
        known for gradients to be sent during the backward pass.
        """
        self.weight = float(own)
        self._cut = self.weight, float(whole)

    def loads(self, samples: str, length: int = 0) -> None:
        """Declares which dataset this step's batch comes from, so that the ranks can check that they all use the same.

        coxless's data loader, `Batches`, calls it for you. Only the first call in a step has an effect.

        Args:
            samples: A description of the dataset, the same on all participants.
            length: The number of samples in an IterableDataset; 0 while that is unknown, and for other datasets.
        """
        if not self.samples:
            self.samples, self.length = samples, length

    def whole(self) -> float:
        """Returns the sum of all ranks' weights in the gradient average, usually the global batch size; 0 if unknown.

        This is a prediction, without communication: the global batch size given to `shard` or `weigh`, or else `size`,
        for a `weight` of 1 on each rank. It is 0 once `weight` is changed otherwise, as by `micro_batches(weight=...)`.
        """
        if self._cut is None:
            return float(self.size) if self.weight == 1 else 0.0
        weight, whole = self._cut
        return whole if self.weight == weight else 0.0

    def average(self, *, again: bool = False) -> None:
        """Averages the gradients over the ranks now, instead of after the loop body.

        Before the call, each rank has its own gradients. Afterwards they are the same on all ranks, and can be clipped
        or unscaled. To do so earlier gets LoopRuleError. Either all ranks call this, or none. Set `step.weight` (this
        rank's weight in the average) and `step.metric` (for ReduceLROnPlateau) first, and call `step.report` first.

        If the all-reduce fails, `failed` is true and this rank keeps its own gradients. The step is rolled back and
        retried after the loop body. Inside `with step:` the failure exits the block. Outside of one, the call may first
        wait for a dead rank: see `DataParallel.sum`.

        The model's buffers stay this rank's own until the loop body ends. With `seed_generators`, the global random
        generators are seeded anew, so ranks with the same seed draw the same numbers from here on, such as noise for
        the gradients.

        A second call in a step does nothing, unless `again` is true: it then averages anew, with later backward passes.
        """
        if self._work is not None:
            self._work.average(again=again)

    def __enter__(self) -> Self:
        if self._work is not None:
            self._work.unwinds = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        if self._work is None:
            return False
        self._work.unwinds = False
        return error is not None and self._work.suppresses(error)


Observer = Callable[[str, IterationLike, Mapping[str, object]], None]
"""A callback for training events. It gets the event's name, the iteration, and the event's details."""
