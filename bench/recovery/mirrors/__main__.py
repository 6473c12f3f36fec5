"""What savepoints cost on several machines: training time, the fetch of a lost machine's state, and memory."""

from collections.abc import Sequence
from pathlib import Path
from statistics import median

import click

from bench import command_line, provenance
from bench.barriers.report import spread
from bench.recovery.mirrors.fetch import Round, rounds
from bench.recovery.mirrors.memory import MACHINES, peaks
from bench.recovery.savepoints.__main__ import TRAINING, Row, named, table, training_row
from bench.recovery.savepoints.figures import turns
from bench.recovery.savepoints.workloads import RANKS, STATES, Training, Workload

TRAININGS = {
    "short": Training(Workload("DDP, short steps", 32, 3, 8), 90),
    "ddp": Training(STATES["ddp-100m"], 100),
    "fsdp": Training(STATES["fsdp-100m"], 100),
}
FETCHES = {"fetch-100m": (100, 25), "fetch-1g": (1024, 11)}
"""MiB, and rounds."""
LOSSES = {"loss-ddp": Workload("DDP", 1023, 8, 8), "loss-fsdp": Workload("FSDP2", 1023, 24, 8, sharded=True)}
"""The width divides by the machines, so that their shards are equal."""
ROWS = [*TRAININGS, *FETCHES, *LOSSES]

FETCH = (
    *("MiB", "fetch, ms", "Gloo into fresh memory, ms", "Gloo into touched memory, ms"),
    *("fetch / fresh (95 % interval)", "fetch / touched", "both into touched memory"),
)
MEMORY = ("layout", "a machine's state, MiB", "copies without a fault", "loss and wait", "replacement")


def fetch_row(taken: Sequence[Round]) -> Row:
    middle = Round(*map(median, zip(*taken, strict=True)))
    return (
        *(f"{1e3 * each:.0f}" for each in (middle.pull_fresh, middle.gloo_fresh, middle.gloo_touched)),
        spread([each.pull_fresh / each.gloo_fresh for each in taken]),
        spread([each.pull_fresh / each.gloo_touched for each in taken]),
        spread([each.pull_touched / each.gloo_touched for each in taken]),
    )


def memory_row(workload: Workload, taken: Sequence[int]) -> Row:
    own = workload.size / (MACHINES if workload.sharded else 1)
    return workload.title, f"{own / 2**20:.0f}", *(f"{each / own:.2f}" for each in taken)


@click.command(help=__doc__)
@click.option("--only", type=click.Choice(ROWS), multiple=True, help="Measure only these rows.")
@click.option("--seconds", type=click.FloatRange(min=0.1), help="How long each training is timed.  [default: by row]")
@click.option("--mib", type=click.IntRange(min=1), help="Fetch so much, for a smoke test.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(only: Sequence[str], seconds: float | None, mib: int | None, out: Path) -> None:
    out.mkdir(parents=True, exist_ok=True)
    head = f"{provenance(command_line('bench.recovery.mirrors'))}, with one rank of one thread for each launcher.\n"
    tables: dict[Sequence[str], list[Row]] = {TRAINING: [], FETCH: [], MEMORY: []}
    for name in only or ROWS:
        click.echo(f"measuring {name}", err=True)
        if (training := TRAININGS.get(name)) is not None:
            times = turns(training.workload, seconds or training.seconds, tracked=True, machines=RANKS)
            tables[TRAINING].append((*named(training.workload), *training_row(times, machines=RANKS)))
        elif name in FETCHES:
            size, count = FETCHES[name]
            tables[FETCH].append((mib or size, *fetch_row(rounds(mib or size, count))))
        else:
            tables[MEMORY].append(memory_row(LOSSES[name], peaks(LOSSES[name])))
        text = head + "".join(table(columns, rows) for columns, rows in tables.items() if rows)
        (out / "mirrors.md").write_text(text, encoding="utf-8")
    click.echo(text)


if __name__ == "__main__":
    main()
