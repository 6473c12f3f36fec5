"""Predicts the goodput of large jobs from that of a small one: `python -m bench.scale.goodput`.

It takes what `python -m bench.goodput` has measured, and adds what the simulation says of the agreement.
"""

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import click

from bench.advance import numbers
from bench.scale.__main__ import COSTS, STEP, predicted, rounded, seconds, spaced
from coxless_traces.simulation.scale.costs import Costs
from coxless_traces.simulation.scale.crew import Crew

RANK_DAYS = 16_384 * 54 / 419
"""Between two failures of a rank. Llama 3 had 419 unexpected interruptions in 54 days on 16,384 GPUs."""
ONE_STORE = 3000
"""Above so many ranks the job is a crew of hosts: see docs/reference/performance.md."""
HOST = 8
"""Ranks."""
HEARTBEAT_TIMEOUT = 30.0
"""The default of `coxless.join`."""
LONG_STEP = 10.0
DAY = 86_400


class Agreement(NamedTuple):
    """The seconds that the crew needs for it, in the simulation."""

    each_step: float
    death: float
    admission: float


def simulate(members: int, costs: Costs) -> Agreement:
    def crew(*without: int) -> Crew:
        settled = Crew(members, costs)
        settled.settle(without=without)
        return settled

    one = members // 2
    return Agreement(crew().advance().seconds, crew().lose([one]).seconds, crew(one).rejoin([one], step=STEP)[1])


def lost_with_checkpoints(save: float, restart: float, between: float) -> tuple[float, float]:
    """The best interval (Young's), and the seconds that saves, repeated work and the restart then take per failure.

    between: the mean seconds of training between two failures.
    """
    interval = math.sqrt(2 * save * between)
    return interval, save * between / interval + interval / 2 + restart


def predict(measured: Mapping[str, Any], ranks: int, agreement: Agreement, rank_days: float) -> dict[str, str]:
    """The column of one size."""
    ours, torchrun, short = measured["systems"]["coxless"], measured["systems"]["torchrun"], measured["step_seconds"]
    between = rank_days * DAY / ranks
    interval, theirs = lost_with_checkpoints(torchrun["checkpoint_seconds"], torchrun["restart_seconds"], between)
    lost: float = ours["lost_per_failure"][0] + agreement.death + agreement.admission

    def goodput(step: float) -> float:
        """A failure repeats one step, and the measured loss has a short one in it."""
        return float(step / (step + agreement.each_step) * between / (between + lost + max(0.0, step - short)))

    # Per failure, coxless loses the agreements of `between / step` steps, and one step. Where is that less?
    saved = theirs - lost + short
    discriminant = saved**2 - 4 * agreement.each_step * between
    ahead = "no length"
    if saved > 0 and discriminant > 0:
        ahead = " to ".join(seconds((saved + sign * math.sqrt(discriminant)) / 2) for sign in (-1, 1))
    return {
        "members of the crew": spaced(members_of(ranks)) + (" ranks" if ranks <= ONE_STORE else f" hosts of {HOST}"),
        "time between failures": f"{rounded(between / 3600)} h",
        "simulated: the agreement in each step": seconds(agreement.each_step),
        "simulated: at a death, and at a return": f"{seconds(agreement.death)}, {seconds(agreement.admission)}",
        "coxless: lost per failure": seconds(lost),
        f"· if only a heartbeat timeout of {HEARTBEAT_TIMEOUT:g} s shows it": seconds(lost + HEARTBEAT_TIMEOUT),
        "checkpoints: the best interval": seconds(interval),
        "checkpoints: lost per failure, with the saves": seconds(theirs),
        "goodput with checkpoints": f"{100 * between / (between + theirs):.2f} %",
        f"goodput of coxless, steps of {seconds(short)} as measured": f"{100 * goodput(short):.2f} %",
        f"goodput of coxless, steps of {seconds(LONG_STEP)}": f"{100 * goodput(LONG_STEP):.2f} %",
        "coxless has the higher goodput with steps of": ahead,
    }


def members_of(ranks: int) -> int:
    return ranks if ranks <= ONE_STORE else math.ceil(ranks / HOST)


def markdown(
    measured: Mapping[str, Any], columns: Mapping[int, Mapping[str, str]], rank_days: float, costs: str
) -> str:
    torchrun = measured["systems"]["torchrun"]
    lines = [
        f"{predicted('bench.scale.goodput', costs)}, and from the run of "
        f"{measured['ranks']} ranks with {measured['state_mib']} MiB of state on {measured['date']}. There, a "
        f"checkpoint took {seconds(torchrun['checkpoint_seconds'])} and a restart by torchrun "
        f"{seconds(torchrun['restart_seconds'])}. A rank is taken to fail once in {spaced(rank_days)} days.",
        "",
        "| predicted | " + " | ".join(f"{spaced(ranks)} ranks" for ranks in columns) + " |",
        "|---" * (len(columns) + 1) + "|",
    ]
    for title in next(iter(columns.values())):
        lines.append(f"| {title} | " + " | ".join(column[title] for column in columns.values()) + " |")
    return "\n".join(lines) + "\n"


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--measured", type=click.Path(path_type=Path, exists=True), default="out/bench/goodput.json")
@click.option("--ranks", default="1000,16000", help="Sizes of the job.")
@click.option(
    "--rank-days",
    type=click.FloatRange(min=0, min_open=True),
    default=round(RANK_DAYS),
    help="Mean days between two failures of one rank.",
)
@click.option("--costs", type=click.Path(path_type=Path, exists=True), default=COSTS)
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default="out/bench")
def main(measured: Path, ranks: str, rank_days: float, costs: Path, out: Path) -> None:
    results, known = json.loads(measured.read_text(encoding="utf-8")), Costs.parse(costs.read_text(encoding="utf-8"))
    if missing := {"coxless", "torchrun"} - results.get("systems", {}).keys():
        raise click.BadParameter(
            f"{measured} lacks {' and '.join(sorted(missing))}: run python -m bench.goodput with its default systems",
            param_hint="--measured",
        )
    columns = {size: predict(results, size, simulate(members_of(size), known), rank_days) for size in numbers(ranks)}
    text = markdown(results, columns, rank_days, costs.read_text(encoding="utf-8"))
    out.mkdir(parents=True, exist_ok=True)
    (out / "goodput_at_scale.md").write_text(text, encoding="utf-8")
    click.echo(text)


if __name__ == "__main__":
    main()
