"""Accelerate: the `Accelerator`, and its wrappers of optimizers and schedulers.

Patches:
    - `save_state` of a tracked `Accelerator` that numbers its checkpoints: it replaces the folder of a lost step, which
      Accelerate would refuse to write twice.
"""

import functools
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from coxless.errors import StateMismatchError
from coxless.savepoints.adapters.adapter import Adapter, Resizable, register


@register("accelerate.accelerator.Accelerator")
class AcceleratorAdapter(Resizable):
    """The scaler, and the numbers of checkpoints."""

    name = "accelerator"

    def parts(self) -> list[Any]:
        """Leave out what it has prepared, which the script names."""
        counts = self.target.project_configuration.automatic_checkpoint_naming
        return [CheckpointNumbers(self.target) if counts else None, self.target.scaler]


@register("accelerate.optimizer.AcceleratedOptimizer")
class OptimizerAdapter(Resizable):
    """A wrapper that only hands the calls on."""

    name = "prepared optimizer"

    def parts(self) -> list[Any]:
        """Return the optimizer within, and the scaler."""
        return [self.target.optimizer, self.target.scaler]


@register("accelerate.scheduler.AcceleratedScheduler")
class SchedulerAdapter(Adapter):
    """A wrapper that may step its scheduler several times."""

    name = "prepared scheduler"

    def parts(self) -> list[Any]:
        """Track it through its own `state_dict`."""
        return [self.target]

    def check_resize(self) -> None:
        """Refuse a schedule that depends on the number of ranks."""
        if self.target.step_with_optimizer and not self.target.split_batches:
            raise StateMismatchError(
                "a scheduler that accelerate has prepared makes one step for each rank, unless the Accelerator has "
                "step_scheduler_with_optimizer=False"
            )


class CheckpointNumbers(Resizable):
    """Carries the number of `automatic_checkpoint_naming`, and lets `save_state` repeat an interrupted save."""

    name = "accelerator"

    def __init__(self, accelerator: Any) -> None:
        super().__init__(accelerator)
        self._project = accelerator.project_configuration
        self._folder = Path(accelerator.project_dir or "", "checkpoints")
        self._of_earlier_jobs = sorted(each.name for each in self._folder.glob("checkpoint_*"))
        accelerator.save_state = functools.partial(self._save_again, accelerator.save_state)  # a closure has no pickle

    def _save_again(self, save_state: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        # Accelerate would count the folder of the failed attempt in its rotation, and then refuse to write it.
        if (name := f"checkpoint_{self._project.iteration}") not in self._of_earlier_jobs:
            shutil.rmtree(self._folder / name, ignore_errors=True)  # on all ranks: they may not share a disk
        self.target.wait_for_everyone()
        return save_state(*arguments, **named)

    def state_dict(self) -> dict[str, Any]:
        """The next number, and the folders that are never written over."""
        return {"iteration": self._project.iteration, "of earlier jobs": " ".join(self._of_earlier_jobs)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Undo `state_dict`."""
        self._project.iteration, self._of_earlier_jobs = state["iteration"], state["of earlier jobs"].split()
