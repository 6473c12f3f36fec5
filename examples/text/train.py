"""A small transformer learns to write like the documentation of Python, one character after the other.

    coxless run --ranks 3 examples/text/train.py --folder out/text/mine

Kill a rank while it runs: the others go on. Kill everything, and start the same command again: it goes on from the last
checkpoint.
"""

import argparse
import json
import os
import time
from pathlib import Path
from pydoc_data.topics import topics
from typing import NamedTuple

import coxless  # before torch, which otherwise logs every store call that times out
from coxless.training import DataParallel, batch_at, generator
from coxless.training.state.transfer import digest_of

# isort: split
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import AdamW
from torch.optim.lr_scheduler import OneCycleLR

CONTEXT = 64  # characters that the model sees
BATCH = 32  # windows of text in one update, on all ranks together
WIDTH, HEADS, LAYERS = 128, 4, 4
RATE = 3e-3  # the highest learning rate
# Without instructions for bfloat16, a processor is many times slower with it.
BFLOAT16 = bool(torch.cpu.get_capabilities().get("avx512_bf16"))


class Text(NamedTuple):
    """The data set: windows of CONTEXT + 1 characters, each character as its index in `characters`."""

    characters: str
    """The vocabulary."""
    windows: Tensor
    held_out: Tensor
    """The windows for the evaluation."""


def read() -> Text:
    """Return a character-level data set of Python's built-in help text. Every twentieth paragraph is held out."""
    paragraphs = list(dict.fromkeys("\n\n".join(topics.values()).split("\n\n")))  # some topics contain others
    characters = "".join(sorted(set("\n".join(paragraphs))))
    numbers = {character: number for number, character in enumerate(characters)}
    held_out = paragraphs[::20]
    del paragraphs[::20]

    def windows(part: list[str]) -> Tensor:
        return torch.tensor([numbers[each] for each in "\n\n".join(part)]).unfold(0, CONTEXT + 1, CONTEXT)

    return Text(characters, windows(paragraphs), windows(held_out))


class Block(nn.Module):  # type: ignore[misc]
    """A transformer block: causal self-attention, and then an MLP."""

    def __init__(self) -> None:
        super().__init__()
        self.attention = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.out = nn.Linear(WIDTH, WIDTH)
        self.each = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        length = x.shape[1]
        query, key, value = self.attention(x).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        # On a CPU this is faster than scaled_dot_product_attention, whose backward pass is slow in bfloat16.
        match = query @ key.mT / (WIDTH / HEADS) ** 0.5
        later = torch.ones(length, length, dtype=torch.bool).triu(1)
        seen = match.masked_fill(later, -torch.inf).softmax(-1) @ value
        x = x + self.out(seen.transpose(1, 2).flatten(2))
        return x + self.each(x)


class Writer(nn.Module):  # type: ignore[misc]
    """A character-level transformer that predicts each next character of a text."""

    def __init__(self, characters: int) -> None:
        super().__init__()
        self.character, self.place = nn.Embedding(characters, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.out = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, characters))

    def forward(self, text: Tensor) -> Tensor:
        return self.out(self.blocks(self.character(text) + self.place.weight[: text.shape[1]]))


def build(text: Text, updates: int) -> tuple[Writer, AdamW, OneCycleLR]:
    torch.manual_seed(0)  # the same model on every rank
    model = Writer(len(text.characters))
    optimizer = AdamW(model.parameters(), lr=RATE, weight_decay=0.1)
    return model, optimizer, OneCycleLR(optimizer, RATE, total_steps=updates, pct_start=0.1)


def loss_of(model: Writer, windows: Tensor) -> Tensor:
    with torch.autocast("cpu", torch.bfloat16, enabled=BFLOAT16):
        guesses = model(windows[:, :-1])
    return functional.cross_entropy(guesses.float().flatten(0, 1), windows[:, 1:].flatten())


def evaluate(trainer: DataParallel, model: Writer, windows: Tensor) -> float:
    """Return the model's mean loss on `windows`, a batch of text sequences. The ranks split the work between them."""
    total: float = trainer.evaluate(lambda part: loss_of(model, part) * len(part), windows, batch_size=64)
    return total / len(windows)


def write(model: Writer, characters: str, length: int = 400) -> str:
    """Sample `length` characters of text from the model. `characters` is its vocabulary."""
    text, chance = torch.tensor([characters.index("\n")]), generator(0, "text")
    for _ in range(length):
        with torch.no_grad():
            guess = model(text[None, -CONTEXT:])[0, -1] / 0.6  # the sampling temperature
        text = torch.cat([text, torch.multinomial(guess.softmax(0), 1, generator=chance)])
    return "".join(characters[number] for number in text).strip()


def tell(model: Writer, text: Text, result: str) -> None:
    print(f"{result} The model writes:\n\n{write(model, text.characters)}", flush=True)


class Log:
    """Writes a line of JSON for each update that this process has applied."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._file = (folder / f"rank{os.environ['RANK']}.{time.time_ns()}.jsonl").open("x", encoding="utf-8")
        self.attempt: dict[str, object] = {}
        """The line to write for the present step, if its update is applied."""
        self.prints = False
        """Whether this rank then prints it, too."""

    def write(self, **line: object) -> None:
        print(json.dumps(line), file=self._file, flush=True)

    def applied(self, loss: float) -> None:
        self.write(**self.attempt, loss=loss)
        if self.prints:
            told = "{position} updates, ranks {ranks}: loss {loss:.2f}, on held-out text {held_out:.2f}"
            print(told.format(**self.attempt, loss=loss), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--folder", type=Path, required=True, help="for checkpoints and a log")
    parser.add_argument("--updates", type=int, default=600)
    parser.add_argument("--every", type=int, default=100, help="updates from one checkpoint to the next")
    options = parser.parse_args()
    text = read()
    model, optimizer, scheduler = build(text, options.updates)
    log = Log(options.folder / "log")

    def observe(event: str, *_: object) -> None:
        if event == "applied":
            log.applied(trainer.reported.mean("loss"))

    with coxless.join_from_env() as crew:
        folder = options.folder / "checkpoints"
        trainer = DataParallel(
            crew, model, optimizer, scheduler, checkpoint=folder, every=options.every, observer=observe
        )
        for step in trainer.steps(options.updates):
            with step:  # if a rank dies, the others repeat the step without it, and do not wait for it to evaluate
                rows = step.shard(batch_at(step.position, samples=len(text.windows), batch_size=BATCH))
                loss = loss_of(model, text.windows[rows])
                loss.backward()
                step.report(loss=loss)
                step.average()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                ranks = [member.rank for member in step.iteration.participants]
                log.attempt, log.prints = {"position": step.position, "ranks": ranks}, False
                if step.position % (options.every // 4) == 0:
                    log.attempt["held_out"] = evaluate(trainer, model, text.held_out)
                    log.prints = step.first
        held_out = evaluate(trainer, model, text.held_out)
        log.write(weights=digest_of(model.state_dict()), held_out=held_out)
        trainer.once(tell, model, text, f"{trainer.position} updates: loss {held_out:.2f} on held-out text.")


if __name__ == "__main__":
    main()
