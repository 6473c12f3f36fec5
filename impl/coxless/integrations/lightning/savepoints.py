"""Makes the savepoints of one `fit`, and puts a Trainer back to one.

Where it can, it votes just before the optimizer's step and keeps the state just after it, so nothing large is copied.
Else it votes after the batch, and each savepoint has a copy of what the next batch will write.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from enum import StrEnum
from typing import Any, NamedTuple

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

from coxless.errors import StateMismatchError
from coxless.integrations.lightning import loggers, support
from coxless.integrations.lightning.data import TrainingData
from coxless.integrations.lightning.files import CheckpointFiles
from coxless.integrations.lightning.patching import replaced
from coxless.integrations.lightning.state import logged, stateful
from coxless.integrations.lightning.state.attributes import Attributes
from coxless.integrations.lightning.state.progress import Progress
from coxless.integrations.lightning.state.weights import PARTS, Snapshot, Weights
from coxless.integrations.trees import decode, encode
from coxless.training.elastic import generators
from coxless.training.elastic.buffers import Buffers, has_watched_this_script, watcher
from coxless.training.elastic.entry import Entry, Resumed


class Phase(StrEnum):
    """Where a savepoint lies."""

    BEGUN = "begun"
    """Before all else. It only fixes the names of folders."""
    EPOCH = "epoch"
    """Before an epoch."""
    STEPPED = "stepped"
    """Just after the optimizer's step."""
    BATCH = "batch"
    """After a batch and its hooks, before a validation."""
    VALIDATED = "validated"
    ENDED = "ended"


class Kept(NamedTuple):
    """A savepoint."""

    small: dict[str, Any]
    weights: Snapshot | None = None

    def state_dict(self) -> dict[str, Any]:
        """Return the shared tree."""
        return self.small | (self.weights.state_dict() if self.weights else {})


class Savepoints:
    """Those of one `fit` in one entry."""

    def __init__(self, trainer: Trainer, entry: Entry, identity: dict[str, Any], resumed: Resumed | None) -> None:
        """identity: what the first savepoint has fixed. resumed: a later one."""
        self._trainer, self._entry, self._identity = trainer, entry, identity
        self._resumed, self._number = resumed, resumed.shared["number"] if resumed else 0
        self.phase = Phase(resumed.shared["phase"]) if resumed else None
        """Where to resume, until the loops are there."""
        self.files = CheckpointFiles(trainer, identity["run"], lambda: self._number)
        self.data = TrainingData(trainer, entry)
        self._progress = Progress(trainer)
        self._snapshot: Snapshot | None = None
        self._learning = self._updated = self._unsynchronized = self.votes_before_step = False
        self._thorough = True
        self._pending: dict[str, Any] | None = None
        self._own: Any = None
        self._private: Any = None
        if resumed:
            # A rank that has rested is behind in all but its generators.
            self._own = resumed.private
            self._private = resumed.private if entry.rank < resumed.size else resumed.private_of(0)
            self.data.saved = self._private["data"]

    @contextmanager
    def attached(self, attributes: Attributes) -> Iterator[None]:
        """Make savepoints within this block. The set-up must be complete."""
        trainer, plugin = self._trainer, self._trainer.precision_plugin
        support.check_fit(trainer)
        self._attributes, self._buffers = attributes, Buffers(trainer.lightning_module)
        self.votes_before_step = support.can_vote_before_the_step(trainer)
        self._hooks = support.has_own(trainer, ["on_save_checkpoint"])
        self._guarded = support.may_write_between_steps(trainer)
        manual = not trainer.lightning_module.automatic_optimization
        gradients = manual or support.has_own(trainer, ["optimizer_zero_grad"])
        self._weights = Weights(
            trainer.lightning_module, trainer.optimizers, copying=not self.votes_before_step, gradients=gradients
        )
        after_closure, pre_backward = plugin._after_closure, plugin.pre_backward

        def vote_after_closure(*arguments: Any) -> None:
            after_closure(*arguments)
            self._pending = self._vote(Phase.STEPPED)

        def note_backward(*arguments: Any) -> Any:
            self._unsynchronized = not getattr(trainer.model, "require_backward_grad_sync", True)
            return pre_backward(*arguments)

        with ExitStack() as stack:
            stack.enter_context(replaced(trainer.strategy, "remove_checkpoint", self.files.remove_later))
            for callback in trainer.checkpoint_callbacks:
                if isinstance(callback, ModelCheckpoint):
                    stack.enter_context(replaced(callback, "file_exists", self.files.exists))
            if self.votes_before_step:  # a pre-hook of the optimizer is too early: its closure has the backward pass
                stack.enter_context(replaced(plugin, "_after_closure", vote_after_closure))
            elif manual:
                stack.enter_context(replaced(plugin, "pre_backward", note_backward))
            yield

    def close(self) -> None:
        """End all loader workers. Left to the garbage collector, each would take five seconds."""
        self.data.close()
        if (loaders := self._trainer.fit_loop.epoch_loop.val_loop._combined_loader) is not None:
            loaders.reset()

    # -- making them

    def stepped(self) -> None:
        """Complete the savepoint that was voted for before the optimizer's step."""
        if (pending := self._pending) is not None:
            self._pending = None
            self._keep(Phase.STEPPED, pending)

    def make(self, phase: Phase) -> None:
        """Make one here, unless this rank has gradients that the others lack."""
        if phase in (Phase.BATCH, Phase.VALIDATED):
            automatic = self._trainer.lightning_module.automatic_optimization
            if self._trainer.fit_loop._should_accumulate() if automatic else self._unsynchronized:
                return
        self._thorough |= phase is not Phase.BATCH
        self._keep(phase, self._vote(phase))

    def before_hooks(self) -> None:
        """Say that the hooks around a validation or an epoch come next, which may swap or overwrite weights."""
        if self._guarded and self._snapshot is not None:
            self._snapshot.protect()
            self._learning = False

    def _vote(self, phase: Phase) -> dict[str, Any]:
        """Vote with this rank's state. Returns what of it belongs into the shared tree."""
        if phase is not Phase.EPOCH and self._trainer.is_last_batch:
            self.data.end_pass()
        if self._learning and self._snapshot is not None:
            self._weights.learn_from(self._snapshot)
        if self._entry.full_size > 1:
            self._attributes.check_frozen(self._trainer.optimizers)
        private, shared = self._capture()
        self._entry.vote(private)
        self._number += 1
        return shared

    def _capture(self) -> tuple[dict[str, Any], dict[str, Any]]:
        trainer = self._trainer
        if self._thorough:
            self._weights.look()
        buffers = self._buffers.snapshot()
        states, large = stateful.capture(trainer, self._weights.named, hooks=self._hooks)
        private = {
            "generators": generators.capture(trainer.strategy.root_device),
            "buffers": buffers.private,
            "data": self.data.capture(),
            "attributes": self._attributes.capture(thorough=self._thorough),
            "logged": logged.capture(trainer, self._attributes.owners),
            "states": states,
            "rows": loggers.flushed_rows(trainer),
            "rare": {"identity": self._identity, "origin": self.data.origin},
        }
        return private, {"buffers": buffers.shared, "large": large}

    def _savepoint(self, phase: Phase, shared: dict[str, Any]) -> Kept:
        trainer = self._trainer
        small = {
            **shared,
            "phase": phase.value,
            "number": self._number,
            "progress": self._progress.capture(),
            "schedulers": [encode(each.scheduler.state_dict()) for each in trainer.lr_scheduler_configs],
            "precision": encode(trainer.precision_plugin.state_dict()),
            "broadcasts buffers": getattr(trainer.model, "require_forward_param_sync", None),
            "validation loaders": _validation_loaders(trainer),
            "to remove": list(self.files.to_remove),
            "ckpt_path": trainer.ckpt_path and str(trainer.ckpt_path),
            "watcher": watcher(self._entry.run_id) if self._updated else None,
        }
        self._thorough = phase not in (Phase.STEPPED, Phase.BATCH)
        return self._with_weights(phase, small)

    def _with_weights(self, phase: Phase, small: dict[str, Any]) -> Kept:
        snapshot = self._weights.snapshot()
        # Nothing is known yet of what a batch writes. And after the end, the script may load another model.
        if not self._updated or phase is Phase.ENDED:
            snapshot.protect()
        self._updated |= phase in (Phase.STEPPED, Phase.BATCH)
        self._learning = True
        if phase is Phase.ENDED:
            self._snapshot = None
            return Kept(small | snapshot.state_dict())
        self._snapshot = snapshot
        return Kept(small, snapshot)

    def _keep(self, phase: Phase, shared: dict[str, Any]) -> None:
        self._entry.keep(self._savepoint(phase, shared))
        self.files.committed()
        if phase is Phase.ENDED:
            self._entry.compare_whole()

    # -- resuming

    def restore_early(self) -> None:
        """Load what Lightning loads from a checkpoint before the optimizers are made."""
        if self._resumed is not None:
            shared = self._resumed.shared
            if "checkpoint" in self._private["states"]:  # its hooks read the weights, before DDP overwrites the model's
                self._entry.receive({})
            stateful.restore(self._trainer, self._private["states"], shared["large"], shared)
            self._trainer._checkpoint_connector._ckpt_path = shared["ckpt_path"]

    def restore_loaders(self) -> None:
        """Have the script's hooks make the loaders as they last did, and set the counters."""
        assert self._resumed is not None
        shared, loop, origin = self._resumed.shared, self._trainer.fit_loop, self._private["rare"]["origin"]
        validation, epochs = loop.epoch_loop.val_loop, loop.epoch_progress.current
        if origin and self.data.origin.get("epoch") != origin["epoch"]:
            epochs.completed, loop._combined_loader = origin["epoch"], None
            generators.restore(origin["generators"])
            loop.setup_data()
        if (made := shared["validation loaders"]) is not None:
            epochs.completed, self._trainer.validating = made["epoch"], True
            validation.setup_data()
            self._trainer.training = True
            for loader, running in zip(_flattened(validation), made["workers"], strict=True):
                if running:  # persistent workers draw their seed only once, from the generator that dropout uses
                    iter(loader)
        # on_train_start comes next, where GradientAccumulationScheduler insists on the value that the script has given.
        self._progress.restore(shared["progress"] | {"accumulate_grad_batches": self._trainer.accumulate_grad_batches})

    def restore(self) -> None:
        """Put all back. No hook of the script may run between this and the place of the savepoint."""
        assert self._resumed is not None
        assert self.phase is not None
        trainer, shared, private = self._trainer, self._resumed.shared, self._private
        device, own = trainer.strategy.root_device, private is self._own
        attributes = private["attributes"] if own else self._attributes.without_metrics(private["attributes"])
        self._attributes.restore(attributes, device)
        self.restore_early()
        self._weights.look()
        self._entry.receive(self._weights.named)
        self._weights.restore(shared)
        self._buffers.restore(shared["buffers"], private["buffers"])
        if len(shared["schedulers"]) != len(trainer.lr_scheduler_configs):
            raise StateMismatchError("a hook has added or removed a scheduler: make all in configure_optimizers")
        for config, state in zip(trainer.lr_scheduler_configs, shared["schedulers"], strict=True):
            config.scheduler.load_state_dict(decode(state, device))
        if precision := decode(shared["precision"], device):
            trainer.precision_plugin.load_state_dict(precision)
        if shared["broadcasts buffers"] is not None:
            trainer.model.require_forward_param_sync = shared["broadcasts buffers"]
        self._progress.restore(shared["progress"])
        logged.restore(trainer, private["logged"], self._attributes.owners, own=own)
        loggers.cut(trainer, private["rows"])
        self.files.resume(shared["to remove"])
        if self.phase is not Phase.ENDED:
            batches = trainer.fit_loop.epoch_loop.batch_progress.current.ready
            self.data.resume(0 if self.phase is Phase.EPOCH else batches)
        if self._own is not None:
            generators.restore(self._own["generators"], device)
        if self._resumed.size != self._entry.size:
            self._entry.warn_once(
                "The number of ranks has changed. This epoch's training metrics count only the samples of the ranks "
                "that are here, and random numbers and BatchNorm's statistics differ from an undisturbed run's."
            )
        self._updated = self._weights.is_large and has_watched_this_script(shared.get("watcher"), self._entry.run_id)
        self._resumed = self._own = self._private = None
        self._entry.restored(self._with_weights(self.phase, {key: shared[key] for key in shared if key not in PARTS}))
        if self.phase is Phase.ENDED:
            self._entry.compare_whole()


def _flattened(loop: Any) -> list[Any]:
    return [] if loop._combined_loader is None else list(loop._combined_loader.flattened)


def _validation_loaders(trainer: Trainer) -> dict[str, Any] | None:
    loop = trainer.fit_loop.epoch_loop.val_loop
    if loop._combined_loader is None:
        return None
    workers = [getattr(each, "_iterator", None) is not None for each in _flattened(loop)]
    return {"epoch": max(0, loop._last_val_dl_reload_epoch), "workers": workers}
