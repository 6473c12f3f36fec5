"""A rank that runs the examples of loops one after the other, and keeps what each has trained.

Rank 1 kills itself once in each: after its first all-gather of a step, or else after the loop body. The other one waits
until it is back. Arguments: a folder, and the scripts.
"""

import os
import runpy
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import coxless

# isort: split
import torch

from coxless.training import DataParallel, Step

KILLED_AT = 17
_steps, _all_gather = DataParallel.steps, Step.all_gather


def main(folder: Path, scripts: list[Path]) -> None:
    rank = os.environ["RANK"]

    def join(**options: Any) -> coxless.Crew:
        # A store for each script. The supervisor has only one.
        return coxless.join(f"file://{folder / script.stem}.store", **{**options, "min_ranks": 2})

    def die_if_due(step: Step) -> None:
        killed = folder / f"{script.stem}.killed"
        if rank == "1" and step.position == KILLED_AT and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def steps(self: DataParallel, total: int) -> Iterator[Step]:
        for step in _steps(self, total):
            yield step
            die_if_due(step)  # the loop body is over, and its gradients are on their way

    def all_gather(self: Step, tensor: torch.Tensor) -> torch.Tensor:
        gathered = _all_gather(self, tensor)
        die_if_due(self)
        return gathered

    coxless.join_from_env = join
    DataParallel.steps, Step.all_gather = steps, all_gather  # type: ignore[method-assign]
    for script in scripts:
        kept = folder / f"{script.stem}.{rank}"
        if not kept.exists():
            trainer = runpy.run_path(str(script), run_name="__main__")["trainer"]
            torch.save(trainer.state_dict(), kept)


if __name__ == "__main__":
    main(Path(sys.argv[1]), [Path(name) for name in sys.argv[2:]])
