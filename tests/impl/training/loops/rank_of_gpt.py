"""One of three ranks that run the GPT example, and keep what it has trained.

Rank 0 is killed for good between two micro-batches. Rank 2 is killed once, inside a validation.
Arguments: a folder, the script, and the script's arguments.
"""

import os
import runpy
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from coxless.runtime import fault_injection

# isort: split
import torch

from coxless.training import DataParallel, Step

LOST_AT, KILLED_AT = 2, 8
_report, _evaluate = Step.report, DataParallel.evaluate


def main(folder: Path) -> None:
    rank = os.environ["RANK"]
    killed = folder / f"killed.{rank}"
    trainers: list[DataParallel] = []
    events: list[str] = []
    in_validations: dict[int, list[str]] = {}

    def die() -> None:
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)

    def report(self: Step, **numbers: Any) -> None:
        _report(self, **numbers)
        if rank == "0" and self.position == LOST_AT:
            die()

    def evaluate(self: DataParallel, function: Callable[[Any], Any], *arguments: Any, **options: Any) -> Any:
        dies = rank == "2" and self.position == KILLED_AT and not killed.exists()
        trainers.append(self)
        events.clear()
        total = _evaluate(self, lambda batch: die() if dies else function(batch), *arguments, **options)
        in_validations.setdefault(self.position, []).extend(events)
        return total

    if rank == "0" and killed.exists():
        die()  # uses up its restarts
    Step.report, DataParallel.evaluate = report, evaluate  # type: ignore[method-assign]
    fault_injection.watching.append(lambda event, *_: events.append(event))
    runpy.run_path(sys.argv[0], run_name="__main__")
    torch.save({"state": trainers[0].state_dict(), "in_validations": in_validations}, folder / f"result.{rank}")


if __name__ == "__main__":
    _, where, *sys.argv = sys.argv
    main(Path(where))
