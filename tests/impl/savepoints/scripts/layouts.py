"""One script for each way to spread a model, with dropout, at module level. LAYOUT names it."""

import os

import torch
import torch.distributed as dist
from strike import finish, strike, track
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

layout = os.environ["LAYOUT"]
rank, size, extra = 0, 1, []
if layout != "single":
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 64), nn.Dropout(0.1), nn.Linear(64, 64))
if layout in ("tensor", "fsdp_tensor"):
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    mesh = init_device_mesh("cpu", (size // 2, 2), mesh_dim_names=("data", "tensor"))
    parallelize_module(model, mesh["tensor"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
if layout in ("fsdp", "fsdp_tensor", "hsdp"):
    from torch.distributed.fsdp import fully_shard

    shape = (2, size // 2) if layout == "hsdp" else (size,)
    names = ("replicate", "shard")[-len(shape) :]
    shards = mesh["data"] if layout == "fsdp_tensor" else init_device_mesh("cpu", shape, mesh_dim_names=names)
    for part in model[0], model[2], model:
        fully_shard(part, mesh=shards)
elif layout == "pipeline":
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe

    model = model[:2] if rank == 0 else model[2:]
    example = (torch.zeros(4, 64), torch.zeros(4, 128, requires_grad=True), torch.zeros(4, 64, requires_grad=True))
    stage = PipelineStage(model, rank, 2, torch.device("cpu"), input_args=example[rank], output_args=example[rank + 1])
    kind = Schedule1F1B if torch.__version__ >= "2.13" else ScheduleGPipe  # 1F1B of torch 2.6 hangs on Gloo
    schedule = kind(stage, 4, loss_fn=nn.functional.mse_loss)
elif layout in ("ddp", "zero", "local_sgd", "power_sgd", "rank_0_average", "bucket_views", "static_graph", "drifting"):
    options = {"gradient_as_bucket_view": layout == "bucket_views", "static_graph": layout == "static_graph"}
    model = DistributedDataParallel(model, bucket_cap_mb=0.02, **options)

if layout == "zero":
    from torch.distributed.optim import ZeroRedundancyOptimizer

    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.01)
else:
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01, foreach=False)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.8)
if layout == "local_sgd":
    from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as hooks
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
    from torch.distributed.optim import PostLocalSGDOptimizer

    alone, _ = dist.new_subgroups(1)
    model.register_comm_hook(hooks.PostLocalSGDState(None, alone, start_localSGD_iter=4), hooks.post_localSGD_hook)
    optimizer = PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(period=4, warmup_steps=4))
elif layout == "power_sgd":
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as hooks

    model = DistributedDataParallel(model.module)  # Gloo hangs if that hook has several buckets
    model.register_comm_hook(hooks.PowerSGDState(None, start_powerSGD_iter=2), hooks.powerSGD_hook)
elif layout == "diloco":
    anchor = nn.ParameterList(each.detach().clone() for each in model.parameters())
    outer = torch.optim.SGD(anchor.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    extra = [anchor, outer]
elif layout == "rank_0_average" and rank == 0:
    extra = [torch.optim.swa_utils.AveragedModel(model.module)]
torch.manual_seed(1 + {"tensor": 0, "pipeline": 0, "fsdp_tensor": rank // 2}.get(layout, rank))

average = [each.detach().clone() for each in model.parameters()] if "AVERAGE" in os.environ else []
is_named = os.environ.get("AVERAGE") == "named"

state = track(model, optimizer, scheduler, *extra, average=average if is_named else None)
average = [] if is_named else average
total = 0.0
for step in state.range(14):
    strike(step)
    x = torch.randn(16, 64)
    optimizer.zero_grad(set_to_none=layout != "bucket_views")
    if layout != "pipeline":
        loss = nn.functional.mse_loss(model(x), x.sin())
        loss.backward()
        total += loss.item()
    elif rank == 0:
        schedule.step(x)
    else:
        schedule.step(target=x.sin())
    optimizer.step()
    scheduler.step()
    if layout == "rank_0_average" and rank == 0:
        extra[0].update_parameters(model.module)
    for mean, own in zip(state.average if is_named else average, model.parameters(), strict=False):
        mean.lerp_(own.detach(), 0.1)
    if layout == "drifting" and (rank, step) == (1, 4):
        model.module[0].weight.data[77, 5] += 1e-3
    if layout == "diloco" and step % 4 == 3:
        with torch.no_grad():
            for shared, own in zip(anchor, model.parameters(), strict=True):
                shared.grad = change = (shared - own) / size
                dist.all_reduce(change)
            outer.step()
            for shared, own in zip(anchor, model.parameters(), strict=True):
                own.copy_(shared)

strike("end")
finish(model, *extra[:1], total=total, average=[each.to_local().sum().item() for each in state.average or average])
if layout != "single":
    dist.barrier()
    dist.destroy_process_group()
