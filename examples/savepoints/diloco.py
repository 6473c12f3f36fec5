"""An ordinary DiLoCo script with two lines changed. Between outer steps each rank has its own weights to resume from.

    coxless run --ranks 2 examples/savepoints/diloco.py

It uses NCCL if each rank has a GPU, and else Gloo.
"""

import copy
import os

import coxless

import torch
import torch.distributed as dist
from torch import nn

STEPS, INNER_STEPS = 200, 20

on_gpus = torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"])
device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if on_gpus else "cpu")
if on_gpus:
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if on_gpus else "gloo")
rank = dist.get_rank()

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 128), nn.GELU(), nn.Dropout(0.05), nn.Linear(128, 16)).to(device)
anchor = copy.deepcopy(model)  # the weights of the last outer step, equal on all ranks
inner = torch.optim.AdamW(model.parameters(), lr=0.01)
outer = torch.optim.SGD(anchor.parameters(), lr=0.7, momentum=0.5, nesterov=True)
torch.manual_seed(1 + rank)  # each rank draws its own batches

state = coxless.track(model, inner, anchor, outer)  # new
for step in state.range(STEPS):  # was: range(STEPS)
    inputs = torch.randn(64, 16, device=device)
    inner.zero_grad()
    loss = nn.functional.mse_loss(model(inputs), inputs.sin())
    loss.backward()
    inner.step()
    if rank == 0 and step % 10 == 0:
        print(f"step {step}: loss {loss.item():.4f}")
    if (step + 1) % INNER_STEPS == 0:  # only here do the ranks communicate
        for shared, own in zip(anchor.parameters(), model.parameters(), strict=True):
            shared.grad = change = (shared - own).detach() / dist.get_world_size()
            dist.all_reduce(change)
        outer.step()
        model.load_state_dict(anchor.state_dict())

model.eval()
with torch.no_grad():
    inputs = torch.randn(1024, 16, device=device)
    print(f"test loss {nn.functional.mse_loss(model(inputs), inputs.sin()).item()}")
dist.destroy_process_group()
