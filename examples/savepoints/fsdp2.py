"""An ordinary FSDP2 script with two lines changed. After a kill, every rank resumes with its own shards.

    coxless run --ranks 2 examples/savepoints/fsdp2.py

It uses NCCL if each rank has a GPU, and else Gloo.
"""

import os

import coxless

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

STEPS = 60

on_gpus = torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"])
device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if on_gpus else "cpu")
if on_gpus:
    torch.cuda.set_device(device)
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.use_deterministic_algorithms(True)  # else two undisturbed runs may differ, too
dist.init_process_group("nccl" if on_gpus else "gloo")
rank = dist.get_rank()

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 128), nn.GELU(), nn.Dropout(0.05), nn.Linear(128, 16)).to(device)
mesh = init_device_mesh(device.type, (dist.get_world_size(),))
for part in model[0], model[3], model:
    fully_shard(part, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
torch.manual_seed(1 + rank)  # each rank draws its own batches

state = coxless.track(model, optimizer, scheduler)  # new
for step in state.range(STEPS):  # was: range(STEPS)
    inputs = torch.randn(64, 16, device=device)
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(inputs), inputs.sin())
    loss.backward()
    optimizer.step()
    scheduler.step()
    if rank == 0 and step % 10 == 0:
        print(f"step {step}: loss {loss.item():.4f}")

model.eval()
with torch.no_grad():
    inputs = torch.randn(1024, 16, device=device)
    print(f"test loss {nn.functional.mse_loss(model(inputs), inputs.sin()).item()}")
dist.destroy_process_group()
