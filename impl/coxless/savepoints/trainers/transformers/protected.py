"""What stands in for `Trainer.train`: it decides whether and from where the training is resumed."""

import weakref
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

from coxless.savepoints.rank.session import Session, attach, current_session
from coxless.savepoints.trainers import rollback
from coxless.savepoints.trainers.transformers import checkpoints
from coxless.savepoints.trainers.transformers.progress import Progress, saved_progress
from coxless.savepoints.trainers.transformers.requirements import check
from coxless.savepoints.trainers.transformers.resuming import ResumedTraining
from coxless.savepoints.trainers.transformers.training import Training

_NESTED = (
    "This train() has no savepoints, since it runs within another training. After a fault it begins anew, if that "
    "training comes to it again."
)
_running: weakref.WeakSet[Any] = weakref.WeakSet()
"""After `protect`, a call on our own Trainer comes here twice."""


def train(
    trainer: Any,
    original: Callable[..., Any],
    resume_from_checkpoint: Any = None,
    trial: Any = None,
    *arguments: Any,
    **named: Any,
) -> Any:
    """Call the stock `train` of a Trainer, with savepoints if a launcher keeps them."""
    if trial is not None or arguments:
        arguments = (trial, *arguments)

    def stock(checkpoint: Any) -> Any:
        return original(checkpoint, *arguments, **named)

    if trainer in _running or (session := _claim(trainer)) is None:
        return stock(resume_from_checkpoint)
    check(trainer, trial, session.client.size)
    training = _training_of(trainer, session, rollback.named(resume_from_checkpoint))
    if resume_from_checkpoint is True and type(training) is Training:
        resume_from_checkpoint = checkpoints.last_whole(str(trainer.args.output_dir)) or True
    _running.add(trainer)
    try:
        return training.run(stock, resume_from_checkpoint)
    finally:
        _running.remove(trainer)
        session.is_running = lambda: False  # a sweep may catch an exception, and go on


def _claim(trainer: Any) -> Session | None:
    """Returns None, after a warning, if this training gets no savepoints."""
    if (outer := current_session()) is not None and outer.is_running():
        outer.warn(_NESTED)
        return None
    return attach(f"{type(trainer).__name__}.train()")


def _training_of(trainer: Any, session: Session, checkpoint: str) -> Training:
    client, is_newest = session.client, partial(checkpoints.is_newest, str(trainer.args.output_dir))
    if client.resume:
        progress = saved_progress(client.resume, client.rank, client.size)
        if not rollback.rolls_back(session, "resume_from_checkpoint", checkpoint, progress.checkpoint, is_newest):
            progress.checkpoint = checkpoint if client.is_new_launch else progress.checkpoint
            return ResumedTraining(trainer, session, progress)
    elif session.released is not None and session.released.size:
        rollback.rolls_back(session, "resume_from_checkpoint", checkpoint, None, is_newest)  # it only warns
        converted: Training = import_module("coxless.savepoints.released.transformers").convert(
            session.released, trainer, session
        )
        return converted
    return Training(
        trainer, session, Progress(client.size, trainer.args.gradient_accumulation_steps, checkpoint=checkpoint)
    )
