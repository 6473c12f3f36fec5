"""The model of a script that was written for torch's DistributedDataParallel."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn
from torch.amp import GradScaler
from torch.autograd import Variable
from torch.optim import Optimizer

from coxless.distributed import process_group
from coxless.distributed.epochs import Epochs
from coxless.distributed.loader import TrainingLoader
from coxless.training import DataParallel
from coxless.training.state.training_state import Stateful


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

    When a rank dies, the update that it was part of is dropped on all ranks, and the loader gives its batches again. A
    rank that comes back gets the state from the others, and goes on in the middle of their epoch.
    """

    def __init__(
        self, module: nn.Module, optimizer: Optimizer, *others: Stateful, scaler: GradScaler | None = None
    ) -> None:
        """Prepare the training. Nothing is exchanged yet.

        Args:
            module: The model.
            optimizer: Has the parameters of the model.
            others: What else changes during the training and has a `state_dict`, such as schedulers or an average of
                the weights. A rank that comes back gets it from the others.
            scaler: For mixed precision with float16. Leave out `scaler.step()` and `scaler.update()`.
        """
        if isinstance(optimizer, list | tuple):
            raise TypeError(
                f"optimizer is a {type(optimizer).__name__}, and DistributedDataParallel takes one: give it several "
                "parameter groups, or use coxless.training.DataParallel, which takes several optimizers"
            )
        super().__init__()
        self.module = module
        self._training: tuple[Optimizer, tuple[Stateful, ...], GradScaler | None] | None = optimizer, others, scaler
        self._epochs: Epochs | None = None
        self._averages = True
        self._queued: weakref.ref[Callable[[], None]] | None = None
        for parameter in module.parameters():
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(self._has_gradient)

    def __getstate__(self) -> dict[str, Any]:
        """A copy, such as the best model so far, has the weights. It takes no part in the training."""
        return {**super().__getstate__(), "_training": None, "_epochs": None, "_queued": None}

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

        What follows the loop over the batches is made again if a rank dies meanwhile: the same epoch then comes again,
        and the loader gives no batch. On a rank that comes back, the first epoch is that of the others.

        Args:
            start: The first epoch. If this rank has loaded a checkpoint, the one after it. The ranks begin with the
                state that is furthest.
            stop: The epoch after the last one.
            loader: Gives the batches of the training.
        """
        if self._training is None:
            raise RuntimeError("this is a copy, without an optimizer: give its module to a new DistributedDataParallel")
        group = process_group.current()
        optimizer, others, scaler = self._training
        positions = len(loader) + 1
        trainer = DataParallel(
            group.crew,
            self.module,
            optimizer,
            scaler=scaler,
            backend=group.backend,
            timeout=group.timeout,
            compare_every=positions,  # at the beginning of each epoch
            start_over=True,  # as the script does without us
        )
        schedules = [_Schedule(each) for each in others if isinstance(getattr(each, "optimizer", None), Optimizer)]
        if not schedules and hasattr(optimizer.step, "_wrapped_by_lr_sched"):
            raise ValueError(
                "the optimizer has a scheduler, and a rank that comes back needs its state: give it to "
                "DistributedDataParallel, after the optimizer"
            )
        rest = [each for each in others if not isinstance(getattr(each, "optimizer", None), Optimizer)]
        for number, thing in enumerate([*schedules, *rest]):
            trainer.register(f"{number} {type(thing).__name__}", thing)
        trainer.register(loader.describe(), _Described())
        if start:
            trainer.load_state_dict(trainer.state_dict() | {"position": start * positions})
        epochs = self._epochs = group.epochs = Epochs(
            trainer, stop=stop, batches=len(loader), scheduled=lambda: [each.made for each in schedules]
        )
        loader.begin(epochs)
        while (epoch := epochs.begin()) is not None:
            yield epoch
            epochs.end()

    def step(self) -> bool:
        """Makes the update, instead of `optimizer.step()`. Returns whether it counts.

        If not, a rank has died. The loader gives the same batches again, and what the loop changes before that in the
        scheduler, or in anything else that was given to this object, is put back.
        """
        if self._epochs is None:
            raise RuntimeError("the training has not begun: call step() within `for epoch in model.epochs(...)`")
        return self._epochs.update()

    def _has_gradient(self, _: Tensor) -> None:
        if self._averages and self._epochs is not None and (self._queued is None or self._queued() is None):
            # A backward pass that raises drops its callback without a call. A flag would stay set for ever.
            callback = self._backward_ends
            self._queued = weakref.ref(callback)
            Variable._execution_engine.queue_callback(callback)

    def _backward_ends(self) -> None:
        self._queued = None
        if self._epochs is not None:
            self._epochs.average()


class _Described:
    """Has no state. The ranks compare under which names something is registered."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        pass


class _Schedule:
    """A scheduler, and what it sets in its optimizer: neither can be put back without the other."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler, self.optimizer = scheduler, scheduler.optimizer

    @property
    def made(self) -> object:
        """How many steps it has made."""
        return getattr(self._scheduler, "last_epoch", None)

    def state_dict(self) -> dict[str, Any]:
        groups = [{name: group[name] for name in group if name != "params"} for group in self.optimizer.param_groups]
        return {"scheduler": self._scheduler.state_dict(), "groups": groups}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._scheduler.load_state_dict(state["scheduler"])
        for group, values in zip(self.optimizer.param_groups, state["groups"], strict=True):
            group.update(values)
