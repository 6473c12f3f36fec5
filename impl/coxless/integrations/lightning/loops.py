"""Lightning's loops, with savepoints in them and a way back to each."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from lightning.pytorch.callbacks import ProgressBar
from lightning.pytorch.loops import _FitLoop, _TrainingEpochLoop
from lightning.pytorch.loops.fetchers import _DataFetcher
from lightning.pytorch.loops.optimization import _AutomaticOptimization
from lightning.pytorch.trainer import call

from coxless.integrations.lightning.patching import replaced
from coxless.integrations.lightning.savepoints import Phase, Savepoints


class FitLoop(_FitLoop):  # type: ignore[misc]  # Lightning's types are not followed
    """Has a savepoint before each epoch, and one at its end."""

    savepoints: Savepoints | None = None
    """None outside of `fit`, as when the script asks for `estimated_stepping_batches` before."""

    def setup_data(self) -> None:
        """Make the training loaders, if they are due."""
        due = self._combined_loader is None or self._should_reload_train_dl
        if self.savepoints is None or not due:
            super().setup_data()
            return
        with self.savepoints.data.being_made():
            super().setup_data()

    def run(self) -> None:
        """Train from the start, or from the savepoint."""
        assert self.savepoints is not None
        savepoints = self.savepoints
        if savepoints.phase is None:
            super().run()
        else:
            savepoints.restore_loaders()
            if savepoints.phase is Phase.ENDED:
                savepoints.restore()
                savepoints.files.close()
                return
            self._resume(savepoints)
        savepoints.make(Phase.ENDED)
        savepoints.files.close()

    def _resume(self, savepoints: Savepoints) -> None:
        def start() -> None:
            _FitLoop.on_run_start(self)
            savepoints.restore()

        # The loaders are made, and the counters need none of the corrections for a checkpoint.
        with replaced(self, "on_run_start", start), replaced(self, "reset", lambda: None):
            super().run()

    @property
    def done(self) -> bool:
        """The epoch of a savepoint is finished in any case, also after the last step."""
        return (self.savepoints is None or self.savepoints.phase is None) and super().done

    @property
    def _should_reload_train_dl(self) -> bool:
        return (self.savepoints is None or self.savepoints.phase is None) and super()._should_reload_train_dl

    def on_advance_start(self) -> None:
        """Begin an epoch, or go on in one."""
        assert self.savepoints is not None
        savepoints, trainer = self.savepoints, self.trainer
        if savepoints.phase is None:
            savepoints.make(Phase.EPOCH)
        elif savepoints.phase is not Phase.EPOCH:
            for bar in trainer.callbacks:
                if isinstance(bar, ProgressBar):
                    bar.on_train_epoch_start(trainer, trainer.lightning_module)
            return
        savepoints.phase = None
        savepoints.before_hooks()
        if savepoints.data.outdated:
            self._combined_loader = None
        super().on_advance_start()

    def on_advance_end(self) -> None:
        """End an epoch."""
        assert self.savepoints is not None
        self.savepoints.data.end_pass()
        self.savepoints.before_hooks()
        super().on_advance_end()


class _Optimization(_AutomaticOptimization):  # type: ignore[misc]  # Lightning's types are not followed
    def _optimizer_step(self, batch_idx: int, train_step_and_backward_closure: Callable[[], Any]) -> None:
        super()._optimizer_step(batch_idx, train_step_and_backward_closure)
        self.trainer.fit_loop.savepoints.stepped()


class EpochLoop(_TrainingEpochLoop):  # type: ignore[misc]  # Lightning's types are not followed
    """Has a savepoint at each update, and after each validation and checkpoint."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self.automatic_optimization = _Optimization(self.trainer)

    @property
    def _savepoints(self) -> Savepoints:
        savepoints: Savepoints = self.trainer.fit_loop.savepoints
        return savepoints

    @property
    def done(self) -> bool:
        """What follows the batch of a savepoint is done in any case, also after the last batch."""
        return self._savepoints.phase is None and super().done

    def reset(self) -> None:
        """Zero the counters for a new epoch."""
        if self._savepoints.phase is None:
            super().reset()

    def on_run_start(self, data_fetcher: _DataFetcher) -> None:
        """Begin a pass over the data, unless one is resumed."""
        if self._savepoints.phase is None:
            super().on_run_start(data_fetcher)
        else:
            data_fetcher._start_profiler, data_fetcher._stop_profiler = self._on_before_fetch, self._on_after_fetch

    def advance(self, data_fetcher: _DataFetcher) -> None:
        """Train one batch, or finish that of the savepoint."""
        savepoints = self._savepoints
        if savepoints.phase is Phase.STEPPED:
            savepoints.phase = None
            self._finish_batch()
        elif savepoints.phase is None:
            batches = self.batch_progress.total.completed
            super().advance(data_fetcher)
            if batches == self.batch_progress.total.completed:  # after ckpt_path, it first catches up on a validation
                return
        else:
            return
        if not savepoints.votes_before_step or savepoints.files.written:
            savepoints.make(Phase.BATCH)

    def _finish_batch(self) -> None:
        """What Lightning's `advance` does after the optimizer's step. No hook here reads the batch or the outputs."""
        trainer = self.trainer
        self.batch_progress.increment_processed()
        self.update_lr_schedulers("step", update_plateau_schedulers=False)
        if self._num_ready_batches_reached():
            self.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        call._call_callback_hooks(trainer, "on_train_batch_end", {}, None, self.batch_idx)
        trainer._logger_connector.on_batch_end()
        self.batch_progress.increment_completed()
        trainer._logger_connector.update_train_step_metrics()

    def on_advance_end(self, data_fetcher: _DataFetcher) -> None:
        """Validate, if that is due."""
        savepoints = self._savepoints
        phase, savepoints.phase = savepoints.phase, None
        if phase is Phase.VALIDATED:
            return
        validations: list[None] = []
        with replaced(self.val_loop, "run", partial(self._validate, self.val_loop.run, validations)):
            super().on_advance_end(data_fetcher)
        if validations:
            savepoints.make(Phase.VALIDATED)

    def _validate(self, run: Callable[[], Any], validations: list[None]) -> None:
        self._savepoints.before_hooks()
        run()
        validations.append(None)

    def _broadcast_sigterm_tensor(self) -> None:
        """A SIGTERM ends only the rank that gets it, at its next savepoint."""
