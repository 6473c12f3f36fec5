"""The model of a script that was written for torch's DistributedDataParallel."""

import math
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer

from coxless._internal.pytorch.private import after_backward, has_scheduler
from coxless.training import DataParallel, Step, Values
from coxless.training.data.micro_batches import micro_batch_count, micro_batches
from coxless.training.state.training_state import Stateful
from coxless_deprecated.distributed import process_group
from coxless_deprecated.distributed.epochs import Cursor, Epochs
from coxless_deprecated.distributed.loader import TrainingLoader


class DistributedDataParallel(nn.Module):  # type: ignore[misc]  # torch's types are not followed
    """Trains a model as torch's DistributedDataParallel does, and goes on when ranks die.

        model = DistributedDataParallel(net, optimizer, scheduler)
        for epoch in model.epochs(start, EPOCHS, loader):
            sampler.set_epoch(epoch)
            for x, y in loader:
                loss(model(x), y).backward()
                model.step()
                scheduler.step()
                optimizer.zero_grad()

    After `backward()` the gradients are the mean over all ranks. `step()` makes the update, once all have agreed on it.

    When a rank dies, the others wait until it is restarted. It gets the state from them, and goes on in the middle of
    their epoch. If it does not come back, the update is dropped, and the loader gives its batches again.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizer,
        *others: Stateful,
        scaler: GradScaler | None = None,
        start_over: bool = False,
    ) -> None:
        """Prepare the training. Nothing is exchanged yet.

        Args:
            module: The model.
            optimizer: Has the parameters of the model.
            others: What else changes during the training and has a `state_dict`, such as schedulers or an average of
                the weights. A rank that comes back gets it from the others.
            scaler: For mixed precision with float16. Leave out `scaler.step()` and `scaler.update()`.
            start_over: Begin again from nothing when all ranks have died after the first epoch and none has loaded a
                checkpoint, instead of raising StateLostError.
        """
        if isinstance(optimizer, list | tuple):
            raise TypeError(
                f"optimizer is a {type(optimizer).__name__}, and DistributedDataParallel takes one: give it several "
                "parameter groups, or use coxless.training.DataParallel, which takes several optimizers"
            )
        super().__init__()
        self.module = module
        self._training: tuple[Optimizer, tuple[Stateful, ...], GradScaler | None, bool] | None
        self._training = optimizer, others, scaler, start_over
        self._values = Values()
        self._epochs: Epochs | None = None
        self._averages = True
        self._queued: weakref.ref[Callable[[], None]] | None = None
        for parameter in module.parameters():
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(self._has_gradient)

    def __getstate__(self) -> dict[str, Any]:
        """A copy, such as the best model so far, has the weights. It takes no part in the training."""
        return {**super().__getstate__(), "_training": None, "_epochs": None, "_queued": None, "_values": None}

    def forward(self, *arguments: Any, **named: Any) -> Any:
        """Calls the model."""
        return self.module(*arguments, **named)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within this, a backward pass adds to the gradients of this rank only. The next one outside averages them."""
        before, self._averages = self._averages, False
        try:
            yield
        finally:
            self._averages = before

    def epochs(self, start: int, stop: int, loader: TrainingLoader) -> Iterator[int]:
        """Yields the number of each epoch from `start` to `stop - 1`.

        On a rank that comes back, the first epoch is that of the others, and the loader gives what is left of it.

        Args:
            start: The first epoch. If this rank has loaded a checkpoint, the one after it. The ranks begin with the
                state that is furthest.
            stop: The epoch after the last one.
            loader: Gives the batches of the training.
        """
        if self._training is None:
            raise RuntimeError("this is a copy, without an optimizer: give its module to a new DistributedDataParallel")
        if self._epochs is not None:
            raise RuntimeError(
                "epochs() is called a second time, and a training has one loop over its epochs: begin the next phase "
                "inside of it, with `if epoch == N:`, or take coxless.training.DataParallel, which has several loops"
            )
        group = process_group.current()
        optimizer, others, scaler, start_over = self._training
        positions = len(loader) + 1
        trainer = DataParallel(
            group.crew,
            self.module,
            optimizer,
            scaler=scaler,
            backend=group.backend,
            timeout=group.timeout,
            compare_every=positions,  # at the beginning of each epoch
        )
        # Within the first epoch the script has no checkpoint of its own, and begins again as it does without us.
        until = math.inf if start_over else len(loader)
        trainer._driver.configure_for_distributed(self._values, start_over_until=until)
        scheduled = any(getattr(each, "optimizer", None) is optimizer for each in others)
        if not scheduled and has_scheduler(optimizer):
            raise ValueError(
                "the optimizer has a scheduler, and a rank that comes back needs its state: give it to "
                "DistributedDataParallel, after the optimizer"
            )
        for number, thing in enumerate(others):
            trainer.register(f"{number} {type(thing).__name__}", thing)
        trainer.register(loader.describe(), cursor := Cursor())  # the ranks compare the name
        if start:
            trainer._driver.storage.set_up.has_loaded = True
            trainer.load_state_dict(trainer.state_dict() | {"position": start * positions})
        self._epochs = group.epochs = Epochs(trainer, cursor, stop=stop, batches=len(loader))
        loader.begin(self._epochs)
        return self._epochs.loop()

    def step(self) -> bool:
        """Makes the update, instead of `optimizer.step()`. Returns whether it counts.

        If not, a rank is gone, or the gradients are not finite. The loader gives the same batches again, and what the
        loop changes before that in the scheduler, or in anything else that was given to this object, is rolled back.
        """
        epochs = self._begun("step")
        process_group.current().warn_of_old_answers()
        return epochs.update()

    def keep(self, **initial: Any) -> Values:
        """Adds plain values to the state, such as the best score: see `DataParallel.keep`."""
        self._values._declare(initial)
        return self._values

    def evaluate(self, function: Callable[[Any], Any], dataset: Any, *, batch_size: int, **options: Any) -> Any:
        """Returns the sum of a function over a dataset: see `DataParallel.evaluate`. Call it where `all_reduce` is."""
        (epochs := self._begun("evaluate")).check_exchange()
        return epochs.trainer.evaluate(function, dataset, batch_size=batch_size, **options)

    def once(self, function: Callable[..., object], *arguments: Any, **named: Any) -> None:
        """Has one rank call a function: see `DataParallel.once`. Call it where `all_reduce` is."""
        (epochs := self._begun("once")).check_exchange()
        epochs.trainer.once(function, *arguments, **named)

    def attempt(self) -> Step:
        """Returns a context for the body of the loop over the batches, as `with step:` is for `DataParallel`.

        When a rank dies, the block is left at once, and the others go on without waiting for that rank.
        """
        return self._begun("attempt").attempt().step

    def micro_batches(self, batch: Any, max_samples: int) -> Iterator[Any]:
        """Cuts a batch into pieces for one backward pass each: see `Step.micro_batches`. The last one averages."""
        last = micro_batch_count(batch, max_samples) - 1
        for number, piece in enumerate(micro_batches(batch, max_samples, self.module.parameters())):
            with nullcontext() if number == last else self.no_sync():
                yield piece

    def _begun(self, name: str) -> Epochs:
        if self._epochs is None:
            raise RuntimeError(f"the training has not begun: call {name}() within `for epoch in model.epochs(...)`")
        return self._epochs

    def _has_gradient(self, _: Tensor) -> None:
        if self._averages and self._epochs is not None and (self._queued is None or self._queued() is None):
            # A backward pass that raises drops its callback without a call. A flag would stay set for ever.
            callback = self._backward_ends
            self._queued = weakref.ref(callback)
            after_backward(callback)

    def _backward_ends(self) -> None:
        self._queued = None
        if self._epochs is not None:
            self._epochs.average()
