"""Lightning's progress bar in an epoch that is resumed."""

from typing import Any

from coxless._internal.patching import replaced
from coxless.savepoints.rank.loops.bars import following_bars, move_tqdm
from coxless.savepoints.trainers.lightning.packages import stock


def resume_bar(trainer: Any, steps: int | None) -> None:
    """Begin the epoch's bar at the present batch. steps: the updates of this epoch, if the savepoint tells."""
    bar, loop, kinds = trainer.progress_bar_callback, trainer.fit_loop.epoch_loop, stock(trainer, "callbacks")
    if bar is None:
        return
    batches = loop.batch_progress.current.completed
    steps = batches // trainer.accumulate_grad_batches if steps is None else steps
    # Its total is at most the steps that are left, which has to mean those at the epoch's start.
    with replaced(loop, "max_steps", loop.max_steps + steps if loop.max_steps > 0 else loop.max_steps):
        bar.on_train_epoch_start(trainer, trainer.lightning_module)
    with following_bars():
        if isinstance(bar, kinds.TQDMProgressBar):
            move_tqdm(bar.train_progress_bar, batches)
        elif isinstance(bar, kinds.RichProgressBar) and bar.is_enabled:
            bar.progress.reset(bar.train_progress_bar_id, completed=batches)
