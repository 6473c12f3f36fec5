"""How far one rank's Trainer has come: the part of a savepoint that only the Trainer knows."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from transformers.trainer_callback import ExportableState, TrainerState

from coxless._internal.trees.mapping import mapped
from coxless.errors import StateMismatchError
from coxless.savepoints import trees
from coxless.savepoints._internal.introspection.kinds import ATOMS
from coxless.savepoints.rank.marked import POSITION
from coxless.savepoints.rank.resizing.old_ranks import OldRanks, Unread
from coxless.savepoints.slots import Reader

KIND = "transformers"
_OF_THIS_START = ("is_local_process_zero", "is_world_process_zero", "train_batch_size", "max_steps", "num_train_epochs")
INTERVALS = ("logging_steps", "eval_steps", "save_steps")
COUNTERS = (
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_global_step",
    "_initial_num_input_tokens_seen",
    "current_flos",
)
"""What a Trainer counts outside of its TrainerState. Older versions lack some."""


@dataclass
class Progress:
    """It holds only numbers, strings and containers, so it can be read before the model exists."""

    size: int
    """The number of ranks that has fixed the global batches."""
    accumulation: int
    length: int | None = None
    """The batches of an epoch."""
    batch_size: int | None = None
    """That of the loader which Accelerate was given."""
    checkpoint: str | None = None
    """The `resume_from_checkpoint` of the last launch, or "". None: an earlier release has not recorded it."""
    intervals: dict[str, Any] = field(default_factory=dict)
    """Between logs, evaluations and saves, as the arguments have them."""
    stream: dict[str, Any] | None = None
    """The state of the feed, from the time on at which a stream was dealt to another number of ranks."""
    stopped_pass: dict[str, Any] | None = None
    """The state of the feed when the training was told to stop within an epoch. A later launch goes on from there."""
    epoch: int = 0
    updates: int = 0
    """Of this epoch."""
    skipped: int = 0
    """The batches of this epoch that lie before the framework's checkpoint from which the training began."""
    ran_out: bool = False
    """The loader has ended the pass, as a stream does."""
    epoch_ended: bool = False
    """`on_epoch_end` has been called."""
    saves: bool = False
    """The framework's save is yet to be made."""
    loss: float = 0.0
    """The sum since the last log."""
    grad_norm: float | None = None
    learning_rate: float | None = None
    seconds: float = 0.0
    """Of training, without the steps that were lost."""
    checkpoint_ages: dict[str, int] = field(default_factory=dict)
    eval_workers: list[str] = field(default_factory=list)
    """The evaluation loaders whose persistent workers are running."""
    output: list[Any] | None = None
    """What `train` has returned."""
    state: dict[str, Any] = field(default_factory=dict)
    """The plain fields of the TrainerState. The others, such as the log, are carried as attributes."""
    control: dict[str, Any] = field(default_factory=dict)
    counters: dict[str, Any] = field(default_factory=dict)
    exported: dict[str, Any] = field(default_factory=dict)
    """By callback. `resume_from_checkpoint` may have set these before the first step, and is not read again."""

    def state_dict(self, trainer: Any, others: dict[str, Any]) -> dict[str, Any]:
        """All of it, with what the Trainer holds now. others: gets the fields of its state that are not plain."""
        state, self.control = vars(trainer.state), dict(vars(trainer.control))
        self.state = {name: each for name, each in state.items() if type(each) in ATOMS}
        others.clear()
        others.update({name: each for name, each in state.items() if name not in self.state})
        self.counters = {name: getattr(trainer, name) for name in COUNTERS if hasattr(trainer, name)}
        self.exported = {
            name: each.state().get("attributes", {})
            for name, each in callbacks_of(trainer).items()
            if isinstance(each, ExportableState) and type(each).__module__.startswith("transformers.")
        }
        return {KIND: dict(vars(self))}

    def follow(self, args: Any, max_steps: int) -> list[str]:
        """Take and name the intervals that the script has changed. Others may come from a callback or a checkpoint."""
        state = TrainerState()
        state.compute_steps(args, max_steps)
        now = {name: getattr(state, name) for name in INTERVALS}
        changed = {name: each for name, each in now.items() if each != (self.intervals or self.state).get(name)}
        self.state, self.intervals = self.state | changed, now
        return list(changed)

    def reopen(self) -> None:
        """Take back the end of the training, and that of an epoch which it has cut short."""
        if self.output is not None:
            self.counters["_total_loss_scalar"] -= self.loss  # the Trainer has added the rest
        self.output, self.control["should_training_stop"] = None, False
        self.epoch_ended &= self.stopped_pass is None

    def load_into(self, trainer: Any, others: dict[str, Any]) -> None:
        """Undo `state_dict`, within the objects that the training loop holds."""
        state = self.state | others
        vars(trainer.state).update({name: each for name, each in state.items() if name not in _OF_THIS_START})
        vars(trainer.control).update(self.control)
        vars(trainer).update(self.counters)
        for name, callback in callbacks_of(trainer).items():
            vars(callback).update(self.exported.get(name, {}))


def callbacks_of(trainer: Any) -> dict[str, Any]:
    """By a name that is the same in each start, even if only some ranks have a callback."""
    found: dict[str, Any] = {}
    for callback in trainer.callback_handler.callbacks:
        name = type(callback).__name__
        while name in found:
            name += "'"
        found[name] = callback
    return found


def saved_progress(slots: Sequence[Reader], rank: int, size: int) -> Progress:
    """That of a savepoint. With other ranks, the mean of their losses and the sum of their operations stay.

    Raises:
        StateMismatchError: The savepoint is not that of a Trainer.
    """
    progress = _read(slots[rank if rank < len(slots) else 0])
    if len(slots) != size:
        pooled = list(map(_read, slots))
        progress.loss = sum(each.loss for each in pooled) / len(slots)
        progress.counters["current_flos"] = sum(each.counters["current_flos"] for each in pooled) / size
    return progress


def saved_stream(slots: Sequence[Reader]) -> dict[str, Any]:
    """The state of the first rank's feed. Only that rank is sure to have read the stream."""
    old = OldRanks(slots, 0, 1)
    own = old[0]["own"]
    state = own[POSITION][KIND].get("stream") or next(iter(own["loaders"].values()))
    return dict(mapped(state, lambda each: old.read(each).clone(), Unread))


def _read(slot: Reader) -> Progress:
    position = trees.rebuilt(slot.index.tree, lambda _: None)["own"].get(POSITION)
    if not isinstance(position, dict) or KIND not in position:
        raise StateMismatchError(
            "the state to resume is not that of a Trainer of transformers: begin with an empty checkpoint folder"
        )
    return Progress(**position[KIND])
