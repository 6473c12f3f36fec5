"""Keeps Lightning's requeue on SLURM. Lightning takes the ranks of `coxless run` for torchrun's, which have none."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from coxless._internal.patching import skipped
from coxless.savepoints.trainers.lightning.packages import stock


def requeue_signal(trainer: Any, given: dict[str, Any]) -> int | None:
    """Return the signal at which a Trainer with these arguments would requeue its job under `srun`, if any."""
    kinds, plugins = stock(trainer, "plugins.environments"), given.get("plugins")
    chosen = [*(plugins if isinstance(plugins, list | tuple) else [plugins])]
    chosen.append(getattr(given.get("strategy"), "cluster_environment", None))
    environment = next((each for each in chosen if isinstance(each, kinds.ClusterEnvironment)), None)
    if environment is None:
        return signal.SIGUSR1 if kinds.SLURMEnvironment.detect() else None
    requeues = isinstance(environment, kinds.SLURMEnvironment) and environment.auto_requeue
    return int(environment.requeue_signal) if requeues else None


@contextmanager
def requeueing(trainer: Any, number: int | None) -> Iterator[None]:
    """Install Lightning's handler for that signal within the block, unless the script has one of its own."""
    is_main = threading.current_thread() is threading.main_thread()
    if number is None or not is_main or signal.getsignal(number) is not signal.SIG_DFL:
        yield
        return

    def requeue(number: int, frame: FrameType | None) -> None:
        with skipped(trainer.strategy, "barrier"):  # the signal finds the ranks at different collectives
            trainer._signal_connector._slurm_sigusr_handler_fn(number, frame)

    signal.signal(number, requeue)
    try:
        yield
    finally:
        signal.signal(number, signal.SIG_DFL)
