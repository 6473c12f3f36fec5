"""Trains a model that is much larger than all else, and prints how much of it this rank has in memory, or is sent."""

import gc
import weakref

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import coxless
from coxless.training.group.epoch_group import EpochGroup
from coxless_traces.testkit import reached

LAYERS, WIDTH = 8, 512
MODEL_BYTES = LAYERS * WIDTH * WIDTH * 4
models, all_to_all = [], EpochGroup.start_all_to_all
transferred = []


def counted(group, output, input, *sizes):
    transferred.append(output.nbytes + input.nbytes)
    all_to_all(group, output, input, *sizes)


def in_memory():
    storages = [each.untyped_storage() for each in gc.get_objects() if type(each) in (torch.Tensor, nn.Parameter)]
    return sum({each.data_ptr(): each.nbytes() for each in storages if each.device.type == "cpu"}.values())


@coxless.elastic
def main():
    old_objects = sum(each() is not None for each in models)
    print(in_memory() / MODEL_BYTES, sum(transferred) / MODEL_BYTES, old_objects, flush=True)
    transferred.clear()
    dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    with torch.device("meta"):
        model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    for part in (*model, model):
        fully_shard(part, mesh=mesh)
    model.to_empty(device="cpu")
    for parameter in model.parameters():
        parameter.detach().to_local().fill_(1 / WIDTH)
    models.extend(map(weakref.ref, (mesh, *model.modules(), *model.parameters())))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    for step in coxless.track(model, optimizer).range(4):
        loss = model(torch.ones(1, WIDTH)).mean()
        reached("forward", step)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


EpochGroup.start_all_to_all = counted
main()
