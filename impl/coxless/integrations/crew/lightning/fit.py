"""Lightning's fit loop, cut into transactions. It calls the loops' own methods, and so all hooks in their order."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import torch
from torchmetrics import Metric

from coxless._internal.patching import overridden, replaced, skipped, wrapped
from coxless._internal.pytorch.private import tree_leaves, version_of
from coxless._internal.trees.mapping import ATOMS
from coxless.errors import LoopRuleError
from coxless.integrations.crew.attributes import Attributes, by_class
from coxless.integrations.crew.batches import Piece, is_indexed, refuse, share_of
from coxless.integrations.crew.effects import Effects, Record
from coxless.integrations.crew.job import Job, shares_of
from coxless.integrations.crew.lightning.loggers import Loggers
from coxless.integrations.crew.lightning.logs import Logs
from coxless.savepoints.trainers.lightning.logged import Logged
from coxless.savepoints.trainers.lightning.packages import callbacks_of, stock


class _Fetcher:
    """Gives the epoch loop one batch."""

    def __init__(self, batch: Any = None, *, done: bool = False) -> None:
        self._batch, self.done = batch, done

    def __next__(self) -> tuple[Any, int, int]:
        return self._batch, 0, 0


class Fit:
    """One call of `fit`."""

    def __init__(self, trainer: Any, job: Job, loggers: Loggers) -> None:
        self._trainer, self._job, self._loggers = trainer, job, loggers
        self._loop, self._epoch = trainer.fit_loop, trainer.fit_loop.epoch_loop
        self._validation = self._epoch.val_loop
        self._is_open = True
        self._owes_end = False
        """Whether the last batch's `on_advance_end` is due. It may validate, so the ranks have to agree first."""
        self._has_begun = False
        self.has_saved = False
        """Whether a checkpoint was saved in the last transaction. Its name depends on the files of the first rank."""

    def run(self) -> None:
        """Takes the place of the fit loop's `run`."""
        trainer, loop, module = self._trainer, self._loop, self._trainer.lightning_module
        loop.setup_data()
        if loop.skip:
            return
        self._check()
        trainer._signal_connector.teardown()  # `DataParallel` saves the state at SIGTERM
        loop.reset()
        loop.on_run_start()
        self._job.batches.epoch = trainer.current_epoch
        self._begin_epoch()
        # Lightning fills it on demand, and its ids must not reach another process as a changed attribute.
        module._metric_attributes = {
            id(each): name for name, each in module.named_modules() if isinstance(each, Metric)
        }
        self._observe()
        schedulers = [each.scheduler for each in trainer.lr_scheduler_configs]
        parts = module, trainer.optimizers[0], schedulers, getattr(trainer.precision_plugin, "scaler", None)
        named = sorted((str(name), each) for name, each in module.hparams.items() if type(each) in ATOMS)
        settings = named, trainer.gradient_clip_val, trainer.accumulate_grad_batches
        with self._job.joined():
            self._job.run(self, parts, limit=(loop.max_epochs << 24) + loop.max_steps, settings=settings)
            loop.on_run_end()

    def _check(self) -> None:
        trainer, every = self._trainer, self._trainer.val_check_batch
        if (
            len(self._loop._combined_loader.flattened) > 1
            or self._loop._combined_loader.iterables is not self._job.batches
        ):
            refuse("a collection of training loaders", "a step has to determine its samples. Give one DataLoader")
        is_epoch = every == trainer.num_training_batches and trainer.check_val_every_n_epoch is not None
        if trainer.enable_validation and every and not is_epoch and every % trainer.accumulate_grad_batches:
            reason = "it would validate in the middle of an update. Give a multiple of accumulate_grad_batches"
            refuse(f"a val_check_interval of {every} batches", reason)
        if trainer.enable_validation and trainer.val_dataloaders is None:
            with self._validating():
                self._validation.setup_data()

    def _validating(self) -> Any:
        return replaced(self._trainer.state, "stage", stock(self._trainer, "trainer.states").RunningStage.VALIDATING)

    def _observe(self) -> None:
        trainer, module = self._trainer, self._trainer.lightning_module
        kinds = stock(trainer, "callbacks")
        self._stateful = by_class(filter(None, [*trainer.callbacks, trainer.datamodule]))
        owners = by_class(each for each in trainer.callbacks if not isinstance(each, kinds.ProgressBar | kinds.Timer))
        self._attributes = Attributes(owners, module)
        owners = {"module": module, **{name: each for name, each in owners.items() if not _is_stock(each)}}
        self._logs = Logs(trainer, owners, Effects(owners, {*self._job.local, "_current_fx_name"}))
        self._logged = Logged(trainer, dict(module.named_modules()))

    # -- the transactions

    def attempt(self) -> None:
        """Make the next transaction: a validation, an update, or the end or the beginning of an epoch."""
        trainer, job, epoch = self._trainer, self._job, self._epoch
        if not self._has_begun and job.is_first:
            self._loggers.take_over(is_resume=not job.has_ended)
        self._has_begun = True
        validates = self._owes_end and epoch._should_check_val_fx(_Fetcher())
        first = epoch.batch_progress.current.ready
        window = range(trainer.num_training_batches)[first : first + trainer.accumulate_grad_batches]
        pieces = job.load(window) if self._is_open and not validates and not epoch.done else []
        said: dict[Any, Any] = {each.number: each.rows for each in pieces if each.rows}
        savers = callbacks_of(trainer, "ModelCheckpoint") if self.has_saved else []
        said |= {"savers": [each.state_dict() for each in savers]} if savers and job.is_first else {}
        flags, said = job.agree({"stop": trainer.should_stop, "validate": validates}, said)
        for saver, state in zip(savers, said.pop("savers", []), strict=False):
            saver.load_state_dict(state)
        trainer.should_stop, self.has_saved = flags["stop"], False
        if flags["validate"]:
            self._validate()
            return
        self._end_batch()
        if self._is_open and not epoch.done:
            self._update(window, pieces, said)
        elif self._is_open:
            job.commit()
            self._loop.on_advance_end()
            self._is_open = False
        elif self._loop.done:
            job.finish()
        else:
            job.commit()
            job.reopen()
            job.batches.next_epoch()
            self._begin_epoch()

    def _begin_epoch(self) -> None:
        self._loop.on_advance_start()
        self._epoch.reset()
        # After a checkpoint from the end of a validation, Lightning has yet to count that batch.
        self._owes_end = self._epoch._skip_next_val = (
            self._epoch.restarting and self._epoch.restarted_on_last and self._epoch._should_check_val_fx(_Fetcher())
        )
        self._is_open = True
        for loop in (self._loop, self._epoch, self._validation):
            loop.on_iteration_done()

    def _end_batch(self, *, validates: bool = False) -> None:
        if self._owes_end:
            self._owes_end = False
            with overridden(self._epoch, "_should_check_val_fx", lambda _: validates):
                self._epoch.on_advance_end(_Fetcher())

    # -- an update

    def _update(self, window: range, pieces: list[Piece], rows: dict[int, int]) -> None:
        job, optimization = self._job, self._epoch.automatic_optimization
        self._window, self._shares = window, shares_of(rows, job.ranks)
        self._records: dict[int, Record] = {}
        self._pieces = [each for each in pieces if each.rows]
        self._scaled = job.micro_batches(self._pieces, self._shares)
        with ExitStack() as stack:
            stack.enter_context(skipped(optimization, "_make_backward_fn"))  # `training_step` has made the passes
            counted = optimization.optim_progress.optimizer.zero_grad.increment_completed
            stack.enter_context(overridden(optimization, "_optimizer_zero_grad", lambda *_: counted()))
            stack.enter_context(wrapped(self._trainer.strategy, "batch_to_device", self._note_batch))
            try:
                for number in window:
                    self._end_batch()
                    first = next(each for each in pieces if each.batch == number)
                    job.seed(first.number, "transfer")
                    self._epoch.advance(_Fetcher(first.data, done=number + 1 == self._trainer.num_training_batches))
                    self._owes_end = True
            except StopIteration:  # `on_train_batch_start` has ended the epoch
                job.step.weight = 0.0

    def _note_batch(self, transfer: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        batch = transfer(*arguments, **named)
        self._marks = _marks_of(batch)
        return batch

    def training_step(self, step: Callable[..., Any], batch: Any, *arguments: Any) -> Any:
        """Train on this rank's micro-batches of the present batch. After the update's last batch, average."""
        trainer, job, number = self._trainer, self._job, self._epoch.batch_idx
        if _marks_of(batch) != self._marks:
            raise LoopRuleError(
                "on_train_batch_start has changed the batch, but that hook sees only one of a rank's micro-batches: "
                "make the change in on_after_batch_transfer, or in the loader's collate_fn"
            )
        output, loss = {}, torch.zeros(())
        for at, piece in enumerate(each for each in self._pieces if each.batch == number):
            next(self._scaled)
            if at:
                job.seed(piece.number, "transfer")
                batch = trainer._results.batch = self._on_device(piece.data)
            job.seed(piece.number)
            with self._logs.recorded("training_step", piece.rows) as record:
                output = step(batch, *arguments)
                loss = output.get("loss") if isinstance(output, dict) else output
                if not isinstance(loss, torch.Tensor):
                    raise LoopRuleError(
                        "training_step has returned no loss: with several ranks no batch can be skipped"
                    )
                trainer.strategy.backward(loss, trainer.optimizers[0])
            self._records[piece.number] = record | {"loss": (loss := loss.detach())}
        if number == self._window[-1]:
            next(self._scaled, None)
            loss = self._average()
        return output | {"loss": loss} if isinstance(output, dict) else loss

    def _on_device(self, batch: Any, loader: int = 0) -> Any:
        trainer = self._trainer
        batch = trainer.lightning_module._on_before_batch_transfer(
            trainer.precision_plugin.convert_input(batch), loader
        )
        return trainer.strategy.batch_to_device(batch, dataloader_idx=loader)

    def _average(self) -> Any:
        """Average the gradients, and log each batch of the update. Return the loss of the last."""
        job, batches = self._job, defaultdict[int, dict[int, Record]](dict)
        job.average(len(self._window) / self._trainer.accumulate_grad_batches)
        for number, record in job.gather(self._records).items():
            batches[number // job.ranks][number] = record
        for records in batches.values():
            self._logs.replay(list(records.values()))
        loss: Any = sum(record["loss"] * self._shares[number] for number, record in batches[self._window[-1]].items())
        return loss.to(self._trainer.strategy.root_device)

    # -- a validation

    def _validate(self) -> None:
        """Each rank validates some batches. After the commit, Lightning's loop replays the effects of all."""
        trainer, job, loop = self._trainer, self._job, self._validation
        combined = loop._combined_loader
        loaders = list(combined.flattened)
        job.batches.evaluations += sum(
            not getattr(each, "persistent_workers", False) or not self._validation._has_run for each in loaders
        )
        if combined._mode != "sequential" or not all(map(is_indexed, loaders)) or not self._logs.can_merge:
            job.commit()
            self._end_batch(validates=True)  # all of it on each rank
            return
        records: dict[Any, Record] = {}
        step = loop._evaluation_step

        def start(hooks: Callable[[], None]) -> None:
            hooks()
            records.update(job.gather(dict(self._validated(step, loaders))))
            job.commit()

        def replay(_: Any, number: int, loader: int, __: Any) -> None:
            trainer._logger_connector.on_batch_start(None, loader if len(loaders) > 1 else None)
            self._logs.replay([records[loader, number]])
            trainer._logger_connector.on_batch_end()
            loop.batch_progress.increment_by(1, loop.batch_progress.is_last_batch)
            trainer._logger_connector.update_eval_step_metrics(loop._seen_batches_per_dataloader[loader])
            loop._seen_batches_per_dataloader[loader] += 1

        def reset(begin: Callable[[], None]) -> None:
            combined.flattened = [range(each) for each in loop.max_batches]
            begin()

        try:
            with (
                wrapped(loop, "reset", reset),
                wrapped(loop, "on_run_start", start),
                overridden(loop, "_evaluation_step", replay),
            ):
                self._end_batch(validates=True)
        finally:
            combined.flattened, trainer.training = loaders, True
            loop._results.reset()

    def _validated(self, step: Callable[..., None], loaders: list[Any]) -> Iterator[tuple[Any, Record]]:
        """Validate this rank's batches, and yield their records. The loop's counters stay as they are."""
        job, loop = self._job, self._validation
        progress, seen = loop.batch_progress.state_dict(), loop._seen_batches_per_dataloader.copy()
        for at, (loader, limit) in enumerate(zip(loaders, loop.max_batches, strict=True)):
            for number, batch in share_of(loader, job.step.index, job.step.size, job.batches.seed, limit):
                job.seed("validation", at, number)
                with self._logs.recorded("validation_step") as record:
                    step(batch, number, at, None)
                yield (at, number), record
        loop.batch_progress.load_state_dict(progress)
        loop._seen_batches_per_dataloader = seen

    # -- the rank that writes

    def lead(self, is_first: bool) -> None:
        """Tell Lightning whether this rank writes. A rank that begins to takes over the logs and the progress bar."""
        trainer = self._trainer
        trainer.strategy.lead(is_first)
        if is_first:
            self._loggers.take_over(is_resume=not (self._has_begun or self._job.has_ended))
        if (bar := trainer.progress_bar_callback) is not None and is_first:
            bar.enable()
            bar.on_train_start(trainer, trainer.lightning_module)
            bar.on_train_epoch_start(trainer, trainer.lightning_module)
        elif bar is not None:
            bar.disable()

    # -- the state

    def _counters(self) -> dict[str, Any]:
        epoch = self._epoch
        return {
            "epochs": self._loop.epoch_progress,
            "batches": epoch.batch_progress,
            "schedulers": epoch.scheduler_progress,
            "updates": epoch.automatic_optimization.optim_progress,
            "validation": self._validation.batch_progress,
        }

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the loops, of what is logged, and of the callbacks."""
        trainer, epoch = self._trainer, self._epoch
        return {
            "counters": {name: each.state_dict() for name, each in self._counters().items()},
            "place": [self._is_open, self._owes_end, epoch._skip_next_val, epoch._batches_that_stepped],
            "trainer": [trainer.should_stop, trainer.accumulate_grad_batches],
            "validated": dict(self._validation._seen_batches_per_dataloader),
            "rows": list(self._loggers.rows),
            "logged": self._logged.state_dict(),
            "exported": {name: state for name, each in self._stateful.items() if (state := each.state_dict())},
            "callbacks": self._attributes.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load that state."""
        trainer, epoch = self._trainer, self._epoch
        for name, each in self._counters().items():
            each.load_state_dict(state["counters"][name])
        self._is_open, self._owes_end, epoch._skip_next_val, epoch._batches_that_stepped = state["place"]
        trainer.should_stop, trainer.accumulate_grad_batches = state["trainer"]
        self._validation._seen_batches_per_dataloader = defaultdict(int, state["validated"])
        self._loggers.rows[: len(state["rows"])] = state["rows"]
        self._logged.load_state_dict(state["logged"])
        self._attributes.load_state_dict(state["callbacks"])
        for name in self._stateful.keys() & state["exported"].keys():
            self._stateful[name].load_state_dict(state["exported"][name])
        for timer in callbacks_of(trainer, "Timer"):  # it adds the time since its start to the loaded one
            timer.on_train_start(trainer, trainer.lightning_module)


def _marks_of(batch: Any) -> list[tuple[int, int]]:
    return [(id(each), version_of(each)) for each in tree_leaves(batch) if isinstance(each, torch.Tensor)]


def _is_stock(callback: object) -> bool:
    return type(callback).__module__.startswith(("lightning.", "pytorch_lightning."))
