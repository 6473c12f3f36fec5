"""Lightning's Trainer within an elastic function."""

from __future__ import annotations

import functools
import os
import uuid
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import lightning.pytorch as pl
from lightning.pytorch.callbacks import Checkpoint, OnExceptionCheckpoint, ProgressBar
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_only

from coxless.integrations.lightning import cluster, loggers, support
from coxless.integrations.lightning.loops import EpochLoop, FitLoop
from coxless.integrations.lightning.patching import replaced
from coxless.integrations.lightning.savepoints import Kept, Phase, Savepoints
from coxless.integrations.lightning.state.attributes import Attributes, owners_in
from coxless.training.elastic.entry import Entry, Reenter, current, is_inside


class Trainer(pl.Trainer):  # type: ignore[misc]  # Lightning's types are not followed
    """Lightning's Trainer, with its arguments. After a fault, `fit` goes on from the last update, in memory.

    Make it inside of a function that is decorated with `coxless.elastic`. That function may call `fit` once, and
    `validate`, `test` and `predict` as often as it likes. After a fault these are done again. The sanity check
    and `ckpt_path` count only until the first epoch has begun. `devices` times `num_nodes` is the number of ranks that
    were started, while `world_size` and `global_rank` count those present. For a final test on one rank, use a
    `lightning.Trainer(devices=1)`.

    `CSVLogger` and `TensorBoardLogger` keep their version, and a CSV file has each row once. `ModelCheckpoint` removes
    an old file only after the next savepoint, and repeats a save under the same name. For that, a file `.coxless-...`
    lies in its folder until `fit` ends.

    Each rank's own state goes to all ranks at each update, so a list that grows through an epoch slows each step.
    Usually a savepoint copies no weights. It keeps a copy of the trained parameters and the optimizer state on the
    device with your own `on_train_batch_end`, `on_save_checkpoint`, `optimizer_step` or `optimizer_zero_grad`
    (`WeightAveraging` included), with manual optimization or LBFGS, and with an optimizer or a precision plugin that
    is not torch's or Lightning's. Your own hooks around epochs and validations cost one copy on the CPU each.

    Raises:
        RuntimeError: It is made or used outside of that function, or `fit` is called a second time.
        ValueError: The strategy, a callback or a plugin is not supported, or `devices` and `num_nodes` do not give
            the number of ranks that were started.
    """

    fit_loop: FitLoop

    if not TYPE_CHECKING:  # type checkers, `inspect` and LightningCLI see Lightning's signature

        @functools.wraps(pl.Trainer.__init__)
        def __init__(self, **arguments):
            self._set_up(arguments)

    def _set_up(self, arguments: dict[str, Any]) -> None:
        if not is_inside():
            raise RuntimeError(
                "the Trainer of coxless is made outside of an elastic function: make it in a function that is "
                "decorated with @elastic, or use lightning.Trainer"
            )
        entry: Entry = current()
        self._entry, self._sampler_replicas = entry, entry.size
        support.check_strategy(arguments.get("strategy", "auto"), entry)
        super().__init__(**cluster.arguments_in(entry, arguments))
        support.check_strategy(self.strategy, entry)
        if arguments.get("devices", "auto") != "auto":
            cluster.check_devices(entry, self.num_devices, self.num_nodes)
        rank_zero_only.rank = entry.rank
        loop = self.fit_loop
        self.fit_loop = FitLoop(self, min_epochs=loop.min_epochs, max_epochs=loop.max_epochs)
        self.fit_loop.epoch_loop = EpochLoop(self, min_steps=loop.min_steps, max_steps=loop.max_steps)
        self._identity: dict[str, Any] | None = None
        self._refusal: RuntimeError | None = None
        self._attributes: Attributes | None = None
        self._until_teardown = ExitStack()

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any] | None:
        """As Lightning's, but for the ranks that are here, not for `devices` times `num_nodes`."""
        arguments: dict[str, Any] | None = super().distributed_sampler_kwargs
        return arguments and arguments | {"num_replicas": self._sampler_replicas}

    def save_checkpoint(self, filepath: Any, *arguments: Any, **named: Any) -> None:
        """As Lightning's."""
        if self.fit_loop.savepoints is not None:
            self.fit_loop.savepoints.files.note_saved(os.fspath(filepath))
        super().save_checkpoint(filepath, *arguments, **named)

    def _run(self, model: pl.LightningModule, ckpt_path: Any = None, weights_only: bool | None = None) -> Any:
        if not is_inside() or current() is not self._entry:
            raise RuntimeError(
                "this Trainer belongs to a call of an elastic function that has ended: use it inside of the function, "
                "or make a lightning.Trainer"
            )
        # Lightning's handler of SIGTERM makes a collective, and notes the signal in an object that a fault drops.
        self._until_teardown.enter_context(replaced(self._signal_connector, "register_signal_handlers", lambda: None))
        try:
            self._begin()
            if self.state.fn is TrainerFn.FITTING and self._prepare_fit().phase is not None:
                ckpt_path = None
            return super()._run(model, ckpt_path=ckpt_path, weights_only=weights_only)
        except BaseException as error:
            self._prepare_unwinding(error)
            raise

    def _begin(self) -> None:
        """The first Trainer of a function fixes its loggers' folders in a savepoint, before any of them is made."""
        entry = self._entry
        if self._identity is not None or self._refusal is not None:
            return
        try:
            entry.claim("a Lightning Trainer")
        except RuntimeError as error:
            self._refusal = error.with_traceback(None)
            return
        if (resumed := entry.resumed) is None:
            # Only rank 0 writes files, so the names that count are those in the private state of its slot.
            self._identity = {"run": uuid.uuid4().hex[:12], "versions": loggers.versions(self)}
            entry.vote({"rare": {"identity": self._identity}})
            entry.keep(Kept({"phase": Phase.BEGUN.value}))
        else:
            self._identity = resumed.private_of(0)["rare"]["identity"]
        assert self._identity is not None
        continuing = resumed is not None and resumed.shared["phase"] != Phase.BEGUN
        loggers.pin(self, self._identity["versions"], continuing=continuing)

    def _prepare_fit(self) -> Savepoints:
        if self._identity is None or self._refusal is not None:
            raise RuntimeError(str(self._refusal))
        self._refusal = RuntimeError(
            "fit() is called a second time in one elastic function, which can resume only one training: give each an "
            "elastic function of its own"
        )
        support.check_fit(self)  # before the hooks of what is refused; and again once the optimizers are made
        resumed = self._entry.resumed
        if resumed is not None and resumed.shared["phase"] == Phase.BEGUN:
            resumed = None
        savepoints = self.fit_loop.savepoints = Savepoints(self, self._entry, self._identity, resumed)
        self._until_teardown.callback(setattr, self.fit_loop, "savepoints", None)
        self._until_teardown.callback(savepoints.close)
        if resumed is not None:
            early = replaced(
                self._checkpoint_connector, "_restore_modules_and_callbacks", lambda *_: savepoints.restore_early()
            )
            self._until_teardown.enter_context(early)
            self._until_teardown.enter_context(replaced(self, "_run_sanity_check", lambda: None))
            for callback in self.checkpoint_callbacks:  # the files in its folder are those of this training
                if hasattr(callback, warning := "_ModelCheckpoint__warn_if_dir_not_empty"):
                    self._until_teardown.enter_context(replaced(callback, warning, lambda *_: None))
        saves = (each for each in self.checkpoint_callbacks if _saves_on_exception(each))
        if self._entry.full_size > 1 and (saver := next(saves, None)):
            self._entry.warn_once(
                "%s saves nothing on an exception, since the other ranks do not take part. The function is entered "
                "again instead; for a job that ends, see `checkpoint` of coxless.elastic",
                type(saver).__name__,
            )
        return savepoints

    def _run_stage(self) -> Any:
        self._attributes = Attributes(owners_in(self), self._entry.warn_once)
        if (savepoints := self.fit_loop.savepoints) is None:
            return super()._run_stage()
        with savepoints.attached(self._attributes):
            return super()._run_stage()

    def _prepare_unwinding(self, error: BaseException) -> None:
        """Lightning now calls `on_exception`, and then `_teardown`. A change of the ranks is no exception for hooks."""
        stack, callbacks = self._until_teardown, self.callbacks
        if isinstance(error, Reenter):
            stack.enter_context(replaced(self, "callbacks", [c for c in callbacks if isinstance(c, ProgressBar)]))
            stack.enter_context(replaced(self, "datamodule", None))
        elif self._entry.full_size > 1:
            stack.enter_context(replaced(self, "callbacks", [c for c in callbacks if not isinstance(c, Checkpoint)]))
        stack.callback(self.fit_loop.teardown)  # in a validation, Lightning leaves the training's workers
        if self._attributes is not None:  # the module may outlive the entry
            stack.callback(self._attributes.reset, everything=True)

    def _teardown(self) -> None:
        with self._until_teardown:
            super()._teardown()
        self._attributes = None


def _saves_on_exception(callback: Checkpoint) -> bool:
    return isinstance(callback, OnExceptionCheckpoint) or bool(getattr(callback, "save_on_exception", False))
