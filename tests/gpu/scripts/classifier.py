"""The model of the scenarios on `DataParallel`, and its training in plain torch in one process."""

import torch
from torch import nn
from workload import device

TOKENS, WIDTH, BATCH, MAX_NORM = 64, 128, 24, 0.2
BUCKET_BYTES = 72 << 10
"""Gives three buckets, of which the backward pass sends two."""
OVERFLOW_AT = 5
"""With a scaler, the position whose loss is infinite."""


class Classifier(nn.Module):
    """Returns its loss. A token beyond TOKENS makes the embedding's kernel assert."""

    def __init__(self, options):
        super().__init__()
        with torch.random.fork_rng([]):
            torch.default_generator.manual_seed(2)
            norm = [nn.BatchNorm1d(WIDTH)] if "buffers" in options else []
            self.front = nn.Sequential(nn.Embedding(TOKENS, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Tanh(), *norm)
            self.back = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, TOKENS))
        self.to(device())

    def forward(self, pairs):
        return nn.functional.cross_entropy(self.back(self.front(pairs[:, 0])), pairs[:, 1])


def batch_of(position):
    return torch.randint(TOKENS, (BATCH, 2), generator=torch.Generator().manual_seed(position))


def optimizers_of(model, options):
    if "adam" not in options:
        return [torch.optim.SGD(model.parameters(), 0.1, momentum=0 if "no-momentum" in options else 0.9)]
    on_gpu = device() == "cuda"
    rate = torch.tensor(1e-3, device=device()) if on_gpu else 1e-3
    return [
        torch.optim.AdamW(model.front.parameters(), eps=1e-5, fused=True),
        torch.optim.Adam(model.back.parameters(), rate, eps=1e-5, capturable=on_gpu),
    ]


def scaler_of(options):
    return torch.amp.GradScaler(device(), 2.0**8, growth_interval=3, enabled="scaler" in options)


def loss_of(model, pairs, position, options):
    with torch.autocast(device(), torch.float16, enabled="scaler" in options):
        loss = model(pairs)
    return loss * torch.inf if "scaler" in options and position == OVERFLOW_AT else loss


def clip(model):
    return nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)


def state_of(model):
    """Copies of the weights and buffers, whole and on the CPU."""
    whole = {name: getattr(each, "full_tensor", each.detach)() for name, each in model.state_dict().items()}
    return {name: each.to("cpu", copy=True) for name, each in whole.items()}


def train_plainly(sizes, options):
    """One update for each of `sizes`, the number of parts of its batch. As in DDP, the first part's buffers count."""
    model, scaler = Classifier(options), scaler_of(options)
    optimizers, states, losses, norms = optimizers_of(model, options), [state_of(model)], [], []
    for position, size in enumerate(sizes):
        model.zero_grad()
        losses.append(0.0)
        for index, part in enumerate(batch_of(position).to(device()).chunk(size)):
            loss = loss_of(model, part, position, options)
            scaler.scale(loss).backward()
            losses[-1] += loss.item() / size
            if index == 0:
                buffers = [each.clone() for each in model.buffers()]
        for each, first in zip(model.buffers(), buffers, strict=True):
            each.copy_(first)
        for each in model.parameters():
            each.grad /= size
        if "clip" in options:
            for each in optimizers:
                scaler.unscale_(each)
            norms.append(clip(model).item())
        for each in optimizers:
            scaler.step(each)
        scaler.update()
        states.append(state_of(model))
    return {
        "states": states,
        "losses": losses,
        "clipped": sum(each > MAX_NORM for each in norms),
        "scale": scaler.get_scale(),
    }
