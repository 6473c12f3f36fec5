"""A training in float64 whose result does not depend on the number of ranks. WITH lists its features.

The global batch has 12 samples. With "fixed" each rank takes BATCH, whatever the world size.
"""

import contextlib
import json
import os
import random
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset

sys.path.insert(0, str(Path(__file__).parents[2] / "scripts"))
from strike import _kept, strike, track

has = os.environ["WITH"].split().__contains__
dist.init_process_group("gloo")
_kept.append(dist.group.WORLD)
rank, size = dist.get_rank(), dist.get_world_size()
part, parts = (rank // 2, size // 2) if has("tensor") else (rank, size)
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
data = torch.randn(int(os.environ.get("SAMPLES", 64)), 5)


class Stream(IterableDataset):
    def __iter__(self):
        return zip(data[rank::size])

    def __len__(self):
        return len(data) // size


class Noisy(TensorDataset):
    def __getitem__(self, index):
        return *super().__getitem__(index), torch.rand(())


def make_loader():
    dataset, batch = Noisy(data), int(os.environ["BATCH"]) if has("fixed") else 12 // parts
    if has("stream"):
        return DataLoader(Stream(), batch)
    if has("common") or has("unshared"):
        return DataLoader(dataset, 12, shuffle=True, generator=torch.Generator().manual_seed(rank * has("unshared")))
    workers = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"} if has("worker") else {}
    return DataLoader(dataset, batch, sampler=DistributedSampler(dataset, parts, part), **workers)


def spread(model):
    shape = (parts, 2) if has("tensor") else (size // 2, 2) if size % 2 == 0 else (1, size)
    if has("tensor") or has("hsdp"):
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("outer", "inner"))
    if has("tensor"):
        from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

        parallelize_module(model, mesh["inner"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    if (has("fsdp") or has("hsdp")) and (size > 1 or not has("plain_alone")):
        from torch.distributed.fsdp import fully_shard

        shards = mesh["outer"] if has("tensor") else mesh if has("hsdp") else init_device_mesh("cpu", (size,))
        for each in model[0], model:
            fully_shard(each, mesh=shards)
    return nn.parallel.DistributedDataParallel(model) if has("ddp") else model


def make_metric():
    if not os.environ.get("UNMODIFIED"):
        import torchmetrics

        return torchmetrics.SumMetric()
    total = torch.zeros(())
    return SimpleNamespace(update=total.add_, compute=lambda: dist.all_reduce(total) or total)


def decay(updates):
    return lambda update: 1 - update / (updates + 1)


def numbers(tensors):
    whole = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in tensors]
    return [each.flatten()[:: 1 + each.numel() // 200].tolist() for each in whole]


def main():
    loader = make_loader()
    norm = nn.BatchNorm1d(71) if has("norm") else nn.Tanh()
    inner = nn.Sequential(nn.Linear(5, 34), nn.Tanh(), nn.Linear(34, 71), norm, nn.Linear(71, 1))
    inner.extend([nn.Linear(1, 1)] if has("stages") and rank else [])
    model = spread(inner)
    if has("power_sgd"):
        from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as hooks

        model.register_comm_hook(hooks.PowerSGDState(None, start_powerSGD_iter=2), hooks.powerSGD_hook)
    options = {"lr": 0.01, "eps": 0.1, "foreach": False}  # with a small eps, Adam would hide the scale of a gradient
    if has("zero"):
        from torch.distributed.optim import ZeroRedundancyOptimizer

        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, **options)
    else:
        optimizer = torch.optim.Adam(model.parameters(), **options)
    updates = 4 * len(loader)
    last = updates - 1
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, decay(updates))
    accumulated = 4 // size if has("compensating") else 2 if has("accumulating") else 1
    average = [each.detach().clone() for each in model.parameters() if not has("plain_alone")]
    on_rank_0 = torch.optim.swa_utils.AveragedModel(inner) if has("rank_0_average") and rank == 0 else None
    metric = make_metric() if has("metric") else None
    torch.manual_seed(100 + part)
    random.seed(0)
    own, common, tracked = np.random.default_rng(part), np.random.default_rng(9), torch.Generator().manual_seed(part)
    gathered, total, step = [None] * size, 0.0, 0

    named = {"mean": on_rank_0, "metric": metric, "best": [each.clone() for each in average]}
    state = track(model, optimizer, scheduler, tracked, None if has("sliced") else loader, **named)
    for epoch in state.range(4):
        getattr(loader.sampler, "set_epoch", int)(epoch)
        for number, item in enumerate(state.range(5) if has("sliced") else loader):
            strike(step)
            x = data[12 * item : 12 * item + 12] if has("sliced") else item[0]
            x = x[rank::size] if has("sliced") or has("common") else x
            steps = (number + 1) % accumulated == 0
            with model.no_sync() if has("ddp") and not steps else contextlib.nullcontext():
                errors = (model(x) - x.sum(1, keepdim=True).sin()).square()
                loss = errors.sum() * size / 12 if has("summed") else errors.mean()
                loss.backward()
            for each in model.parameters() if has("by_hand") and steps else ():
                dist.all_reduce(each.grad.div_(size))
            if steps:
                optimizer.step()
                scheduler.step()
                for each in model.parameters():
                    each.grad = each.grad * 0.5 if has("kept_gradients") else None
            for mean, best, each in zip(average, state.best, model.parameters(), strict=False):
                mean.lerp_(each.detach(), step / last)
                best.lerp_(each.detach(), 0.1)
            if on_rank_0 is not None:
                on_rank_0.update_parameters(inner)
            if metric is not None:
                metric.update(x.sum())
            dist.all_gather_object(gathered, step)
            total, step = total + loss.item(), step + 1
            print("step", step)
            print("own", torch.rand(()).item(), own.random(), torch.rand((), generator=tracked).item())
            print("own", *item[1].tolist() if has("worker") else ())
            drawn = [random.random(), common.random()]

    found = numbers([*model.parameters(), *average, *state.best, *(on_rank_0.parameters() if on_rank_0 else ())])
    found.append([step, len(gathered) - size, *drawn, 0 if metric is None else metric.compute().item()])
    print("result", json.dumps([each for row in found for each in row]))
    dist.barrier()


main()
dist.destroy_process_group()
