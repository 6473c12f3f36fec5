"""A script whose learning rate follows the number of the batch, with and without coxless."""

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from coxless_traces.testkit import reached

EPOCHS = 3


def train(track=None):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    samples = TensorDataset(torch.randn(58, 4, dtype=torch.float64), torch.randn(58, 1, dtype=torch.float64))
    loader = DataLoader(samples, 4, sampler=DistributedSampler(samples), num_workers=1, persistent_workers=True)
    net = torch.nn.Linear(4, 1, dtype=torch.float64)
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    for epoch in track(model, optimizer, loader).range(EPOCHS) if track else range(EPOCHS):
        loader.sampler.set_epoch(epoch)
        for number, (x, y) in enumerate(loader):
            reached("batch", 10 * epoch + number)
            optimizer.param_groups[0]["lr"] = 0.1 * (1 - (epoch + number / len(loader)) / EPOCHS)
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            optimizer.step()
    return dist.get_world_size(), net.weight.tolist()
