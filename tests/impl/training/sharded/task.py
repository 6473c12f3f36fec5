"""A small model and its data, and what one process of plain torch makes of them. It does not import coxless."""

import torch
from torch import nn
from torch.nn import functional

WORDS, WIDTH, LENGTH, SAMPLES, MAX_NORM = 11, 6, 5, 64, 0.4
TEXT = torch.randint(WORDS, (SAMPLES, LENGTH + 1), generator=torch.Generator().manual_seed(0))
KEPT = torch.arange(LENGTH) <= torch.arange(SAMPLES)[:, None] % LENGTH
"""Which tokens of each sample are no padding."""
HELD_OUT = torch.arange(23)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 8), nn.Linear(8, WIDTH)

    def forward(self, x):
        return x + self.down(torch.tanh(self.up(self.norm(x))))


class Model(nn.Module):
    """It has tied and frozen parameters, shards of unequal length, one that is empty on a rank, and buffers."""

    def __init__(self):
        super().__init__()
        self.embed, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS)
        self.blocks = nn.Sequential(Block(), Block())
        self.gain = nn.Parameter(torch.ones(1))
        self.head.weight = self.embed.weight
        self.blocks[0].norm.weight.requires_grad_(False)
        self.register_buffer("updates", torch.zeros((), dtype=torch.int64))
        self.register_buffer("first_row", torch.zeros((), dtype=torch.int64))

    def forward(self, words):
        return self.head(self.blocks(self.embed(words))) * self.gain


def build():
    torch.manual_seed(0)
    return Model().double()


def optimizer_of(model, options):
    kind = getattr(torch.optim, options.get("optimizer", "AdamW"))
    optimizer = kind(model.parameters(), lr=0.02)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.8)


def batch_at(position, options):
    """By default its length divides by no number of ranks."""
    size = options.get("batch", 11)
    return (torch.arange(size) * 5 + position * size) % SAMPLES


def loss_of(model, rows, options):
    """The mean over these samples; with the option `tokens`, over their tokens that are no padding."""
    losses = functional.cross_entropy(model(TEXT[rows, :-1]).transpose(1, 2), TEXT[rows, 1:], reduction="none")
    return losses[KEPT[rows]].mean() if options.get("tokens") else losses.mean()


def evaluated(model, rows):
    return (loss_of(model, rows, {}) * len(rows)).item(), len(rows)


def alone(options):
    """Train in this process. Returns the model, the average of its weights, and each update's loss and evaluation."""
    model, losses, evaluations = build(), [], []
    optimizer, scheduler = optimizer_of(model, options)
    average = {name: each.detach().clone() for name, each in model.named_parameters()}
    for position in range(options["steps"]):
        optimizer.zero_grad()
        rows = batch_at(position, options)
        evaluations.append(evaluated(model, HELD_OUT))
        (loss := loss_of(model, rows, options)).backward()
        losses.append(loss.item())
        if options.get("clip"):
            assert nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM) > MAX_NORM
        if position not in options.get("skipped", ()):
            model.updates += 1
            model.first_row.copy_(rows[0])
            optimizer.step()
            scheduler.step()
        for name, each in model.named_parameters():
            average[name].lerp_(each.detach(), 0.3)
    return model, average, losses, [*evaluations, evaluated(model, HELD_OUT)]
