"""Predicts the goodput of large jobs with savepoints and with checkpoints: `python -m bench.scale.goodput`.

It takes the times of the small runs and of published large ones, and adds what the simulation says of the launchers'
agreement. Failures are independent, each loses a machine, and a spare is at hand. They also strike during restarts.

Savepoints pay for the same restart as checkpoints, and also for the launchers' agreement and the fetch. Their pause is
the checkpoint's, times the measured ratio to a plain copy under FSDP2, plus one iteration of the launchers. They count
once they are mirrored and committed. A machine's mirror and fetch take 8 times a rank's, as measured on the loopback.
The automatic interval is longer than the best, because it counts a part of a mirror's processor time as a pause.

Neither kind of checkpoint slows the training while it is written, which flatters the frequent ones. Not modelled are
warm restarts, and the launchers' heartbeats, which are five times as frequent as those simulated. At
100 000 ranks there are 12 500 launchers, four times what one store is enough for.

The sources of the constants below:

- The failures: Llama 3, https://arxiv.org/abs/2407.21783, as reported in
  https://www.datacenterdynamics.com/en/news/meta-report-details-hundreds-of-gpu-and-hbm3-related-interruptions-to-llama-3-training-run
- `async_save`, whose times are taken for every size:
  https://github.com/pytorch/pytorch.github.io/blob/e79f441dc107574f2cdc016499412d3abeaadf43/_posts/2025-04-30-6x-faster-async-checkpointing.md
- The fast restart: FlashRecovery, https://arxiv.org/abs/2509.03047
- The slow restart: https://arxiv.org/abs/2602.00277
"""

import gc
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import click

from bench.advance import numbers
from bench.goodput.report import measured
from bench.goodput.settings import STRESS
from bench.publish import RESULTS, column
from bench.scale.__main__ import predicted, rounded, seconds, spaced
from bench.scale.simulation.costs import Costs
from bench.scale.simulation.crew import Crew
from bench.scale.waste import Fallback, Saving, best_interval, goodput
from coxless.savepoints.interval import interval, mirror_cost

RANK_DAYS = 16_384 * 54 / 419
"""Between two failures of a rank. Llama 3 had 419 unexpected interruptions in 54 days on 16,384 GPUs."""
NEIGHBOURS = 35 / 419
"""The share of the failures that take a machine with its mirror: all that were due to a switch or a cable there."""
STAGING, WRITE = 0.78, 67.0
"""The pause of `async_save` and its time in the background, on 1,856 GPUs (the PyTorch blog)."""
RESTARTS = {"a restart of 150 s": 150.0, "a restart of 10 min": 600.0}
"""FlashRecovery's on 4,800 devices, and that of synchronous training on about 100,000 GPUs (Salpekar et al.)."""
HOST, CORES = 8, 64
"""The ranks of a machine, and its processor cores."""
DETECTION = 10.0
"""The launchers' heartbeat timeout. A job with checkpoints is given the same."""
REST, LONGEST_REST = 9, 600.0
"""After a checkpoint the launcher rests for so many times its write, and at most so many seconds."""
DAY = 86_400


class Agreement(NamedTuple):
    """The seconds that a crew of launchers needs, in the simulation."""

    iteration: float
    recovery: float
    """For a death, the admission of a spare, and two iterations for the reports and the plan."""


class Times(NamedTuple):
    """What a job's size does not change. All times are seconds."""

    checkpoints: Saving
    """Without the detection."""
    pause: float
    """Of a savepoint, without the fence."""
    mirror: float
    """To copy a machine's state into its mirror, all of it processor time."""
    fetch: float
    """To copy it into a new machine."""


def simulate(hosts: int, costs: Costs) -> Agreement:
    """An admission is taken to cost as much as a death: after either, each launcher reads the list of all."""
    crew = Crew(hosts, costs)
    crew.settle()
    iteration = crew.advance().seconds
    return Agreement(iteration, 2 * crew.lose([hosts // 2]).seconds + 2 * iteration)


def scenarios(goodput_json: str, savepoints: str, mirrors: str) -> dict[str, Times]:
    """From these results of the benchmarks. Raises ValueError if one lacks a figure."""
    cells = [
        cell for cell in measured(json.loads(goodput_json), STRESS) if cell["system"] in ("async_save", "torch_save")
    ]
    if not cells:
        raise ValueError("goodput.json has no torchrun in the stress")
    cost, restart = cells[0]["checkpoints"]["seconds"], cells[0]["back_seconds"] - cells[0]["step_seconds"]
    lag = max(cells[0]["checkpoints"].get("write", cost) - cost, 0)
    # The rows of the pauses are DDP and FSDP2, each with about 100 MiB and 1 GiB. Those of the fetch are these sizes.
    copies, pauses = column(savepoints, "plain copy"), column(savepoints, "later pauses")
    fetches = [HOST * each / 1e3 for each in column(mirrors, "fetch, ms")]
    touched = zip(column(mirrors, "Gloo into touched"), column(mirrors, "both into touched"), strict=True)
    mirroring = [HOST * gloo * ratio / 1e3 for gloo, ratio in touched]
    small = Times(Saving(cost, lag, restart), pauses[0] * copies[0] / 1e3, mirroring[0], fetches[0])
    return {"the small run's times": small} | {
        f"published times, {title}": Times(Saving(STAGING, WRITE, each), pauses[3] * STAGING, mirroring[1], fetches[1])
        for title, each in RESTARTS.items()
    }


def predict(times: Times, agreement: Agreement, between: float) -> dict[str, str]:
    """The cells of one scenario and one size."""
    theirs = times.checkpoints._replace(restart=DETECTION + times.checkpoints.restart)
    # The fence is taken to hold the ranks for as long as one iteration. The commit takes another.
    ours = Saving(
        pause=times.pause + agreement.iteration,
        lag=times.mirror + agreement.iteration,
        restart=theirs.restart + agreement.recovery + times.fetch,
    )
    write = theirs.pause + theirs.lag
    fallback = Fallback(NEIGHBOURS, write, min(REST * write, LONGEST_REST))
    # The launcher begins the interval at the commit.
    automatic = ours.lag + interval(ours.pause + mirror_cost(times.mirror, HOST, CORES), between, failures=1)

    def cell(saving: Saving, every: float, fallback: Fallback | None = None) -> str:
        return f"{100 * goodput(saving, every, between, fallback):.2f} % ({seconds(every)})"

    return {
        "checkpoints, best interval": cell(theirs, best_interval(theirs, between)),
        "savepoints": cell(ours, automatic, fallback),
        "· best `--savepoint-every`": cell(ours, best_interval(ours, between), fallback),
        "· and no neighbours lost": cell(ours, best_interval(ours, between)),
    }


def _table(title: str, columns: Mapping[int, Mapping[str, str]]) -> list[str]:
    head = f"| {title} | " + " | ".join(f"{spaced(ranks)} ranks" for ranks in columns) + " |"
    rows = [
        f"| {name} | {' | '.join(each[name] for each in columns.values())} |" for name in next(iter(columns.values()))
    ]
    return ["", head, "|---" * (len(columns) + 1) + "|", *rows]


def markdown(inputs: Mapping[str, Times], sizes: Sequence[int], rank_days: float, costs: str) -> str:
    agreements = {ranks: simulate(math.ceil(ranks / HOST), Costs.parse(costs)) for ranks in sizes}
    between = {ranks: rank_days * DAY / ranks for ranks in sizes}
    lines = [
        f"{predicted('bench.scale.goodput', costs)}. **Nothing of this size has run.** A rank is taken to fail once in "
        f"{spaced(rank_days)} days. In brackets: the time between two saves.",
        "",
        "| inputs | checkpoint: pause, write | restart | savepoint: pause | a machine's mirror, and fetch |",
        "|---|---|---|---|---|",
        *(
            f"| {title} | {seconds(theirs.pause)}, {seconds(theirs.pause + theirs.lag)} | {seconds(theirs.restart)} "
            f"| {seconds(pause)} | {seconds(mirror)}, {seconds(fetch)} |"
            for title, (theirs, pause, mirror, fetch) in inputs.items()
        ),
    ]
    job = {
        ranks: {
            "time between failures": f"{rounded(between[ranks] / 3600)} h",
            "simulated: one iteration of the launchers": seconds(agreement.iteration),
            "simulated: their agreement after a loss": seconds(agreement.recovery),
        }
        for ranks, agreement in agreements.items()
    }
    lines += _table(f"machines of {HOST} ranks", job)
    for title, times in inputs.items():
        lines += _table(
            f"goodput with {title}", {each: predict(times, agreements[each], between[each]) for each in sizes}
        )
    return "\n".join(lines) + "\n"


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--ranks", default="1000,16000,100000", help="Sizes of the job.")
@click.option(
    "--rank-days",
    type=click.FloatRange(min=0, min_open=True),
    default=round(RANK_DAYS),
    help="Mean days between two failures of one rank.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default="out/bench",
    help="Measurements in this folder are taken in place of the published ones.",
)
def main(ranks: str, rank_days: float, out: Path) -> None:
    def read(name: str) -> str:
        return (out / name if (out / name).exists() else RESULTS / name).read_text(encoding="utf-8")

    if min(sizes := numbers(ranks)) <= HOST:
        raise click.BadParameter(f"a mirror needs a second machine, so more than {HOST} ranks", param_hint="--ranks")
    try:
        inputs = scenarios(read("goodput.json"), read("savepoints.md"), read("mirrors.md"))
    except (ValueError, IndexError) as error:
        raise click.ClickException(f"a measurement in {out} is not whole: {error}") from None
    text = markdown(inputs, sizes, rank_days, read("costs.md"))
    out.mkdir(parents=True, exist_ok=True)
    (out / "goodput_at_scale.md").write_text(text, encoding="utf-8")
    click.echo(text)


if __name__ == "__main__":
    gc.disable()  # millions of objects stay alive in the simulation
    main()
