"""The README's loop, which trains until there is a file `stop`.

A file `hold-HOST` makes that host's rank hold the GIL once, for as many seconds as it says. $LONG_STEPS has the seconds
of some steps by their position, as JSON. $BALLAST adds megabytes of state that needs no gradients. $CHECKPOINT names
a folder.
"""

import ctypes
import json
import os
import socket
import time
from pathlib import Path

import coxless.hosts
from coxless.training import DataParallel

# isort: split
import torch

BATCH = 24


def build():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1)).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def batch(position):
    return torch.randn(BATCH, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(position))


def loss_of(model, x):
    return torch.nn.functional.mse_loss(model(x), x.sum(1, keepdim=True).sin())


def weights_of(model):
    return torch.nn.utils.parameters_to_vector(each for each in model.parameters() if each.requires_grad).tolist()


def plain_weights(steps):
    """After so many steps in one process, without coxless."""
    with torch.random.fork_rng():
        model, optimizer = build()
    for position in range(steps):
        optimizer.zero_grad()
        loss_of(model, batch(position)).backward()
        optimizer.step()
    return weights_of(model)


def linger(position, host):
    if (hold := Path(f"hold-{host}")).exists():
        seconds = int(hold.read_text())
        hold.unlink()
        ctypes.PyDLL(None).sleep(seconds)  # a PyDLL keeps the GIL
    long_steps = json.loads(os.environ.get("LONG_STEPS", "{}"))
    time.sleep(long_steps.get(str(position), 0.1))


def main():
    host = socket.gethostname()
    model, optimizer = build()
    ballast = torch.rand(int(os.environ.get("BALLAST", "0")) * 250_000, generator=torch.Generator().manual_seed(1))
    if ballast.numel():  # only a transfer gives it to a rank that comes later
        is_late = Path(f"{host}.steps").exists()
        model.ballast = torch.nn.Parameter(ballast * (not is_late), requires_grad=False)
    join = coxless.hosts.join_from_env if "COXLESS_JOB_STORE" in os.environ else coxless.join_from_env
    with join() as crew, open(f"{host}.steps", "a", buffering=1) as steps:
        print("joined")
        trainer = DataParallel(crew, model, optimizer, checkpoint=os.environ.get("CHECKPOINT"), every=10)
        for step in trainer.steps(10**6):
            if trainer.reported.any("stop"):
                break
            print(step.position, step.size, os.environ["RANK"], os.getpid(), file=steps)
            linger(step.position, host)
            loss = loss_of(model, step.shard(batch(step.position)))
            loss.backward()
            step.report(loss=loss, stop=Path("stop").exists())
    assert torch.equal(getattr(model, "ballast", ballast), ballast)
    Path(f"{host}.result").write_text(json.dumps([step.position, weights_of(model)]))


if __name__ == "__main__":
    main()
