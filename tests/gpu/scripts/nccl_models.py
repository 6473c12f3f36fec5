"""`DataParallel` with a model that is placed as PLACE says, and then the same training in plain torch on the CPU.

BACKEND is passed if it is set. With DIES_CONNECTING, rank 1 is killed once, just before NCCL connects.
"""

import os
import signal
from pathlib import Path

import torch
from harness import on_stand_in, report, stand_in
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard
from workload import GLOBAL_BATCH, STEPS_WITH_DROPOUT, Autoencoder, learned, samples, set_up

import coxless
import coxless.hosts
from coxless.training import DataParallel, batch_at
from coxless.training.group import nccl

STEPS, PLACE = 3, os.environ["PLACE"]
await_all, sizes = nccl._await_all, []


def rows_at(position):
    return batch_at(position, samples=len(data), batch_size=GLOBAL_BATCH)


def before_connecting(store, rank, size):
    limit = await_all(store, rank, size)
    sizes.append(size)
    if "DIES_CONNECTING" in os.environ and (os.environ["RANK"], len(sizes)) == ("1", 2) and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return limit


nccl._await_all = before_connecting
set_up()
if PLACE == "one GPU for all":
    os.environ.pop("NCCL_HOSTID", None)
    torch.cuda.set_device(0)
data, model, plain = samples(), Autoencoder(), Autoencoder()
with (coxless.hosts if PLACE == "offloaded" else coxless).join_from_env() as crew:
    if PLACE == "offloaded":
        fully_shard(model, mesh=crew.device_mesh("cuda"), offload_policy=CPUOffloadPolicy())
    elif PLACE not in ("cpu", "moved"):
        model.cuda()
    if PLACE == "two GPUs":
        model.decoder.cuda(1 - torch.cuda.current_device())
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    trainer = DataParallel(crew, model, optimizer, backend=os.environ.get("BACKEND"))
    trainer.local("sizes")
    if PLACE == "moved":
        model.cuda()
    for step in trainer.steps(STEPS):
        with step:
            if "DIES_CONNECTING" in os.environ and step.position == 1 and len(sizes) == 1 and crew.rank == 0:
                raise ArithmeticError("this attempt fails, so that the ranks connect again")
            batch = data[step.shard(rows_at(step.position))]
            model(batch if PLACE == "cpu" else batch.cuda(), STEPS_WITH_DROPOUT).backward()
    moved = learned(model.cuda() if PLACE == "offloaded" else model)  # NCCL gathers the shards

optimizer = torch.optim.SGD(plain.parameters(), 0.1, momentum=0.9)
for position in range(STEPS):
    optimizer.zero_grad()
    plain(data[rows_at(position)], STEPS_WITH_DROPOUT).backward()
    optimizer.step()
lazily = stand_in().stand_in_connects_at_runtime() if on_stand_in() else None
report(learned=moved, expected=learned(plain), groups=sizes, connects_at_runtime=lazily)
