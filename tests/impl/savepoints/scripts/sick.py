"""A training in which one rank is sick. A file in FOLDER named after an illness makes it so, and `hurry` ends it."""

import contextlib
import ctypes
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import coxless
from coxless.savepoints.rank.session import current_session

FOLDER, LAYOUT = Path(os.environ["FOLDER"]), os.environ.get("LAYOUT", "ddp")
SICK, PACE = int(os.environ.get("SICK", "1")), float(os.environ.get("PACE", "0.02"))
DRIFT_AT, _, DRIFTS = os.environ.get("DRIFT", "-1").partition(":")


def has(illness):
    return dist.get_rank() == SICK and (FOLDER / illness).exists()


def hang(illness):
    while has(illness):
        time.sleep(0.05)


def hold_the_gil():
    """Until somebody opens the named pipe for writing."""
    os.close(ctypes.PyDLL(None).open(bytes(FOLDER / "gil"), os.O_RDONLY))
    (FOLDER / "gil").unlink()


def in_backward(gradient):
    hang("backward")


class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 4 * int(os.environ.get("STEPS", "100000"))

    def __getitem__(self, index):
        hang("loader")
        return torch.arange(64.0).mul(index + dist.get_rank() / 7).sin()


def build():
    torch.manual_seed(0)
    inner = nn.Linear(64, 64)
    if LAYOUT == "fsdp":
        from torch.distributed.fsdp import fully_shard

        return inner, fully_shard(inner, mesh=dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),)))
    group = dist.new_subgroups(2)[0] if LAYOUT == "islands" else None
    model = nn.parallel.DistributedDataParallel(inner, process_group=group)
    return inner, torch.compile(model, backend="eager") if LAYOUT == "compiled" else model


def fall_ill(inner, step):
    if str(step) == os.environ.get("KILL_AT") and dist.get_rank() == SICK and not coxless.job_info().restarted:
        current_session().client.committed(waits=True)
        (FOLDER / "kill").touch()
    if has("gil"):
        hold_the_gil()
    for illness, number in ("stop", signal.SIGSTOP), ("kill", signal.SIGKILL):
        if has(illness):
            (FOLDER / illness).unlink()
            os.kill(os.getpid(), number)
    if has("drift") or (dist.get_rank() == SICK and step == int(DRIFT_AT)):
        getattr(inner, DRIFTS or "weight").data.view(-1)[-1] += 1e-3
    if (FOLDER / os.environ.get("BREAKS_AT", "never")).exists():
        raise OSError("the disk is broken")
    time.sleep(PACE * (5 if has("slow") else 1))


def main():
    dist.init_process_group("gloo")
    inner, model = build()
    optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.1), torch.utils.data.DataLoader(Data(), 4)
    for _ in coxless.track(model, optimizer, loader).range(1):
        for step, batch in enumerate(loader, 1):
            fall_ill(inner, step)
            is_alone = LAYOUT == "local" and step % int(os.environ.get("SYNC_EVERY", "3")) != 1
            with model.no_sync() if is_alone else contextlib.nullcontext():
                output = (inner if LAYOUT == "bypassed" else model)(batch)
                output.register_hook(in_backward)
                (output - batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            print("step", step, flush=True)
            if not is_alone:
                dist.all_reduce(hurry := torch.tensor(int((FOLDER / "hurry").exists())))
                if hurry:
                    break
    print("result", flush=True)
    return model


kept = main()
