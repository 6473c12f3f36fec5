"""A DDP script with the habits that have given wrong results after a fault before."""

import copy
import io
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import coxless
from coxless_traces.testkit import reached
from tests.impl.savepoints.rank.tracked.kit import loss_of, network, outcome, samples, seed, untracked

SCORES = [10.0, 90.0, 70.0, 60.0, 50.0]


class Balanced(DistributedSampler):
    def __iter__(self):
        weights = 1 + 5 * (torch.arange(len(self.dataset)) < 4).float()
        drawn = torch.multinomial(weights, self.total_size, True, generator=torch.Generator().manual_seed(self.epoch))
        return iter(drawn.tolist()[self.rank :: self.num_replicas])


def train(protected):
    """Stops early after its fourth epoch. Its best one is the second."""
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    seed(rank)
    model, data = DistributedDataParallel(network()), samples(12 * size)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
    loader = DataLoader(data, 4, sampler=Balanced(data))
    held_out = DataLoader(samples(8), 4) if rank == 0 else None
    state = (coxless.track if protected else untracked)(model, optimizer, scheduler, loader, held_out, best=0.0)
    bad, norms, scores = 0, [], []
    for epoch in state.range(len(SCORES)):
        loader.sampler.set_epoch(epoch)
        model.train()
        total = torch.zeros(())
        for number, batch in enumerate(loader):
            optimizer.param_groups[0]["weight_decay"] = epoch + number / len(loader)
            optimizer.zero_grad()
            (loss := loss_of(model, batch)).backward()
            norms.append(torch.stack([each.grad.norm() for each in model.parameters()]).norm().item())
            optimizer.step()
            reached("step", len(norms))
            total += loss.detach()
        reached("trained", epoch)
        dist.all_reduce(total)
        scheduler.step(total.item() / size / len(loader))
        model.eval()
        for batch in held_out or ():
            scores.append(loss_of(model.module, batch).item())
            reached("evaluating", epoch)
        dist.all_reduce(count := torch.tensor(SCORES[epoch]))
        score, bad = int(count.item()) / size, bad + 1
        if score > state.best:
            best_weights, bad = copy.deepcopy(model.state_dict()), 0
            if rank == 0:
                _save((score, model.state_dict()), "best")
        state.best = max(score, state.best)
        if bad == 2:
            model.load_state_dict(best_weights)
            break
    reached("end")
    if rank == 0:
        _save((epoch, model.state_dict()), "final")
    dist.barrier()
    dist.destroy_process_group()
    files = [Path(name).read_bytes() for name in ("best.pt", "final.pt")]
    more = {"norms": norms, "scores": scores, "plateau": scheduler.state_dict(), "files": files}
    return outcome(model, best=state.best, epoch=epoch, **more)


def _save(what, name):
    torch.save(what, whole := io.BytesIO())
    with Path(f"{name}.pt").open("wb", buffering=0) as file:
        file.write(whole.getvalue()[:500])
        reached(name, int(what[0] == SCORES[1]))
        file.write(whole.getvalue()[500:])
