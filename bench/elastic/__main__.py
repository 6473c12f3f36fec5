"""What `coxless.elastic` costs: a step without faults beside the unmodified script's, and a re-entry."""

import contextlib
import datetime
import io
import statistics
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import click

from bench import command_line, provenance
from bench.barriers.report import spread
from bench.elastic import reentries
from bench.elastic.pacing import pairs
from bench.elastic.reentries import Reentry
from bench.elastic.workloads import WORKLOADS
from coxless_traces.testkit import kill_at
from coxless_traces.testkit.crew import RESTARTS, run_crew
from coxless_traces.testkit.fork_server import ForkServer

SETTLED = 10
"""After so many re-entries, the optimizer has its state and all is imported."""


def _row(*cells: object) -> str:
    return "| " + " | ".join(map(str, cells)) + " |"


def _head(*columns: str) -> Iterator[str]:
    yield from ("", _row(*columns), "|---" * len(columns) + "|")


def _steps(names: Sequence[str], ranks: int, seconds: float, block: float, profiles: Path | None) -> Iterator[str]:
    yield from _head("script", "unmodified, ms", "elastic, ms", "times as long (95 % interval)", "more CPU, ms")
    for name in names:
        taken = pairs(name, ranks, seconds, block, profiles)
        yield _row(
            WORKLOADS[name].title,
            *(f"{statistics.median(each.wall for each in way) * 1e3:.2f}" for way in zip(*taken, strict=True)),
            spread([elastic.wall / plain.wall for plain, elastic in taken]),
            f"{statistics.median(elastic.cpu - plain.cpu for plain, elastic in taken) * 1e3:.2f}",
        )


def _reentries(ranks: int, count: int) -> Iterator[str]:
    kills = [kill_at(f"place.step@{2 * number + 2}", rank=1) for number in range(RESTARTS - 1)]
    long = datetime.timedelta(minutes=30)
    with contextlib.closing(ForkServer()) as processes, contextlib.redirect_stdout(io.StringIO()):
        failed = run_crew(
            processes, ranks, partial(reentries.train, count + 2), *reentries.failures(count), timeout=long
        )
        killed = run_crew(processes, ranks, partial(reentries.train, 2 * RESTARTS + 2), *kills)
    yield from _head("fault", "re-entries", "until the function is called, s (longest)", "until it trains, s (longest)")
    measured: list[Reentry]
    for fault, measured in (("a collective fails", failed.results[0]), ("a rank is killed", killed.results[0])):
        times = ([each.until_called for each in measured], [each.until_trained for each in measured])
        yield _row(fault, len(measured), *(f"{statistics.median(each):.3f} ({max(each):.3f})" for each in times))
    yield from _head("after re-entry", "MiB", "threads", "descriptors", "models", "tensors of the weight's size")
    measured = failed.results[0]
    for number in (SETTLED, len(measured) // 2, len(measured)):
        held = measured[number - 1]
        yield _row(number, f"{held.resident / 2**20:.1f}", held.threads, held.descriptors, held.models, held.copies)


@click.command(help=__doc__)
@click.option("--ranks", type=click.IntRange(min=2), default=2, show_default=True)
@click.option("--only", type=click.Choice([*WORKLOADS, "reentries"]), multiple=True, help="Measure only these.")
@click.option("--seconds", default=15.0, show_default=True, help="How long each script is measured.")
@click.option("--block", default=0.25, show_default=True, help="How many seconds one block takes, about.")
@click.option("--reentries", "count", type=click.IntRange(min=4 * SETTLED), default=200, show_default=True)
@click.option("--profile", is_flag=True, help="Write profiles of the ranks' CPU time instead of the results.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(ranks: int, only: Sequence[str], seconds: float, block: float, count: int, profile: bool, out: Path) -> None:
    out.mkdir(parents=True, exist_ok=True)
    lines = [f"{provenance(command_line('bench.elastic'))}, with {ranks} ranks of one thread."]
    names = [name for name in WORKLOADS if name in only or not only]
    tables = [_steps(names, ranks, seconds, block, out if profile else None)] if names else []
    tables += [_reentries(ranks, count)] if "reentries" in only or not only else []
    for table in tables:
        for line in table:
            lines.append(line)
            click.echo(line)
            if not profile:
                (out / "elastic.md").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
