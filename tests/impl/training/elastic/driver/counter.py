"""An elastic function on the bare `Entry`. Its weight adds up one global batch of 12 numbers in each step."""

import os
import signal
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import coxless
from coxless.training.elastic.entry import current
from coxless_traces.testkit import reached

STEPS = 8
TOTAL = float(sum(range(12 * STEPS)))


class Kept:
    def __init__(self, weight, step):
        self.weight, self.step = weight, step

    def state_dict(self):
        return {"model": {"weight": self.weight}, "step": self.step}


def train(steps=STEPS, at_step=lambda step, weight: None):
    """Returns the weight, this rank's own samples in order, and the size in each step."""
    dist.init_process_group("gloo")
    entry, rank, size = current(), dist.get_rank(), dist.get_world_size()
    weight, start, own = torch.zeros((), dtype=torch.float64), 0, {"samples": [], "sizes": []}
    if entry.resumed is not None:
        weight, start = entry.resumed.shared["model"]["weight"].clone(), entry.resumed.shared["step"]
        own = entry.resumed.private or own
        entry.restored(Kept(weight, start))
    for step in range(start, steps):
        reached("step", step)
        at_step(step, weight)
        samples = list(range(12 * step + rank, 12 * step + 12, size))
        gradient = torch.tensor(float(sum(samples)), dtype=torch.float64)
        dist.all_reduce(gradient)
        own = {"samples": own["samples"] + samples, "sizes": [*own["sizes"], size]}
        entry.vote(own)
        reached("voted", step)
        weight += gradient
        entry.keep(Kept(weight, step + 1))
    reached("end")
    if rank == 0:
        Path("result").write_text(str(weight.item()))
    return weight.item(), own["samples"], own["sizes"]


def waits(**options):
    result = coxless.elastic(**options)(train)()
    reached("after")
    return result


def twice():
    first = coxless.elastic(train)(2)
    reached("between")
    return first[0], coxless.elastic(train)()[0]


def goes_on_until_all_are_back():
    """Steps that lack a rank take their time, so that it is back before the end."""

    def slow(step, _):
        time.sleep(0.1 * (dist.get_world_size() < 3))

    return coxless.elastic(wait=timedelta(0))(train)(150, slow)


def leaves_its_model():
    weight = torch.nn.Parameter(torch.zeros(1))

    @coxless.elastic
    def main():
        torch.optim.SGD([weight], lr=1).step()
        train()

    main()
    if os.environ["RANK"] == "0" and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def ends_with_the_call():
    """Rank 0 dies as the script ends, before it has left the crew."""

    @coxless.elastic
    def main():
        train()
        if os.environ["RANK"] == "0":
            threading._register_atexit(os.kill, os.getpid(), signal.SIGKILL)
        return object()

    main()


def a_bug_on_rank_1(step, _):
    if step == 3 and dist.get_rank() == 1:
        with Path("attempts").open("a") as attempts:
            attempts.write("x")
        raise ZeroDivisionError("a bug of the script")


def an_error_once(step, _):
    if step == 3 and dist.get_rank() == 1 and not Path("raised").exists():
        Path("raised").touch()
        raise OSError("the disk hiccups")


def a_step_of_its_own(step, weight):
    weight += step == 1 and dist.get_rank()


def a_signal(number):
    def strike(step, _):
        if step == 5 and not Path("resumes").exists():
            os.kill(os.getpid(), number)
        if Path("resumes").exists() and dist.get_rank() == 0:
            with Path("resumes").open("a") as steps:
                steps.write(f"{step} ")

    return strike


def all_killed_once(step, _):
    if step == 5 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)


def exits_inside():
    train()
    sys.exit(0)


CASES = {
    "plain": waits,
    "bug": lambda: coxless.elastic(max_attempts=3)(train)(STEPS, a_bug_on_rank_1),
    "passing error": lambda: coxless.elastic(train)(STEPS, an_error_once),
    "diverges": lambda: coxless.elastic(train)(STEPS, a_step_of_its_own),
    "uneven": lambda: coxless.elastic(lambda: current().rank and current().vote(None))(),
    "all killed": lambda: coxless.elastic(every=2)(train)(STEPS, a_signal(signal.SIGKILL)),
    "starts over": lambda: coxless.elastic(start_over=True)(train)(STEPS, all_killed_once),
    "terminated": lambda: coxless.elastic(train)(STEPS, a_signal(signal.SIGTERM)),
    "leaves its model": leaves_its_model,
    "ends with the call": ends_with_the_call,
    "exits": lambda: (coxless.elastic(exits_inside)(), Path("went on").touch()),
}

if __name__ == "__main__":
    CASES[sys.argv[1]]()
