"""One call of `train`, with savepoints where the stock loop has logged, evaluated and saved an update or an epoch."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from accelerate import accelerator, skip_first_batches
from torch import Tensor
from transformers import trainer as stock_module
from transformers.trainer_utils import has_length

from coxless._internal.patching import replaced, wrapped
from coxless.savepoints.rank.inexact import Inexact
from coxless.savepoints.rank.loading.anatomy import is_loader
from coxless.savepoints.rank.loops.feeds import Feed
from coxless.savepoints.rank.marked import MarkedLoop
from coxless.savepoints.rank.session import Session
from coxless.savepoints.trainers.samplers import label
from coxless.savepoints.trainers.transformers import checkpoints, explicit
from coxless.savepoints.trainers.transformers.batches import Batches, through
from coxless.savepoints.trainers.transformers.progress import Progress, callbacks_of
from coxless.savepoints.trainers.transformers.resizing import is_dealt
from coxless.savepoints.trainers.transformers.tracked import roots_of, things_of

Call = Callable[..., Any]
_OWN_LOOP = (
    "%s has a training loop of its own, which cannot be resumed: let it call that of transformers.Trainer, or write "
    "the loop with coxless.track"
)
_OTHER_MEMBERS = Inexact(
    "The Trainer has got another optimizer or other callbacks during the training. A fault undoes that, so results "
    "can differ. Give it all of them before train(), and switch them on and off by attributes."
)
_NO_LOADER = (
    "get_train_dataloader() returns a %s, in which no resume could find its place. Return "
    "DataLoader(batches, batch_size=None)"
)


class Training:
    """A method with the argument `original` wraps that method of the Trainer."""

    def __init__(self, trainer: Any, session: Session, progress: Progress) -> None:
        self._trainer, self._session, self._progress = trainer, session, progress
        self._installed = ExitStack()
        self._loop: MarkedLoop
        self._updates_per_epoch, self._began = 1, time.time() - progress.seconds
        self._is_planned = self._is_unprotected = False
        self._rest: Any = None
        """The loader for the rest of an epoch that began at the framework's checkpoint."""
        self._batches: Batches | None = None
        self._loss: Tensor | None = None
        """The loop's own sum, while it reports."""
        self._has_saved, self._rotation = False, checkpoints.Rotation(session.client)
        self._of_the_state: dict[str, Any] = {}
        """It is empty at each start, so all that `Progress` puts here counts as a change."""
        self._members: tuple[Any, list[str]] = None, []

    def run(self, stock: Callable[[Any], Any], checkpoint: Any) -> Any:
        """Call the stock `train` with a `resume_from_checkpoint`."""
        trainer = self._trainer
        with self._installed:
            self._wrap(trainer.callback_handler, call_event=self._call_event)
            self._wrap(trainer, get_train_dataloader=self._make_loader)
            self._wrap(trainer, set_initial_training_values=self._plan, get_batch_samples=self._get_batch_samples)
            self._wrap(trainer, _maybe_log_save_evaluate=self._report, _save_checkpoint=self._save)
            if hasattr(trainer, "_rotate_checkpoints"):  # an older version
                self._wrap(trainer, _rotate_checkpoints=self._rotation.rotate)
            else:
                self._wrap(stock_module, rotate_checkpoints=self._rotation.rotate)
            output = self._train(stock, checkpoint)
        if hasattr(self, "_loop"):
            self._loop.end()
        return output

    def _train(self, stock: Callable[[Any], Any], checkpoint: Any) -> Any:
        output = stock(checkpoint)
        if hasattr(self, "_loop"):
            return self._finish(output)
        if not self._is_unprotected:
            # It has not even told its callbacks. An error now would only lose what it has trained.
            self._session.warn(f"{_OWN_LOOP}.", type(self._trainer).__name__)
        return output

    def _finish(self, output: Any) -> Any:
        self._rotation.catch_up(at_end=True)
        self._batches, self._progress.output = None, list(output or ())  # a subclass may return nothing
        self._mark(wanted=True)
        return output

    def _wrap(self, owner: object, **wrappers: Call) -> None:
        for name, each in wrappers.items():
            self._installed.enter_context(wrapped(owner, name, each))

    def _make_loader(self, original: Call, *arguments: Any, **named: Any) -> Any:
        """Wraps `get_train_dataloader`, which a callback may call too."""
        if self._is_planned:
            return original(*arguments, **named)
        with wrapped(accelerator, "prepare_data_loader", self._prepare_loader):
            return original(*arguments, **named)

    def _prepare_loader(self, original: Call, loader: Any, *arguments: Any, **named: Any) -> Any:
        self._progress.batch_size = loader.batch_size
        prepared = original(loader, *arguments, **named)
        if self._progress.size == 1 and not is_dealt(prepared):
            label(prepared, self._session.client.rank, self._session.client.size)
        return prepared

    def _plan(self, original: Call, args: Any, loader: Any, *arguments: Any, **named: Any) -> Any:
        """Wraps `set_initial_training_values`: its results begin with the epochs and the updates of one."""
        values = original(args, loader, *arguments, **named)
        self._progress.length, self._updates_per_epoch = len(loader) if has_length(loader) else None, values[1]
        self._progress.follow(args, values[-1])
        self._is_planned = True
        if not is_loader(loader):
            self._installed.close()
            self._is_unprotected = True
            self._session.leave_unprotected(_NO_LOADER % type(loader).__name__)
        return values

    def _begin(self) -> None:
        """The model is wrapped and the optimizer is made, and no callback has heard of the training yet."""
        trainer, progress = self._trainer, self._progress
        progress.epoch, updates = divmod(trainer.state.global_step, self._updates_per_epoch)
        progress.updates = 0 if trainer.args.ignore_data_skip else updates
        progress.skipped = progress.updates * progress.accumulation
        self._track()

    def _track(self) -> None:
        trainer, install = self._trainer, self._installed.enter_context
        loaders = [trainer.callback_handler.train_dataloader]
        owner, name = trainer, "get_resumed_dataloader"
        if not hasattr(owner, name):  # an older version
            owner, name = stock_module, skip_first_batches.__name__
        if self._progress.skipped:  # the engine has to know this loader before the loop asks for it
            self._rest = getattr(owner, name)(loaders[0], self._progress.skipped)
            loaders.append(self._rest)
        install(replaced(owner, name, self._skip))
        roots, left_alone = roots_of(trainer)
        if self._session.client.is_explicit:
            left_alone += explicit.left_alone(trainer)
        else:
            roots["trainer.state"] = self._of_the_state
        feeds = self._feed(loaders, roots, left_alone)
        for kind in set(map(type, loaders)):
            install(through(self._loop, feeds, kind))

    def _feed(self, loaders: list[Any], roots: dict[str, object], left_alone: list[object]) -> dict[int, Feed]:
        """Make the engine. Returns a feed for the id of each loader."""
        self._loop = MarkedLoop(self._session, [*things_of(self._trainer), *loaders], roots, left_alone)
        return self._loop.feeds

    def _skip(self, loader: Any, *_: object) -> Any:
        """The loop asks for the rest of an epoch. After a savepoint, the feed finds that by itself."""
        if self._rest is None:
            return loader
        if hasattr(self._rest, "set_epoch"):
            self._rest.set_epoch(self._progress.epoch)
        return self._rest

    def _call_event(self, original: Call, event: str, *arguments: Any, **named: Any) -> Any:
        progress = self._progress
        if event == "on_train_begin":
            self._begin()
        elif event == "on_epoch_begin" and progress.epoch_ended:
            progress.epoch, progress.updates, progress.skipped, self._rest = progress.epoch + 1, 0, 0, None
            progress.epoch_ended, progress.grad_norm, progress.learning_rate = False, None, None
        elif event == "on_step_end":
            progress.updates += 1
        elif event == "on_epoch_end":
            progress.epoch_ended = True
        control = self._notify(original, event, *arguments, **named)
        if event == "on_train_begin":
            self._members = self._trainer.optimizer, list(callbacks_of(self._trainer))
        return control

    def _notify(self, original: Call, event: str, *arguments: Any, **named: Any) -> Any:
        """Call the callbacks. A resume repeats two events, and restores the savepoint over what they assign."""
        if event not in ("on_train_begin", "on_epoch_begin"):
            return original(event, *arguments, **named)
        with self._loop.engine.heads.hook(is_faithful=event == "on_train_begin"):
            return original(event, *arguments, **named)

    def _get_batch_samples(self, original: Call, batches: Any, count: int, *arguments: Any, **named: Any) -> Any:
        self._batches = batches if isinstance(batches, Batches) else None
        return original(batches, count, *arguments, **named)

    def _own_batches(self) -> Batches:
        if self._batches is None:
            raise RuntimeError(_OWN_LOOP % type(self._trainer).__name__)
        return self._batches

    def _report(self, original: Call, loss: Tensor, grad_norm: Any, *arguments: Any, **named: Any) -> None:
        """Wraps `_maybe_log_save_evaluate`, which the loop calls after each update and each epoch."""
        if self._loss is not None:  # a callback calls it
            original(loss, grad_norm, *arguments, **named)
            return
        self._own_batches()
        self._progress.grad_norm, self._progress.learning_rate = grad_norm, named.get("learning_rate")
        self._loss, self._has_saved = loss, False
        original(loss, grad_norm, *arguments, **named)
        if not self._progress.epoch_ended:
            feed, opened = self._own_batches().loop
            is_cut = self._trainer.control.should_training_stop and self._progress.updates < self._updates_per_epoch
            self._progress.stopped_pass = {feed.name: feed.state_dict(opened)} if is_cut and opened.is_open else None
        self._mark(wanted=self._has_saved)  # a save may delete files to which the last savepoint refers
        self._loss = None
        if self._progress.epoch_ended:
            self._batches = None  # its workers end

    def _save(self, original: Call, *arguments: Any, **named: Any) -> None:
        args, state = self._trainer.args, self._trainer.state
        if self._loss is not None and args.save_total_limit and state.best_global_step == state.global_step:
            # The save may delete the former best checkpoint, and on a GPU a repeated step may not beat that again.
            self._progress.saves = True
            self._mark(wanted=True)
            self._rotation.has_new_best()
            self._progress.saves = False
        if args.should_save:
            checkpoints.prepare_to_save_again(str(args.output_dir), state.global_step)
        original(*arguments, **named)
        self._has_saved = True

    def _mark(self, *, wanted: bool) -> None:
        self._rotation.catch_up()
        progress = self._progress
        place = [progress.epoch, progress.updates, progress.epoch_ended, progress.saves, progress.output is not None]
        loop = None if self._batches is None else self._batches.loop
        self._loop.reached(
            list(map(int, place)), self._position, loop, wanted=wanted, final=wanted and progress.output is not None
        )

    def _position(self) -> Any:
        trainer, progress = self._trainer, self._progress
        if self._members != (trainer.optimizer, list(callbacks_of(trainer))):
            self._session.warn(_OTHER_MEMBERS)
        if self._loss is not None:
            progress.loss = self._loss.item()
        if isinstance(progress.grad_norm, Tensor):
            progress.grad_norm = progress.grad_norm.item()
        progress.ran_out = self._batches is not None and self._batches.has_ended
        progress.seconds = time.time() - self._began
        if trainer.args.should_save:
            progress.checkpoint_ages = checkpoints.ages(str(trainer.args.output_dir))
        kept = getattr(trainer, "_eval_dataloaders", {})
        progress.eval_workers = [name for name, each in kept.items() if getattr(each, "_iterator", None) is not None]
        position = progress.state_dict(trainer, self._of_the_state)
        if self._session.client.is_explicit:
            position[explicit.KEY] = explicit.state_dict(trainer, self._of_the_state)
        return position
