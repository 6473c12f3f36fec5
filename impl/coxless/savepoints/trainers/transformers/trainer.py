"""The Trainers that a script imports in place of transformers' own."""

from typing import Any, ClassVar

import transformers

from coxless.savepoints.trainers.transformers import protected


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """`transformers.Trainer` with savepoints. It takes the same arguments.

    Under `coxless run`, a fault changes only timings: not the weights, the best model, the checkpoints that stay, the
    metrics or `log_history`. Under another launcher, or none, it trains as the original, and a warning says so.

    For a subclass of the original, derive from both: `class Mine(TheirTrainer, Trainer)`. It has to leave the training
    loop to `transformers.Trainer`. The package also has `Seq2SeqTrainer`.

    After a fault, `evaluate()` before `train()` runs again, and callbacks get `on_train_begin`, `on_epoch_begin` and
    the events since the savepoint again. A kill during a save can leave a hidden `.tmp` file beside the model, which
    you can delete. With `--state explicit`, a savepoint holds only what the Trainer's own checkpoint would, which
    includes callbacks that are an `ExportableState`.

    A later launch goes on after a callback has stopped the training. But the built-in early stopping still holds,
    unless you raise its patience.

    One limit is silent: with `group_by_length`, another number of ranks can change the order of later epochs.
    """

    args: transformers.TrainingArguments
    control: Any
    is_in_train: bool
    replay_workers: bool = True
    """It has no effect any more: loader workers get back their RNG states without loading the epoch again."""
    not_carried: ClassVar[tuple[str, ...]] = ()
    """Attributes of a subclass that a savepoint leaves out. A callback or a layer may have such a tuple, too."""

    def train(self, resume_from_checkpoint: str | bool | None = None, *arguments: Any, **named: Any) -> Any:
        """Train, from the last savepoint if there is one. `resume_from_checkpoint` counts only if there is none.

        Within another training it has no savepoints, and a warning says so.

        Raises:
            RuntimeError: A subclass has a training loop of its own.
            ValueError: The arguments ask for something that cannot be resumed, such as `auto_find_batch_size`.
            StateMismatchError: The savepoint is that of another training.
        """
        return protected.train(self, super().train, resume_from_checkpoint, *arguments, **named)

    def set_initial_training_values(self, args: Any, dataloader: Any, *arguments: Any, **named: Any) -> Any:
        """As the original. With another number of ranks, the number of updates stays that of the training's start."""
        return super().set_initial_training_values(args, dataloader, *arguments, **named)


class Seq2SeqTrainer(Trainer, transformers.Seq2SeqTrainer):  # type: ignore[misc]
    """`transformers.Seq2SeqTrainer` with savepoints. See `Trainer`."""
