"""Measures `coxless validate` on real runs of 16 to 128 ranks: `python -m bench.recorded`.

The ranks are forked processes on a TCPStore. They do not train: they vote, sometimes that a step has failed. Some are
killed and rejoin. Each recording is validated as it is, and with another offset and drift on each rank's clock.
"""

import json
import logging
import multiprocessing
import os
import random
import shutil
import statistics
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import timedelta
from itertools import chain
from multiprocessing.sharedctypes import RawArray
from pathlib import Path
from typing import Any, NamedTuple

import click

import coxless
from bench import command_line, provenance
from bench.advance import numbers
from coxless.stores.server import start_server
from coxless_traces.validate.mutation import WORDS, mutation_table, try_mutations
from coxless_traces.validate.verdict import validate

ITERATION, SIZE, STOP = range(3)
"""What the ranks and their launcher share."""
SILENCE = 3.0
"""The heartbeat timeout (s)."""
OFFSET, DRIFT = 1e6, 1e-3


class Plan(NamedTuple):
    """A run. The seed decides the votes, and who is killed when; the timing is the machine's."""

    seed: int
    ranks: int
    iterations: int = 20
    kills: int = 2
    losses: int = 0
    """How often the store is killed, and restarted empty."""
    cuts: float = 0.0
    """The probability that a rank's connection is cut in an iteration."""


def _rank(plan: Plan, rank: int, address: str, folder: Path, shared: Any) -> None:
    os.environ["COXLESS_TRACE"] = str(folder)
    logging.disable(logging.WARNING)
    chance = random.Random(f"{plan.seed} {rank}")
    beat, silence = timedelta(seconds=SILENCE / 5), timedelta(seconds=SILENCE)
    patience = timedelta(seconds=0.25 if plan.ranks < 64 else 0.5)  # on few cores, polling ranks would starve the rest
    timing: dict[str, Any] = {"heartbeat_interval": beat, "heartbeat_timeout": silence, "patience": patience}
    with coxless.join(address, rank=rank, world_size=plan.ranks, run_id="bench", **timing) as crew:
        for iteration in crew.iterations():
            shared[ITERATION], shared[SIZE] = iteration.number, iteration.world_size
            if 0 < shared[STOP] <= iteration.number:
                return
            failing = random.Random(f"{plan.seed} {iteration.number}").randrange(8 * plan.ranks)
            if failing == rank:  # one iteration in eight
                crew.vote(False)
            if chance.random() < plan.cuts:
                threading.Timer(0.01 * chance.random(), crew._driver.connection.shut_down).start()
            time.sleep(0.02 * chance.random())


def record(plan: Plan, folder: Path) -> None:
    """Run the plan. Every other killed rank comes back at once, the rest after it was left out."""
    chance, shared = random.Random(plan.seed), RawArray("q", 3)
    faults = chance.sample(["kill"] * plan.kills + ["loss"] * plan.losses, plan.kills + plan.losses)

    def until(number: int, size: int | None = None) -> None:
        deadline = time.monotonic() + 120
        while shared[ITERATION] < number or (size is not None and shared[SIZE] > size):
            if time.monotonic() > deadline:
                raise TimeoutError(f"the run of {plan} stands at iteration {shared[ITERATION]}")
            time.sleep(0.002)

    with start_server() as server:

        def started(rank: int) -> Any:
            arguments = (plan, rank, server.address, folder, shared)
            process = multiprocessing.get_context("fork").Process(target=_rank, args=arguments)
            process.start()
            return process

        processes = [started(rank) for rank in range(plan.ranks)]
        try:
            for number, fault in enumerate(faults, start=1):
                until(max(number * plan.iterations // (len(faults) + 1), shared[ITERATION] + 2))
                time.sleep(0.05 * chance.random())
                if fault == "loss":
                    server.kill()
                    server.start()
                    continue
                victim = chance.randrange(plan.ranks)
                processes[victim].kill()
                processes[victim].join()
                if number % 2 == 0:
                    until(0, size=plan.ranks - 1)
                processes[victim] = started(victim)
            until(max(plan.iterations, shared[ITERATION] + 3))
            shared[STOP] = shared[ITERATION] + 2
            deadline = time.monotonic() + 3 * SILENCE  # one that was left out at the end would wait for ever
            for process in processes:
                process.join(max(0, deadline - time.monotonic()))
        finally:
            for process in processes:
                process.kill()
                process.join()


def with_other_clocks(source: Path, target: Path, seed: int, *, offset: float = OFFSET, drift: float = DRIFT) -> Path:
    """Copy a recording as if each rank had a machine of its own, with up to this offset (s) and drift."""
    target.mkdir(parents=True)
    for path in source.glob("*.jsonl"):
        chance = random.Random(f"{seed} {path.name.partition('.')[0].replace('training', 'rank')}")
        added, rate = int(chance.uniform(0, offset) * 1e9), 1 + chance.uniform(-drift, drift)
        lines = [json.loads(line) for line in path.read_text().splitlines() if line.endswith("}")]
        moved = (line | {name: int(line[name] * rate) + added for name in "be" if name in line} for line in lines)
        (target / path.name).write_text("".join(json.dumps(line) + "\n" for line in moved))
    return target


class Measured(NamedTuple):
    """One validation."""

    word: str
    lines: int
    seconds: float
    """Of processor time."""

    @property
    def a_line(self) -> float:
        """Milliseconds."""
        return 1e3 * self.seconds / self.lines


def measured(folder: Path, out: Path) -> Measured:
    """Validate a recording. One that is not admitted is kept in `out`."""
    began = time.process_time()
    verdict = validate(folder)
    seconds = time.process_time() - began
    if not verdict.holds:
        click.echo(f"{verdict.word}: {shutil.copytree(folder, out / folder.name, dirs_exist_ok=True)}", err=True)
    return Measured(verdict.word, verdict.lines, seconds)


def _campaign(plans: list[Plan], work: Path, out: Path) -> Iterator[str]:
    _, _, iterations, kills, losses, _ = plans[0]
    yield f"Each run has {iterations} iterations or more, a failed vote in one of eight, {kills} kills with a rejoin,"
    yield f"and {losses} store losses. Other clocks are up to {OFFSET:,.0f} s apart, and drift by up to {DRIFT:.1%}."
    yield "Times are CPU time, reading the files included.\n"
    yield "| ranks | runs | lines | verdicts | ms a line: median, most | with other clocks | ms a line: median, most |"
    yield "|---|---|---|---|---|---|---|"
    for ranks in sorted({plan.ranks for plan in plans}):
        same, other = [], []
        for plan in (plan for plan in plans if plan.ranks == ranks):
            record(plan, folder := work / f"seed{plan.seed}")
            same.append(measured(folder, out))
            other.append(measured(with_other_clocks(folder, work / f"seed{plan.seed}-clocks", plan.seed), out))
        cells = [ranks, len(same), f"{min(one.lines for one in same):,} to {max(one.lines for one in same):,}"]
        for some in (same, other):
            costs = [one.a_line for one in some]
            cells.append(", ".join(f"{count} {word}" for word, count in Counter(one.word for one in some).items()))
            cells.append(f"{statistics.median(costs):.2f}, {max(costs):.2f}")
        yield "| " + " | ".join(map(str, cells)) + " |"


def _teeth(plans: list[Plan], work: Path, each: int) -> Iterator[str]:
    """The totals, and why each admitted mutation was admitted. The table by kind of mutation goes to stderr."""
    if not each:
        return
    middle = plans[len({plan.ranks for plan in plans}) // 2]
    yield f"\n| mutations of a run of {middle.ranks} ranks | tried | {' | '.join(WORDS)} |"
    yield "|---" * (2 + len(WORDS)) + "|"
    notes = []
    for name, clocks in (("", "one clock"), ("-clocks", "other clocks")):
        table = mutation_table(list(try_mutations(work / f"seed{middle.seed}{name}", each)))
        click.echo(table, err=True)
        totals, *reasons = table[table.index("| all |") :].splitlines()
        yield totals.replace("all", clocks, 1)
        notes += [reason.replace("- ", f"- {clocks}, ", 1) for reason in reasons if reason]
    yield from ["", *notes] if notes else []


def _growth(short: Plan, work: Path, out: Path) -> Iterator[str]:
    long = short._replace(iterations=12 * short.iterations, kills=12 * short.kills)
    folders = [work / "short", work / "long"]
    for plan, folder in zip((short, long), folders, strict=True):
        record(plan, folder)
    pairs = [[measured(folder, out) for folder in folders] for _ in range(3)]
    ratios = sorted(10 * more.a_line / less.a_line for less, more in pairs)
    (less, more), *_ = pairs
    yield f"\nWith {short.ranks} ranks, {less.lines:,} lines ({less.word}) beside {more.lines:,} ({more.word}):"
    least, middle, most = ratios
    yield f"ten times the lines cost {middle:.1f} times the time ({least:.1f} to {most:.1f} in three pairs)."


@click.command(help=__doc__)
@click.option("--runs", default=50, show_default=True, help="How many seeds, from 0 on.")
@click.option("--ranks", default="16,32,64,96,128", show_default=True, help="The sizes, which the seeds take in turn.")
@click.option("--iterations", default=20, show_default=True, help="Of each run, at least.")
@click.option("--kills", default=2, show_default=True, help="In each run.")
@click.option("--losses", default=0, show_default=True, help="How often the store is killed in each run.")
@click.option("--cuts", default=0.0, show_default=True, help="The probability of a cut for each rank and iteration.")
@click.option("--teeth", default=3, show_default=True, help="How often the middle size is mutated in each way.")
@click.option("--growth", default=64, show_default=True, help="The ranks of a short and a long run. 0: none.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(
    runs: int, ranks: str, iterations: int, kills: int, losses: int, cuts: float, teeth: int, growth: int, out: Path
) -> None:
    sizes = numbers(ranks)
    plans = [Plan(seed, sizes[seed % len(sizes)], iterations, kills, losses, cuts) for seed in range(runs)]
    out.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="coxless-recorded-") as temporary,
        (out / "validation.md").open("w") as file,
    ):
        work = Path(temporary)
        parts: list[Iterable[str]] = [[f"{provenance(command_line('bench.recorded'))}."]]
        if plans:
            parts += [_campaign(plans, work, out), _teeth(plans, work, teeth)]
        if growth:
            parts.append(_growth(Plan(2, growth, iterations, kills, losses, cuts), work, out))
        for line in chain(*parts):
            click.echo(line)
            print(line, file=file, flush=True)


if __name__ == "__main__":
    main()
