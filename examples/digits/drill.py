"""Runs train.py as a rank that logs its events, and that kills itself where the plan says so.

A SIGKILL from outside cannot hit a point that lasts microseconds. So the process sends the signal to itself at the
exact point, and no code of it runs afterwards. For the other ranks and for the kernel there is no difference.
"""

import json
import os
import signal
import time
from collections.abc import Mapping
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING
from unittest import mock

from examples.digits.schedule import Kill, Plan, load

if TYPE_CHECKING:
    from coxless.training import Step
    from coxless.training.trainer import IterationLike

PLAN = "DIGITS_PLAN"
SLOW_END = 0.85  # after this share of the steps, the crew waits for the ranks that have to come back
SLOW_STEP = 0.5  # seconds


class Drill:
    """Injects the demo's faults into one rank's process: logs its events, and SIGKILLs it at the planned point."""

    def __init__(self, plan: Plan, folder: Path, rank: int, restarts: int) -> None:
        self.plan = plan
        self.kill: Kill | None = plan.kill_of(rank, restarts)
        self._file = (folder / f"rank{rank}.{restarts}.jsonl").open("a", buffering=1, encoding="utf-8")

    def arm(self, environment: dict[str, str] | os._Environ[str]) -> None:
        """Before the rank joins, set up `environment` so that coxless kills it at the planned protocol step, if any."""
        if self.kill is None:
            return
        if self.kill.place == "barrier":
            environment["COXLESS_FAULT"] = f"arrive@{self.kill.iteration}"
        elif self.kill.place == "winner":
            environment["COXLESS_FAULT"] = f"won@{self.kill.iteration}"
        if self.kill.back == "early":
            # Without this file the supervisor does not know the member, so it cannot tell the others of its death.
            environment.pop("COXLESS_MEMBER_FILE", None)
            # And without a port it has no connections whose close they would see, as if its machine had vanished.
            mock.patch("coxless.runtime.peers.links.own_host", return_value=None).start()

    def write(self, event: str, **details: object) -> None:
        """Log an event as one line of JSON, with the time of a clock that all processes of the machine share."""
        self._file.write(json.dumps({"t": time.monotonic(), "event": event, **details}) + "\n")

    def observe(self, name: str, iteration: IterationLike, details: Mapping[str, object]) -> None:
        kill, me = self.kill, str(iteration.participants[iteration.index])
        if name == "bucket":
            # When bucket 1 begins, bucket 0 has been exchanged, and the others are about to wait in bucket 1.
            if kill is not None and (kill.place, kill.iteration, 1) == (
                "collective",
                iteration.number,
                details["bucket"],
            ):
                self.write("killed", iteration=iteration.number, me=me)
                os.kill(os.getpid(), signal.SIGKILL)
            return
        what: dict[str, object] = {"iteration": iteration.number, "me": me, **details}
        if name == "decided":
            winner = getattr(iteration, "winner", None)
            what["epoch"] = iteration.epoch
            what["participants"] = [str(member) for member in iteration.participants]
            what["winner"] = None if winner is None else str(winner)
        self.write(name, **what)

    def before_step(self, step: Step) -> None:
        """Sleep, to make the demo slow enough to watch. Near the end, sleep longer while a rank has yet to rejoin."""
        waiting = step.position >= SLOW_END * self.plan.steps and step.size < self.plan.final_size
        time.sleep(SLOW_STEP if waiting else self.plan.step_time)


def main() -> None:
    folder = Path(os.environ[PLAN])
    plan = load(folder / "plan.json")
    rank, restarts = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    drill = Drill(plan, folder, rank, restarts)
    drill.write("started", pid=os.getpid())  # first, since the imports take seconds
    drill.arm(os.environ)
    import torch
    from examples.digits.train import train

    model, result = train(
        plan.steps,
        min_ranks=2,
        heartbeat_timeout=timedelta(minutes=1),  # longer than the start of a process, so that "early" ranks are in time
        observer=drill.observe,
        before_step=drill.before_step,
    )
    torch.save(model.state_dict(), folder / f"rank{rank}.pt")
    drill.write("finished", **asdict(result))


if __name__ == "__main__":
    main()
