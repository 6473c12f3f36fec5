"""A script with explicit state, for DDP or FSDP2. It fails if coxless infers anything, or patches Python."""

import builtins
import dis
import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

sys.path.insert(0, str(Path(__file__).parents[2] / "scripts"))
from strike import _kept, strike

torch.multiprocessing.set_start_method("fork")  # any other worker would run this script again
torch.set_default_dtype(torch.float64)
dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(48, 4)
data = TensorDataset(x, x.sum(1, keepdim=True))
model = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Tanh(), torch.nn.Linear(6, 1))
if os.environ["WITH"] == "fsdp":
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)
loader = DataLoader(data, 3, sampler=DistributedSampler(data), num_workers=int(os.environ.get("WORKERS", "0")))

if os.environ.get("UNMODIFIED"):
    state = SimpleNamespace(range=range, enumerate=enumerate, step=0)
else:
    from coxless import track

    if not os.environ.get("COXLESS_DRILL"):
        sys.modules["coxless.savepoints.inferred_state"] = sys.modules["coxless.savepoints.inferred_state.plugin"] = (
            None
        )
        dis.opname = dis.get_instructions = None
    state = track(model, optimizer, scheduler, loader, step=0)
    if not os.environ.get("COXLESS_DRILL"):
        state.local("forgotten")

forgotten = 0
for epoch in state.range(3):
    loader.sampler.set_epoch(epoch)
    for number, (rows, targets) in state.enumerate(loader):
        assert all(type(each) is type(len) for each in (os.remove, os.unlink, open, builtins.__import__))
        assert enumerate.__module__ == "builtins"
        optimizer.zero_grad()
        ((model(rows) - targets).square().mean() * (number + 1)).backward()
        optimizer.step()
        scheduler.step()
        print("step", state.step, flush=True)
        strike(state.step)
        state.step += 1
        forgotten += 1
print("result", json.dumps([state.step, *model(x).flatten().tolist()]))
_kept.append(dist.group.WORLD)  # see `strike.finish`
dist.destroy_process_group()
