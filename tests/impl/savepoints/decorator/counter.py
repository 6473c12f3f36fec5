"""An elastic function whose weight adds up one global batch of 12 numbers in each step."""

import os
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import coxless
from coxless_traces.testkit import reached

STEPS = 8
TOTAL = float(sum(range(12 * STEPS)))


def new_model():
    model = torch.nn.Module()
    model.register_buffer("weight", torch.zeros((), dtype=torch.float64))
    return model


def train(steps=STEPS, at_step=lambda step: None, model=None):
    """Returns the weight, this rank's own samples in order, and the world size in each step."""
    dist.init_process_group("gloo")
    rank, size, model = dist.get_rank(), dist.get_world_size(), model or new_model()
    state = coxless.track(model, samples=[], sizes=[])
    for step in state.range(steps):
        reached("step", step)
        at_step(step)
        samples = list(range(12 * step + rank, 12 * step + 12, size))
        dist.all_reduce(gradient := torch.tensor(float(sum(samples)), dtype=torch.float64))
        state.samples, state.sizes = state.samples + samples, [*state.sizes, size]
        model.weight += gradient
        reached("stepped", step)
    reached("end")
    if rank == 0:
        Path("result").write_text(str(model.weight.item()))
    return model.weight.item(), state.samples, state.sizes


def restarts():
    return int(os.environ.get("TORCHELASTIC_RESTART_COUNT", 0))


def once(**options):
    result = coxless.elastic(**options)(train)()
    reached("after")
    return result


def twice():
    first = coxless.elastic(train)(2)
    reached("between")
    return first[0], coxless.elastic(train)()[0], restarts()


def with_a_model_from_outside():
    return coxless.elastic(train)(model=new_model())[0], restarts()


def leaves_its_model():
    model = new_model()
    coxless.elastic(train)(2, model=model)
    return coxless.elastic(train)()[0], model.weight.item(), restarts()


@coxless.elastic(timeout=timedelta(seconds=2))
def evaluates_long_at_its_end():
    dist.init_process_group("gloo", timeout=timedelta(hours=3))
    time.sleep(4 * (dist.get_rank() == 0))
    return restarts()


def forgets_track():
    weight = torch.zeros((), requires_grad=True)

    @coxless.elastic
    def main():
        dist.init_process_group("gloo")
        weight.grad = torch.ones(())
        torch.optim.SGD([weight], lr=1).step()
        reached("stepped")
        dist.barrier()

    main()
    return weight.item(), restarts()


def on_a_device_that_breaks():
    """That of rank 1 fails in step 3, and in each later process at its first use."""

    def use_device(step):
        if os.environ["LOCAL_RANK"] == "1" and (step == 3 or restarts()):
            with Path("uses").open("a") as uses:
                uses.write("x")
            raise torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered")

    @coxless.elastic(max_attempts=2)
    def main():
        use_device(None)
        return train(STEPS, use_device)

    return main(), restarts()


def first_time(name):
    is_first = not Path(name).exists()
    Path(name).touch()
    return is_first


def a_bug_on_rank_1(step):
    if step == 3 and dist.get_rank() == 1:
        with Path("attempts").open("a") as attempts:
            attempts.write("x")
        raise ZeroDivisionError("a bug of the script")


def an_error_once(step):
    if step == 3 and dist.get_rank() == 1 and first_time("raised"):
        raise OSError("the disk hiccups")


def a_fault_without_a_store(step):
    if step == 3 and dist.get_rank() == 1 and first_time("struck"):
        os.kill(int(os.environ["STORE_PID"]), signal.SIGKILL)
        if os.environ["FAULT"] == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        raise OSError("the disk hiccups")


def a_hang_once(step):
    if step == 3 and dist.get_rank() == 1 and first_time("hung"):
        time.sleep(1000)


def told(step):
    """STRIKE is a list such as `lose:1:5`: what a rank does once, before a step. It is slow until `hurry` exists."""
    print("step", step, "of", dist.get_world_size(), "in", os.getpid(), flush=True)
    for fault in filter(None, os.environ.get("STRIKE", "").split(",")):
        kind, rank, at = fault.split(":")
        if (int(rank), int(at)) == (dist.get_rank(), step) and first_time(fault):
            if kind == "raise":
                raise OSError("the disk hiccups")
            os.kill(
                os.getppid() if kind == "lose" else os.getpid(), signal.SIGTERM if kind == "term" else signal.SIGKILL
            )
            time.sleep(0.2 if kind == "term" else 1000)
    if "SLOW" in os.environ and not Path("hurry").exists():
        time.sleep(0.2)


def diverges():
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(100, 100))
    for step in coxless.track(model).range(STEPS):
        model.module.weight.data[7, 7] += step == 1 and dist.get_rank()
        dist.barrier()
    Path("result").touch()


def exits_inside():
    train()
    sys.exit(0)


CASES = {
    "bug": lambda: coxless.elastic(max_attempts=3)(train)(STEPS, a_bug_on_rank_1),
    "passing error": lambda: coxless.elastic(train)(STEPS, an_error_once),
    "outage": lambda: coxless.elastic(timeout=timedelta(seconds=5))(train)(STEPS, a_fault_without_a_store),
    "hang": lambda: coxless.elastic(timeout=timedelta(seconds=10))(train)(STEPS, a_hang_once),
    "diverges": coxless.elastic(compare_every=1)(diverges),
    "exits": lambda: (coxless.elastic(exits_inside)(), Path("went on").touch()),
    "told": lambda: print("result", coxless.elastic(train)(int(os.environ.get("STEPS", STEPS)), told)[0]),
    "saves": lambda: coxless.elastic(checkpoint="saved", every=2, keep=2)(train)(STEPS, told),
    "starts over": lambda: coxless.elastic(start_over=True)(train)(STEPS, told),
}

if __name__ == "__main__":
    if "FOLDER" in os.environ:
        os.chdir(os.environ["FOLDER"])
    CASES[sys.argv[1]]()
