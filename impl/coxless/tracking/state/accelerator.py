"""The state of Accelerate's `Accelerator`: the number that `automatic_checkpoint_naming` gives to the next save."""

from __future__ import annotations

import functools
import shutil
from pathlib import Path
from typing import Any


class CheckpointNumbers:
    """Carries that number, and lets `save_state` repeat a save that a fault has interrupted."""

    def __init__(self, accelerator: Any) -> None:
        self._project = accelerator.project_configuration
        self._folder = Path(accelerator.project_dir or "", "checkpoints")
        self._of_earlier_jobs = sorted(each.name for each in self._folder.glob("checkpoint_*"))
        save_state = accelerator.save_state

        @functools.wraps(save_state)
        def save_again(*arguments: Any, **named: Any) -> Any:
            # Accelerate would count the folder of the failed attempt in its rotation, and then refuse to write it.
            if (name := f"checkpoint_{self._project.iteration}") not in self._of_earlier_jobs:
                shutil.rmtree(self._folder / name, ignore_errors=True)  # on all ranks: they may not share a disk
            accelerator.wait_for_everyone()
            return save_state(*arguments, **named)

        accelerator.save_state = save_again

    def state_dict(self) -> dict[str, Any]:
        """The next number, and the folders that are never written over."""
        return {"iteration": self._project.iteration, "of earlier jobs": " ".join(self._of_earlier_jobs)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Undo `state_dict`."""
        self._project.iteration, self._of_earlier_jobs = state["iteration"], state["of earlier jobs"].split()
