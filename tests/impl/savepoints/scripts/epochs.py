"""An ordinary DDP script in a function: a loader, batch norm, dropout, an evaluation, and loop variables.

With UNEVEN, rank 1 has fewer batches, and the ranks use `join()`.
"""

import contextlib
import os
from datetime import timedelta

import torch
import torch.distributed as dist
from strike import finish, kill_in, strike, track
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


def main():
    timeout = {"timeout": timedelta(seconds=float(os.environ["TIMEOUT"]))} if "TIMEOUT" in os.environ else {}
    dist.init_process_group("gloo", **timeout)
    rank, uneven = dist.get_rank(), "UNEVEN" in os.environ
    torch.manual_seed(0)
    x = torch.randn(40 * dist.get_world_size(), 64)
    dataset = TensorDataset(x[: 40 - 16 * rank], x[: 40 - 16 * rank].sin()) if uneven else TensorDataset(x, x.sin())
    sampler = DistributedSampler(dataset, *((1, 0) if uneven else ()))
    loader = DataLoader(dataset, 8, sampler=sampler, num_workers=int(os.environ.get("WORKERS", 0)))
    network = nn.Sequential(nn.Linear(64, 256), nn.BatchNorm1d(256), nn.Dropout(0.2), nn.Linear(256, 64))
    model = nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
    torch.manual_seed(1 + rank)
    if not os.environ.get("UNMODIFIED"):
        from coxless.savepoints import slots
        from coxless.savepoints.rank.state import tensors

        kill_in(slots, "seal", "writing")
        kill_in(tensors.Saved, "fill", "resuming")
    state = track(network, optimizer, scheduler, loader, best=1e9)
    history, step = [], 0
    for epoch in state.range(3):
        sampler.set_epoch(epoch)
        model.train()
        total = 0.0
        with model.join() if uneven else contextlib.nullcontext():
            for number, (inputs, targets) in enumerate(loader):
                strike(step)
                optimizer.zero_grad()
                loss = nn.functional.mse_loss(model(inputs), targets)
                loss.backward()
                optimizer.step()
                total, step = total + number * loss.item(), step + 1
                print("step", step)
        scheduler.step()
        model.eval()
        strike(f"evaluation{epoch}")
        state.best = min(state.best, nn.functional.mse_loss(network(x), x.sin()).item())
        history.append(total)
    strike("end")
    if rank == 0 and "FOLDER" in os.environ:
        torch.save(network.state_dict(), os.path.join(os.environ["FOLDER"], "final.pt"))
    finish(model, best=state.best, history=history)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":  # a loader's workers import it
    main()
