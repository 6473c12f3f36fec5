"""Tells a job under `--savepoints` that its training is not protected, before hours of it depend on that."""

import atexit
import logging
import os
import sys
from functools import cache

from coxless._internal.import_hook import ImportHook
from coxless.protocol.variables import variable
from coxless.savepoints.trainers.children.advice import TRACK, Child, warning_about
from coxless.savepoints.trainers.children.reports import report

logger = logging.getLogger(__name__)

_ADVICE = (
    "%s, so --savepoints protects nothing, and a fault loses all training. It protects the Trainers of transformers "
    f"and Lightning as they are. {TRACK}"
)
_OPTIMIZERS = "torch.optim.optimizer"


class Reminder:
    """Warns once: at the first optimizer step without savepoints, or else when the first rank's script ends."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._is_rank = self._is_first_rank = self._is_settled = False

    def serve_rank(self) -> None:
        """Say that this process is a rank, whose Trainers are protected. Any other counts as a child."""
        self._is_rank, self._is_first_rank = True, variable("RANK", os.environ) in (None, "0")
        atexit.register(self._exit)

    def watch_optimizers(self) -> None:
        """Call it when torch has them. The hook stays, since torch lets none be removed within a step."""
        optimizers = sys.modules[_OPTIMIZERS]
        if hasattr(optimizers, "register_optimizer_step_post_hook"):  # a child may have torch 1
            optimizers.register_optimizer_step_post_hook(self._stepped)

    def _stepped(self, *_: object) -> None:
        if self._is_settled:
            return
        self._is_settled = True
        if sys.modules["torch.utils.data"].get_worker_info() is not None:  # a dataset may optimize its samples
            return
        is_fork = os.getpid() != self._pid
        if _is_attached() or (not self._is_rank and _uses_a_crew()):
            report()
        elif is_fork or not self._is_rank:
            report(warning_about(Child.this_process(is_fork=is_fork)))
        elif self._is_first_rank:
            logger.warning(_ADVICE, "An optimizer steps without coxless.track() or a Trainer")

    def cancel(self) -> None:
        """The script exits with an error, perhaps before it came to its training."""
        self._is_settled = True

    def _exit(self) -> None:
        has_failed = hasattr(sys, "last_value")
        if self._is_settled or has_failed or _is_attached():
            return
        if self._is_first_rank and os.getpid() == self._pid and report():
            logger.warning(_ADVICE, "The script has called neither coxless.track() nor a Trainer")


@cache
def watch() -> Reminder:
    """Return the reminder of this process, which watches the optimizers from torch's import on."""
    reminder = Reminder()
    ImportHook({_OPTIMIZERS: reminder.watch_optimizers}, ()).install()
    return reminder


def _uses_a_crew() -> bool:
    return any(name in sys.modules for name in ("coxless.training", "coxless.hosts"))


def _is_attached() -> bool:
    session = sys.modules.get("coxless.savepoints.rank.session")
    return bool(session and session.is_attached())
