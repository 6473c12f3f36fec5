"""Steers the stock loop back to a savepoint.

The Trainer is given a checkpoint that holds only a step number, so its loop begins in the right epoch and update. When
it asks for its first batches, the state is restored. The loop itself is not restated, since each version has another.
"""

import logging
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NoReturn

import torch
from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher, IterableDatasetShard
from torch import Tensor
from transformers import EarlyStoppingCallback, TrainerState
from transformers import trainer as stock_module
from transformers.trainer_callback import ProgressCallback
from transformers.trainer_utils import TrainOutput, has_length

from coxless._internal.patching import replaced
from coxless._internal.state.changes import Change, compare
from coxless.errors import StateMismatchError
from coxless.savepoints.rank.loading.edited import ANY, may_change
from coxless.savepoints.rank.loops.bars import following_bars, move_tqdm
from coxless.savepoints.rank.loops.feeds import Feed
from coxless.savepoints.rank.session import Session
from coxless.savepoints.trainers.samplers import refuse
from coxless.savepoints.trainers.transformers import checkpoints, explicit
from coxless.savepoints.trainers.transformers.batches import Batches
from coxless.savepoints.trainers.transformers.progress import INTERVALS, KIND, Progress, callbacks_of, saved_stream
from coxless.savepoints.trainers.transformers.requirements import LOADS
from coxless.savepoints.trainers.transformers.resizing import Weights, WithLength, is_dealt
from coxless.savepoints.trainers.transformers.streams import Redealt
from coxless.savepoints.trainers.transformers.training import Call, Training

_OTHERWISE = "Give the arguments of the first start, or use resume_from_checkpoint and an empty checkpoint folder"
_TO_GO_ON = "To go on, use resume_from_checkpoint and an empty checkpoint folder"
_REDEALT = (
    "With %d ranks in place of %d, the stream keeps its global batches. They are dealt to the ranks that are here."
)
_LOADER = "loader"
"""The name that the engine gives to the first."""


class ResumedTraining(Training):
    """A training that has a savepoint. Its `resume_from_checkpoint` is no rollback, and is not read."""

    def __init__(self, trainer: Any, session: Session, progress: Progress) -> None:
        super().__init__(trainer, session, progress)
        self._steering = self._installed.enter_context(ExitStack())
        self._files = self._installed.enter_context(ExitStack())
        self._weights = Weights(trainer)
        self._is_resized = session.client.size != progress.size or progress.stream is not None
        self._prepared: Any = None
        """The loader that Accelerate has prepared as for the ranks with which the training began."""
        self._stream: Feed | None = None
        """It stands for that loader if its batches are dealt anew, which the engine does only with indices."""
        self._is_restored = False
        self._stand_in = ""
        """The folder of the checkpoint that holds only a step number."""
        self._idles = False
        """The pass was over at the savepoint, so the loop only has to leave it."""
        self._was_reported = False
        """The savepoint lies after the end of its epoch."""
        self._owed_loss: float | None = None
        """The saved sum, until it is in the loop's own variable."""
        self._is_edit = session.client.is_new_launch and not session.client.replays
        self._is_reopened, self._batch_size = False, progress.batch_size
        self._changes: list[Change] = []
        self._new_intervals: list[str] = []
        self._has_other_epochs, self._last_weights = False, ""
        """The Trainer's checkpoint of the last update, if the savepoint has the best weights instead."""

    def _train(self, stock: Callable[[Any], Any], checkpoint: Any) -> Any:
        trainer, progress, install = self._trainer, self._progress, self._installed.enter_context
        self._stand_in = self._files.enter_context(tempfile.TemporaryDirectory(prefix="coxless-"))
        self._write_stand_in(0)
        self._wrap(trainer, **dict.fromkeys(LOADS, self._load))
        if trainer.is_deepspeed_enabled:
            self._wrap(stock_module, deepspeed_load_checkpoint=self._load_for_deepspeed)
        self._wrap(stock_module, speed_metrics=self._speed_metrics)
        log = logging.getLogger(stock_module.__name__)
        log.addFilter(self._is_no_idle_talk)
        self._installed.callback(log.removeFilter, self._is_no_idle_talk)
        if self._is_resized:
            # Each batch keeps its global size, so the script must not make up for the ranks by accumulating.
            install(replaced(trainer.args, "gradient_accumulation_steps", progress.accumulation))
            self._wrap(trainer, training_step=self._weights.training_step)
        self._wrap(trainer, training_step=self._training_step)
        output = stock(self._stand_in)
        if progress.output is None:
            return self._finish(output)
        self._restore()
        return TrainOutput(*progress.output) if progress.output else None

    def _load(self, original: Call, *arguments: Any, **named: Any) -> Any:
        """The stand-in has nothing to load. Later a subclass or a callback may load a checkpoint, such as the best."""
        is_real = self._is_restored and self._stand_in not in (*arguments, *named.values())
        return original(*arguments, **named) if is_real else None

    def _load_for_deepspeed(self, original: Call, engine: Any, path: str, *arguments: Any, **named: Any) -> None:
        if path != self._stand_in:  # the best checkpoint, at the end
            original(engine, path, *arguments, **named)

    def _write_stand_in(self, step: int) -> None:
        intervals = {name: self._progress.state[name] for name in INTERVALS}
        state = TrainerState(global_step=step, train_batch_size=self._trainer.args.train_batch_size, **intervals)
        state.save_to_json(str(Path(self._stand_in, "trainer_state.json")))

    def _is_no_idle_talk(self, _: logging.LogRecord) -> bool:
        """The loop takes an epoch of one update that idles for an empty one, and warns."""
        return not self._idles

    def _speed_metrics(self, original: Call, split: str, start: float, *arguments: Any, **named: Any) -> Any:
        return original(split, self._began if split == "train" else start, *arguments, **named)

    def _prepare_loader(self, original: Call, loader: Any, *arguments: Any, **named: Any) -> Any:
        progress, rank = self._progress, self._session.client.rank
        then, is_stream = progress.batch_size or loader.batch_size, is_dealt(loader)
        if not self._is_resized:
            if is_stream and then != loader.batch_size:  # no length tells that
                raise StateMismatchError(
                    f"the state to resume has batches of {then} samples, and the script now has {loader.batch_size}. "
                    f"{_OTHERWISE}"
                )
            return super()._prepare_loader(original, loader, *arguments, **named)
        if is_stream or named.get("dispatch_batches"):
            rank = 0
            if then != loader.batch_size:
                vars(loader)["batch_size"] = loader.batch_sampler.batch_size = then
        elif named.get("split_batches") and then is not None:  # Accelerate checks that it divides
            vars(loader)["batch_size"] = loader.batch_sampler.batch_size = then
        named |= {"num_processes": progress.size, "process_index": rank % progress.size}
        self._prepared = prepared = super()._prepare_loader(original, loader, *arguments, **named)
        progress.batch_size = then
        if is_stream and type(prepared) is not DataLoaderDispatcher:
            if prepared.dataset is not loader.dataset and type(prepared.dataset) is not IterableDatasetShard:
                self._refuse("each rank has read its own shards of the stream, since dispatch_batches is False")
            if then is None:
                self._refuse("the stream makes its own batches, and dispatch_batches is False")
        return prepared

    def _refuse(self, cause: str) -> NoReturn:
        refuse(self._session, self._progress.size, cause)

    def _divide(self, loader: Any) -> None:
        """Let the loader that was prepared for the old ranks serve those that are here."""
        client, then = self._session.client, self._progress.size
        if is_dealt(loader):
            if self._progress.skipped:
                self._refuse("the stream is in the epoch that began at resume_from_checkpoint")
            dealt = Redealt(loader, then, client.rank, client.size)
            self._stream = Feed(_LOADER, dealt, 0, then, then, self._session.warn)
            self._stream.cursor.keeps_batches = True
            self._installed.callback(self._stream.close)
            if not client.rank and client.size != then:
                self._session.warn(_REDEALT, client.size, then)
        elif isinstance(shard := loader.batch_sampler or loader.sampler, BatchSamplerShard):
            if shard.num_processes != then:
                self._refuse(f"{type(shard.batch_sampler).__name__} makes its batches for the ranks that are here")
            shard.process_index, shard.num_processes = client.rank, client.size

    def _feed(self, loaders: list[Any], roots: dict[str, object], left_alone: list[object]) -> dict[int, Feed]:
        if (stream := self._stream) is None:
            return super()._feed(loaders, roots, left_alone)
        super()._feed([], {_LOADER: loaders[0]} | roots, [*left_alone, *loaders, *stream.cursor.left_alone()])
        self._progress.stream = saved_stream(self._session.client.resume)
        return {id(loaders[0]): stream}

    def _position(self) -> Any:
        if self._stream is not None:
            self._progress.stream = self._stream.state_dict(self._batches.loop[1] if self._batches else None)
        return super()._position()

    def _plan(self, original: Call, args: Any, loader: Any, *arguments: Any, **named: Any) -> Any:
        progress, self._is_planned = self._progress, True
        if loader is self._prepared:
            self._divide(loader)
        if self._is_resized and progress.length is not None:
            loader = WithLength(loader, progress.length)
        values = original(args, loader, *arguments, **named)
        epochs, self._updates_per_epoch, max_steps = values[0], values[1], values[-1]
        self._check_batches(loader)
        self._check_end(epochs, max_steps)
        self._new_intervals += progress.follow(args, max_steps)
        if progress.output is not None:
            self._write_stand_in(epochs * self._updates_per_epoch)
        else:  # the step number at the end of an epoch would stand for the start of the next
            updates = min(progress.updates, self._updates_per_epoch - 1)
            self._write_stand_in(progress.epoch * self._updates_per_epoch + updates)
        self._steer()
        return values

    def _check_batches(self, loader: Any) -> None:
        """The loop counts in updates, so these have to keep their samples."""
        progress, accumulation = self._progress, self._trainer.args.gradient_accumulation_steps
        length, now = len(loader) if has_length(loader) else None, progress.batch_size or 1
        then = self._batch_size or now
        if (length, accumulation) == (progress.length, progress.accumulation):
            return
        has_reason = then != now or may_change(getattr(loader, "dataset", None))
        if then * progress.accumulation != now * accumulation or not has_reason:
            raise StateMismatchError(
                f"the state to resume has {progress.length} batches in an epoch and {progress.accumulation} in an "
                f"update, and the script now has {length} and {accumulation}. The batch size times the accumulation "
                f'has to stay, and a changed dataset needs the attribute coxless_fingerprint = "{ANY}". {_OTHERWISE}'
            )
        self._has_other_epochs = then == now
        self._note("gradient_accumulation_steps", progress.accumulation, accumulation)
        progress.length, progress.accumulation, progress.skipped = length, accumulation, progress.skipped * then // now

    def _check_end(self, epochs: int, max_steps: int) -> None:
        """Decide whether a training that has ended goes on."""
        progress = self._progress
        step, planned = progress.state["global_step"], progress.state["max_steps"]
        has_more = step < max_steps and progress.epoch < epochs
        has_ended = progress.output is not None or step >= planned
        if max_steps != planned and not (has_more and (self._is_edit or not has_ended)):
            raise StateMismatchError(
                f"the state to resume is at update {step} of {planned}, and the script now asks for {max_steps}. "
                f"{_OTHERWISE}"
            )
        self._note("max_steps", planned, max_steps)
        was_stopped = progress.control.get("should_training_stop") or max_steps != planned
        if not (self._is_edit and has_ended and has_more and was_stopped) or self._has_no_patience():
            return
        if obstacle := self._prepare_to_go_on(step):
            text = f"training has ended at update {step}, and {obstacle}. {_TO_GO_ON}"
            if max_steps != planned:
                raise StateMismatchError(f"the {text}")
            self._session.warn("The %s.", text)
        else:
            self._is_reopened = True
            progress.reopen()

    def _prepare_to_go_on(self, step: int) -> str:
        """Find the weights of the last update. Returns why the training cannot go on, or ""."""
        progress, args = self._progress, self._trainer.args
        is_cut = progress.epoch_ended and progress.updates < self._updates_per_epoch and progress.length is not None
        if is_cut and progress.stopped_pass is None and progress.output is not None and not self._has_other_epochs:
            return "its place in that epoch was not saved"
        best = progress.state.get("best_global_step")
        if args.load_best_model_at_end and progress.output is not None and best not in (None, step):
            if self._trainer.is_deepspeed_enabled:
                return f"load_best_model_at_end has replaced DeepSpeed's state by that of update {best}"
            if not (last := Path(args.output_dir, f"checkpoint-{step}")).is_dir():
                return f"load_best_model_at_end has replaced its weights by those of update {best}, and {last} is gone"
            self._last_weights = str(last)
        return ""

    def _has_no_patience(self) -> bool:
        """Whether an early stop stands with the patience that the script gives now."""
        return any(
            self._progress.exported.get(name, {}).get("early_stopping_patience_counter", 0)
            >= each.early_stopping_patience
            for name, each in callbacks_of(self._trainer).items()
            if isinstance(each, EarlyStoppingCallback)
        )

    def _note(self, name: str, then: int, now: int) -> None:
        self._changes += compare({name: then}, {name: then}, {name: now}).values()

    def _steer(self) -> None:
        """Make the loop skip, and not evaluate at its start. Callbacks and the engine see the script's own values."""
        for name in ("ignore_data_skip", "eval_on_start"):
            self._steering.enter_context(replaced(self._trainer.args, name, value=False))

    def _begin(self) -> None:
        self._files.close()  # now, since a kill would leave them behind
        self._track()
        engine, progress = self._loop.engine, self._progress
        engine.context.changes += self._changes
        if self._is_reopened:
            engine.context.amended.append("`control.should_training_stop`")
        engine.context.amended += [f"`{name}`" for name in self._new_intervals]
        if progress.stopped_pass is not None and engine.resumed is not None:
            progress.stopped_pass = self._loop.resumed[KIND]["stopped_pass"]  # with its tensors
            for name, state in progress.stopped_pass.items() if self._is_reopened else ():
                if self._stream is None:
                    engine.resumed["loaders"][name] |= state
                else:
                    progress.stream = state
        engine.load_weights()
        self._progress.load_into(self._trainer, {})

    def _call_event(self, original: Call, event: str, args: Any, state: Any, control: Any, **named: Any) -> Any:
        progress = self._progress
        if self._is_restored:
            if event == "on_epoch_end" and self._idles:
                self._idles = False
                vars(control).update(progress.control)
                if self._was_reported:
                    return control
            return super()._call_event(original, event, args, state, control, **named)
        self._steering.close()
        if progress.output is not None:  # the callbacks have heard all of it
            original = lambda *_, **__: control  # noqa: E731
        if event == "on_epoch_begin":
            state.epoch = float(progress.epoch)
            control = self._notify(original, event, args, state, control, **named)
        elif event == "on_train_begin":
            control = super()._call_event(original, event, args, state, control, **named)
            if progress.output is not None:
                state.best_model_checkpoint = None  # it has been loaded, and the script may have deleted it since
        else:
            control = original(event, args, state, control, **named)
        self._steer()
        return control

    def _get_batch_samples(self, original: Call, batches: Any, count: int, *arguments: Any, **named: Any) -> Any:
        self._batches = batches if isinstance(batches, Batches) else None
        if not self._is_restored:
            self._arrive()
        if self._idles:
            return [], None
        if self._rest is None:
            # After a skip, version 4 asks for more than is left. To end the pass would change `gather_for_metrics`.
            count = min(count, self._own_batches().left())
        if self._is_resized:
            return self._weights.get_batch_samples(original, self._own_batches(), count, *arguments, **named)
        return original(batches, count, *arguments, **named)

    def _restore(self) -> None:
        trainer = self._trainer
        self._steering.close()
        for name in self._progress.eval_workers:  # only the pass that starts them draws from the global generator
            if name != "eval" or not isinstance(trainer.eval_dataset, dict | None):
                loader = trainer.get_eval_dataloader(None if name == "eval" else name)
                iter(getattr(loader, "base_dataloader", loader))
                self._session.warn(
                    "The persistent workers of the evaluation are started anew. If they draw random numbers, those "
                    "differ from now on. Without dataloader_persistent_workers they do not."
                )
        if self._stream is not None and self._batches is not None and self._progress.stream is not None:
            self._loop.load_roots()
            self._stream.resume(self._progress.stream, self._batches.loop[1])
        if self._session.client.is_explicit:
            explicit.load_state_dict(trainer, self._of_the_state, self._loop.resumed[explicit.KEY])
        self._loop.restore(None if self._batches is None else self._batches.loop)
        if self._last_weights:
            model = [trainer.model_wrapped] if trainer.is_fsdp_enabled else []  # sentence-transformers takes none
            type(trainer)._load_from_checkpoint(trainer, self._last_weights, *model)
        self._progress.load_into(trainer, self._of_the_state)
        self._is_restored = True
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, ProgressCallback):
                with following_bars():
                    move_tqdm(callback.training_bar, trainer.state.global_step)
                    callback.current_step = trainer.state.global_step

    def _arrive(self) -> None:
        """Restore the savepoint, and do what the loop has done between it and the next batch."""
        trainer, progress = self._trainer, self._progress
        self._own_batches()
        self._restore()
        if trainer.args.should_save:
            checkpoints.restore_ages(str(trainer.args.output_dir), progress.checkpoint_ages)
        if progress.saves:
            progress.saves = False
            trainer._save_checkpoint(trainer.model_wrapped, None)
            trainer.control = trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)
            self._mark(wanted=True)
        self._owed_loss, self._was_reported, control = progress.loss, progress.epoch_ended, trainer.control
        is_over = progress.epoch_ended or progress.updates >= self._updates_per_epoch or progress.ran_out
        self._idles = is_over or control.should_epoch_stop or control.should_training_stop
        if self._idles:
            progress.control, control.should_epoch_stop = dict(vars(control)), True

    def _report(self, original: Call, loss: Tensor, grad_norm: Any, *arguments: Any, **named: Any) -> None:
        if self._owed_loss is not None:
            loss.fill_(self._owed_loss)
            self._owed_loss = None
        if self._is_resized and self._progress.epoch_ended:  # `train_loss` takes the rest from one rank's share alone
            loss.copy_(self._trainer.accelerator.reduce(loss, "mean"))
        if named.get("learning_rate") is None:  # the epoch's last update was made in an earlier start
            grad_norm, named["learning_rate"] = self._progress.grad_norm, self._progress.learning_rate
        if self._was_reported:
            self._was_reported, self._batches = False, None
        else:
            super()._report(original, loss, grad_norm, *arguments, **named)

    def _training_step(self, original: Call, *arguments: Any, **named: Any) -> Any:
        """The loop adds the result to a local variable, which is still 0. So the first one brings the saved sum."""
        loss, trainer = original(*arguments, **named), self._trainer
        if self._owed_loss is None:
            return loss
        owed, self._owed_loss = torch.tensor(self._owed_loss, device=loss.device), None
        if trainer.args.logging_nan_inf_filter and not loss.isfinite():
            return owed + owed / (1 + trainer.state.global_step - trainer._globalstep_last_logged)
        return owed + loss
