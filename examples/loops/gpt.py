"""A small GPT with `DataParallel`: a loss per token, gradient accumulation, and an EMA of the weights for validation.

    coxless run --ranks 3 examples/loops/gpt.py

It learns the lines of Python's built-in help, byte by byte. Kill ranks while it runs: the weights, the EMA and the
logged losses stay those of one process with the whole batch, up to rounding.
"""

import argparse
import copy
from pydoc_data.topics import topics

import coxless  # before torch
from coxless.training import DataParallel

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

CONTEXT, WIDTH, HEADS, LAYERS = 64, 64, 4, 2
PAD = 0  # the text has no such byte
BATCH = 32  # lines of one update, on all ranks together
MICRO_BATCH = 6  # the most lines in one forward pass, however many ranks are missing
RATE, DECAY = 3e-3, 0.9


def read() -> tuple[Tensor, Tensor]:
    """Return the lines for training and for validation, padded to one length. A token is a byte."""
    text = dict.fromkeys(line.strip() for line in "\n".join(topics.values()).splitlines())
    tokens = [f"\n{line}\n".encode()[: CONTEXT + 1].ljust(CONTEXT + 1, bytes([PAD])) for line in text if line]
    lines = torch.tensor([list(line) for line in tokens])
    held_out = torch.arange(len(lines)) % 50 == 0
    return lines[~held_out], lines[held_out]


class Block(nn.Module):  # type: ignore[misc]
    """Causal self-attention, and then an MLP."""

    def __init__(self) -> None:
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH, bias=False))
        self.out = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.qkv(x).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        seen = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.out(seen.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class GPT(nn.Module):  # type: ignore[misc]
    """Predicts each next token. The padding needs no mask, since no token attends to later ones."""

    def __init__(self) -> None:
        super().__init__()
        self.token, self.position = nn.Embedding(256, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256))

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.blocks(self.token(tokens) + self.position.weight))


def tokens_in(lines: Tensor) -> Tensor:
    """Return the number of tokens to predict."""
    return (lines[:, 1:] != PAD).sum()


def loss_of(model: GPT, lines: Tensor) -> Tensor:
    """Return the mean loss over those tokens."""
    return functional.cross_entropy(model(lines[:, :-1]).flatten(0, 1), lines[:, 1:].flatten(), ignore_index=PAD)


def validate(trainer: DataParallel, model: GPT, ema: AveragedModel, lines: Tensor) -> float:
    """Return the EMA's loss per token. A rank that joins meanwhile receives the trained weights all the same."""
    trained = copy.deepcopy(model.state_dict())
    model.load_state_dict(ema.module.state_dict())
    total = trainer.evaluate(lambda part: loss_of(model, part) * tokens_in(part), lines, batch_size=MICRO_BATCH)
    model.load_state_dict(trained)
    return float(total / tokens_in(lines))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--updates", type=int, default=300)
    parser.add_argument("--validate-every", type=int, default=50)
    options = parser.parse_args()
    lines, held_out = read()

    torch.manual_seed(0)  # the same model on every rank
    model = GPT()
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)
    ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(DECAY))

    def follow(event: str, *_: object) -> None:
        if event == "applied":  # once for each update, however often its step was tried
            ema.update_parameters(model)

    def log() -> None:
        line = f"{trainer.position} updates: loss {trainer.reported.mean('loss'):.5f}"  # of the last committed update
        if trainer.position % options.validate_every == 0:
            line += f", validation loss {validate(trainer, model, ema, held_out):.5f}"  # on all ranks
        if trainer.first:
            print(line, flush=True)

    with coxless.join_from_env() as crew:
        trainer = DataParallel(crew, model, optimizer, observer=follow)
        trainer.register("ema", ema)
        for step in trainer.steps(options.updates):
            if step.position > 0:
                log()
            # Seeded by the position, so that all ranks draw the same batch, and a repeated step does too.
            rows = torch.randint(len(lines), (BATCH,), generator=torch.Generator().manual_seed(step.position))
            # Lines differ in length, so each micro-batch and each rank has to count by its tokens.
            for part in step.micro_batches(lines[step.shard(rows)], MICRO_BATCH, weight=tokens_in):
                loss = loss_of(model, part)
                loss.backward()
                step.report(loss=loss)
            step.average()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        log()


if __name__ == "__main__":
    main()
