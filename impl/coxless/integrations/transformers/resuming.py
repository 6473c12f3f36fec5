"""The overrides of the Trainer's private methods: they take the savepoints, and steer its loop back to the last one."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import transformers
from torch.optim.lr_scheduler import ReduceLROnPlateau
from transformers.integrations.neftune import deactivate_neftune
from transformers.optimization import GreedyLR
from transformers.trainer_utils import TrainOutput

from coxless.integrations.transformers import checkpoints
from coxless.integrations.transformers.batches import Batches
from coxless.integrations.transformers.loop import Place
from coxless.integrations.transformers.run import Run

_IN_MEMORY = "a savepoint of coxless"
"""Stands for the path of a checkpoint: only with one does the Trainer begin in the middle of an epoch."""


@contextlib.contextmanager
def shadowed(owner: object, **attributes: Any) -> Iterator[None]:
    """Give an object other attributes or methods for a while."""
    before = {name: vars(owner)[name] for name in attributes if name in vars(owner)}
    vars(owner).update(attributes)
    try:
        yield
    finally:
        for name in attributes:
            vars(owner).pop(name, None)
        vars(owner).update(before)


class ResumingLoop(transformers.Trainer):  # type: ignore[misc]
    """The training loop of transformers, with savepoints. `Trainer.train` gives it its run."""

    control: Any
    is_in_train: bool
    _elastic_run: Run | None = None
    _is_reporting = False

    def _running(self) -> Run:
        if self._elastic_run is None:
            raise RuntimeError(f"{type(self).__name__} trains without the train() of coxless: call super().train()")
        return self._elastic_run

    def _init_training_state(
        self,
        max_steps: int,
        num_update_steps_per_epoch: int,
        num_train_epochs: int,
        resume_from_checkpoint: Any,
        trial: Any,
    ) -> tuple[int, int]:
        run = self._running()
        epoch, batches = super()._init_training_state(
            max_steps, num_update_steps_per_epoch, num_train_epochs, resume_from_checkpoint, trial
        )
        if run.pending is None:
            run.loop.checkpoint = None if resume_from_checkpoint is None else str(resume_from_checkpoint)
            run.loop.epoch, run.loop.batches_in_checkpoint = epoch, batches
            return epoch, batches
        return (num_train_epochs if run.resumes_at(Place.FINISHED) else run.loop.epoch), 0

    def _evaluate(self, trial: Any, ignore_keys_for_eval: Any, skip_scheduler: bool = False) -> Any:
        if self._elastic_run is not None and self._elastic_run.pending is not None:  # eval_on_start, long ago
            return {}
        return super()._evaluate(trial, ignore_keys_for_eval, skip_scheduler)

    def _run_epoch(self, **named: Any) -> None:
        run, epoch, length = self._running(), named["epoch"], named["steps_in_epoch"]
        loop, loader = run.loop, named["train_dataloader"]
        run.batches = batches = Batches(loader, epoch, self.get_resumed_dataloader)
        if run.pending is None:
            checkpoint, batches.skipped = loop.checkpoint, loop.batches_in_checkpoint
            loop.checkpoint, loop.batches_in_checkpoint = None, 0
            loop.epoch, loop.length, loop.epoch_ends, loop.grad_norm, loop.learning_rate = (
                epoch,
                length,
                False,
                None,
                None,
            )
        else:
            run.resume_batches(batches, length)
            loop.length, checkpoint = length, _IN_MEMORY
            self._do_what_is_due(run.arrive(), named)
            if loop.epoch_ends:
                return
            if self.control.should_training_stop or self.control.should_epoch_stop or batches.position >= length:
                batches.stop()
        where = {
            "train_dataloader": batches,
            "resume_from_checkpoint": checkpoint,
            "epochs_trained": epoch,
            "steps_trained_in_current_epoch": batches.position,
        }
        with self._beginning_at(batches, in_memory=checkpoint is _IN_MEMORY):
            super()._run_epoch(**named | where)

    @contextlib.contextmanager
    def _beginning_at(self, batches: Batches, *, in_memory: bool) -> Iterator[None]:
        """The Trainer counts the batches that are behind it, but neither skips them nor reads a file."""
        ignores = self.args.ignore_data_skip

        def as_it_is(*_: Any) -> Batches:
            self.args.ignore_data_skip = ignores
            return batches

        methods: dict[str, Callable[..., Any]] = {"get_resumed_dataloader": as_it_is}
        if in_memory:
            methods["_load_rng_state"] = lambda _: None
        self.args.ignore_data_skip = ignores and not batches.position
        with shadowed(self, **methods):
            yield

    def _do_what_is_due(self, place: Place, named: dict[str, Any]) -> None:
        """What the Trainer's loop does between this savepoint and its next batch."""
        run, model, trial = self._running(), named["model"], named["trial"]
        loop, handler = run.loop, self.callback_handler
        if place is Place.UPDATED:
            self.control = handler.on_optimizer_step(self.args, self.state, self.control)
            rate = self._get_learning_rate()
            follows_metric = isinstance(self.lr_scheduler, ReduceLROnPlateau | GreedyLR)
            if not self.accelerator.optimizer_step_was_skipped and not follows_metric:
                scheduler: Any = self.lr_scheduler
                with warnings.catch_warnings():  # the optimizer has made its step, in an earlier entry
                    warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step")
                    scheduler.step()
            model.zero_grad()
            self.state.global_step += 1
            self.state.epoch = loop.epoch + loop.fraction
            self.control = handler.on_step_end(self.args, self.state, self.control)
            ignored = named["ignore_keys_for_eval"]
            self._maybe_log_save_evaluate(
                self._tr_loss, loop.grad_norm, model, trial, loop.epoch, ignored, loop.started, learning_rate=rate
            )
        elif place is Place.SAVING:
            if self.args.should_save:
                checkpoints.prepare_to_save_again(
                    self._get_output_dir(trial), self.state.global_step, loop.checkpoint_ages
                )
            self._save_checkpoint(model, trial)
            self.control = handler.on_save(self.args, self.state, self.control)
            loop.checkpoint_ages = {}
            run.savepoint(Place.REPORTED)

    def _get_grad_norm(self, model: Any, grad_norm: Any = None) -> Any:
        self._running().loop.grad_norm = norm = super()._get_grad_norm(model, grad_norm=grad_norm)
        return norm

    def _maybe_log_save_evaluate(
        self,
        tr_loss: Any,
        grad_norm: Any,
        model: Any,
        trial: Any,
        epoch: float,
        ignore_keys_for_eval: Any,
        start_time: float,
        learning_rate: float | None = None,
    ) -> None:
        run = self._running()
        loop, takes_long = run.loop, self.control.should_evaluate or self.control.should_save
        if learning_rate is None:  # the epoch's last update was made in an earlier entry
            grad_norm, learning_rate = loop.grad_norm, loop.learning_rate
        loop.learning_rate = learning_rate
        with shadowed(self, _is_reporting=not run.callbacks_running):
            super()._maybe_log_save_evaluate(
                tr_loss, grad_norm, model, trial, epoch, ignore_keys_for_eval, loop.started, learning_rate=learning_rate
            )
        if takes_long and not run.callbacks_running:
            loop.checkpoint_ages = {}
            run.savepoint(Place.REPORTED)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        run = self._elastic_run
        if run is not None and self._is_reporting and not run.callbacks_running:
            # The save deletes the former best checkpoint, so the evaluation that has beaten it is committed first.
            run.loop.checkpoint_ages = checkpoints.ages(self._get_output_dir(trial)) if self.args.should_save else {}
            run.savepoint(Place.SAVING)
        super()._save_checkpoint(model, trial)

    def _finalize_training(self, trial: Any, num_train_samples: int, start_time: float) -> TrainOutput:
        run = self._running()
        if run.resumes_at(Place.FINISHED):
            run.arrive()
            self._memory_tracker.stop_and_update_metrics()
            self._leave_training()
            assert run.loop.output is not None
            return TrainOutput(*run.loop.output)
        if run.pending is not None:
            raise RuntimeError(
                f"the state to resume is in epoch {run.loop.epoch + 1}, and the arguments now ask for only "
                f"{self.state.num_train_epochs}: give those of the first start"
            )
        with run.protecting():  # it loads the best model
            output: TrainOutput = super()._finalize_training(trial, num_train_samples, run.loop.started)
        run.batches, run.loop.output = None, list(output)
        run.savepoint(Place.FINISHED)
        return output

    def _leave_training(self) -> None:
        if self.is_in_train and hasattr(self, "neftune_hook_handle"):
            deactivate_neftune(self.model, self.neftune_hook_handle, self.accelerator)
        self.is_in_train = False
