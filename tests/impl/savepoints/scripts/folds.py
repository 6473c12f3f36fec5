"""Three folds with DDP, which refuse an old output folder. With FORM=skips a restart skips the finished ones."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from strike import RANK, _kept, strike, track
from torch.utils.data import DataLoader, DistributedSampler

FORM = "" if os.environ.get("UNMODIFIED") else os.environ.get("FORM", "")
x = torch.randn(72, 8, generator=torch.Generator().manual_seed(0))


def collate(rows):
    return torch.tensor(rows[:: -1 if os.environ.get("REVERSED") else 1])


def fold(number):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
        _kept.append(dist.group.WORLD)
    torch.manual_seed(number)
    network = torch.nn.Sequential(torch.nn.Linear(8, 600), torch.nn.Tanh(), torch.nn.Linear(600, 1))
    model = torch.nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001 * (1 + number), momentum=0.5)
    rows = [row for row in range(72) if row % 3 != number]
    loader = DataLoader(rows, 12 // dist.get_world_size(), sampler=DistributedSampler(rows), collate_fn=collate)
    for epoch in track(model, optimizer, loader).range(2):
        for count, batch in enumerate(loader):
            optimizer.zero_grad()
            (model(x[batch]) - x[batch].sum(1, keepdim=True)).square().mean().backward()
            optimizer.step()
            print("step", step := 8 * number + 4 * epoch + count)
            strike(step)
    return network(x[number::3]).detach().numpy()


def remembered(number):
    if not (file := Path(os.environ["FOLDER"], f"fold{number}-{RANK}.pt")).exists():
        torch.save(fold(number), file)
    return torch.load(file, weights_only=False)


def phases():
    """One model is trained twice, and the rounding of its all-reduce depends on DDP's buckets."""
    dist.init_process_group("gloo")
    _kept.append(dist.group.WORLD)
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(
        torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(4))), bucket_cap_mb=0.0005
    )
    torch.manual_seed(RANK)
    for phase, kind in enumerate((torch.optim.SGD, torch.optim.Adam)):
        optimizer = kind(model.parameters(), lr=0.1)
        for step in track(model, optimizer).range(5 * phase, 5 * phase + 5):
            strike(step)
            optimizer.zero_grad()
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
    return [each.detach().double() for each in model.parameters()]


def main():
    if os.environ.get("PHASES"):
        return phases()
    return [(remembered if FORM == "skips" else fold)(number) for number in range(3)]


if (guard := os.environ.get("GUARD")) and RANK == 0:
    import coxless

    if guard == "exits" and Path(os.environ["FOLDER"], "out").exists():
        sys.exit()
    Path(os.environ["FOLDER"], "out").mkdir(exist_ok=guard == "asks" and coxless.job_info().restarted)
print("result", [float(each.sum()) for each in main()])
