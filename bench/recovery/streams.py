"""The resume of a shuffled, tokenized stream of `datasets` early and ten times as late, against reading it again."""

import itertools
import tempfile
import time
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import click
import torch
from torch.utils.data import DataLoader

from bench import command_line, provenance
from bench.recovery.savepoints.__main__ import Row, table
from coxless.savepoints.rank.loading.cursor import Cursor, resumable

BATCH, BUFFER, SHARD = 16, 1000, 1000
"""Rows."""
TURN = 250
"""Batches. The two loaders take turns, since the machine's speed drifts."""
COLUMNS = "workers", "rows so far", "reading them again, s", "resume, s", "resume / again", "tracked / plain loading"


def write_shards(folder: Path, rows: int) -> list[str]:
    paths = [folder / f"{number}.jsonl" for number in range(rows // SHARD)]
    for path in paths:
        path.write_text("".join(f'{{"text": "{f"{path.stem} {row} " * 32}"}}\n' for row in range(SHARD)))
    return list(map(str, paths))


def tokenize(row: dict[str, str]) -> dict[str, Any]:
    return {"ids": torch.tensor(list(map(int, row["text"].split())))}


def cursor_of(loader: DataLoader[Any]) -> Cursor:
    return resumable(loader, rank=0, size=1, full_size=1, warn=lambda text, *words: click.echo(text % words, err=True))


def seconds_for(batches: Iterator[Any], count: int) -> float:
    began = time.monotonic()
    assert sum(1 for _ in itertools.islice(batches, count)) == count
    return time.monotonic() - began


def measure(paths: list[str], workers: int, rows: int) -> Row:
    def make() -> DataLoader[Any]:
        cache = str(Path(paths[0]).parent)
        stream = import_module("datasets").IterableDataset.from_json(paths, cache_dir=cache)
        return DataLoader(stream.shuffle(seed=0, buffer_size=BUFFER).map(tokenize), BATCH, num_workers=workers)

    first, second = cursor_of(make()), cursor_of(make())
    plain, opened, again, tracked = iter(make()), first.begin(), 0.0, 0.0
    for left in range(rows // BATCH, 0, -TURN):
        again += seconds_for(plain, min(left, TURN))
        tracked += seconds_for(opened, min(left, TURN))
    state = first.state_dict()
    first.close()
    began = time.monotonic()
    rest = second.begin(state)
    resume = time.monotonic() - began
    assert all(next(rest)["ids"].equal(next(plain)["ids"]) for _ in range(BUFFER // BATCH))
    second.close()
    return workers, rows, *(f"{each:.2f}" for each in (again, resume, resume / again, tracked / again))


@click.command(help=__doc__)
@click.option(
    "--rows", type=click.IntRange(min=10 * BATCH), default=200_000, show_default=True, help="The late position."
)
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(rows: int, out: Path) -> None:
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(prefix="coxless-bench-") as folder:
        paths = write_shards(Path(folder), rows + 20 * SHARD)
        results = [measure(paths, workers, position) for workers in (0, 2) for position in (rows // 10, rows)]
    shape = f"with shards of {SHARD} rows, a buffer of {BUFFER}, and no model"
    text = f"{provenance(command_line('bench.recovery.streams'))}, {shape}.\n{table(COLUMNS, results)}"
    out.mkdir(parents=True, exist_ok=True)
    (out / "streams.md").write_text(text, encoding="utf-8")
    click.echo(text)


if __name__ == "__main__":
    main()
