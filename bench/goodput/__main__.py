"""Trains one model under one schedule of kills with each system, and reports what a failure costs.

All systems run in a network namespace that this command makes, because the servers of torchft listen on every
interface. That takes `unshare` and `ip`, and root or user namespaces. The default run takes about 12 minutes.
"""

import dataclasses
import datetime
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import click

from bench import machine
from bench.goodput.analysis import measure, save_seconds, summarize
from bench.goodput.job import Work
from bench.goodput.plot import plot
from bench.goodput.report import markdown
from bench.goodput.run import RunError, run
from bench.goodput.schedule import Schedule, best_interval, draw
from bench.goodput.systems import REFERENCE, SYSTEMS

INSTALL = """torchft is not installed for {python}, so it is left out. To measure it:

    python -m venv .venv-torchft
    .venv-torchft/bin/pip install --constraint constraints.txt torch numpy
    .venv-torchft/bin/pip install torchft==0.2.0 opentelemetry-sdk==1.39.1
"""
KILLED = [key for key in SYSTEMS if key != REFERENCE]
POSITIVE = click.FloatRange(min=0, min_open=True)


def enter_namespace() -> None:
    """Start this command again, with nothing but a loopback interface, and a host name that leads there."""
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    unshare, set_up = ["unshare", *user, "--net", "--uts", "sh", "-c"], "ip link set lo up && hostname localhost"
    try:
        subprocess.run([*unshare, set_up], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise click.ClickException(
            f"no network namespace could be made ({error}): install util-linux and iproute2, and run this as root"
        ) from None
    again = [sys.executable, "-m", "bench.goodput", *sys.argv[1:], "--in-namespace"]
    os.execvp("unshare", [*unshare, f'{set_up} && exec "$@"', "sh", *again])


def torchft_version(python: Path) -> str | None:
    code = "import importlib.metadata as metadata; print(metadata.version('torchft'))"
    try:
        return subprocess.run([python, "-c", code], capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return None


def run_all(keys: list[str], work: Work, schedule: Schedule, torchft: Path, logs: Path) -> dict[str, Any]:
    """The "records" of the reference and of these systems, and why some are "missing"."""
    records: dict[str, Any] = {}
    missing: dict[str, str] = {}
    logs.mkdir(parents=True, exist_ok=True)
    for key in [REFERENCE, *keys]:
        click.echo(f"{SYSTEMS[key].title} ...", err=True)
        every, log = 0, logs / f"{key}.log"
        if key == "torchrun":
            every = best_interval(
                save=save_seconds(records[REFERENCE]) or 0.0,
                step=measure(records[REFERENCE], ranks=work.ranks, batch=work.batch).step.value,
                between_failures=sum(gap for _, gap in schedule.kills) / len(schedule.kills),
            )
        own = Schedule(3 * schedule.calm) if key == REFERENCE else schedule
        try:
            record = run(SYSTEMS[key], work, own, log=log, torchft=torchft, checkpoint_every=every)
            measure(record, ranks=work.ranks, batch=work.batch)
        except (RunError, ValueError) as error:
            if key == REFERENCE:
                raise click.ClickException(f"the reference has failed: {error}; see {log}") from None
            missing[key] = f"{error}; see {log}"
        else:
            records[key] = record
    return {"records": records, "missing": missing}


def publish(raw: dict[str, Any], out: Path) -> None:
    results = {**raw, **summarize(raw)}
    out.mkdir(parents=True, exist_ok=True)
    (out / "goodput.json").write_text(json.dumps(results) + "\n")
    (out / "goodput.md").write_text(markdown(results))
    for suffix in ("svg", "png"):
        plot(results, out / f"goodput.{suffix}")
    click.echo(markdown(results))
    if results["complaints"] or any(why != "torchft is not installed" for why in results["missing"].values()):
        raise click.ClickException("a system has failed, as the report says")


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option(
    "--system",
    "systems",
    type=click.Choice(KILLED),
    multiple=True,
    default=list(KILLED),
    help="A system to measure; may be repeated. Undisturbed DDP always runs.",
)
@click.option("--kills", type=click.IntRange(min=1), default=6, help="Kills of each system.")
@click.option("--gap", type=POSITIVE, default=12.0, help="Mean seconds between two kills.")
@click.option("--calm", type=POSITIVE, default=8.0, help="Seconds before the first kill. DDP runs 3 times as long.")
@click.option("--seed", default=0, help="Of the schedule.")
@click.option("--ranks", type=click.IntRange(min=3), default=Work.ranks)
@click.option("--width", type=click.IntRange(min=1), default=Work.width, help="Of the model's nine layers.")
@click.option("--sample-seconds", type=POSITIVE, default=Work.sample_seconds, help="Sleep for each of 16 samples.")
@click.option(
    "--torchft", type=click.Path(path_type=Path), default=".venv-torchft/bin/python", help="A Python that has torchft."
)
@click.option("--redo", type=click.File(), help="Run nothing: analyse and plot this goodput.json again.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default="out/bench")
@click.option("--in-namespace", is_flag=True, hidden=True)
def main(
    systems: tuple[str, ...],
    kills: int,
    gap: float,
    calm: float,
    seed: int,
    ranks: int,
    width: int,
    sample_seconds: float,
    torchft: Path,
    redo: Any,
    out: Path,
    in_namespace: bool,
) -> None:
    if redo is not None:
        try:
            return publish(json.load(redo), out)
        except (ValueError, KeyError, TypeError) as error:
            raise click.BadParameter(f"{redo.name} is no goodput.json: {error!r}", param_hint="--redo") from None
    if not in_namespace:
        enter_namespace()
    for number in (signal.SIGTERM, signal.SIGHUP):  # as Ctrl-C, which ends the job that runs
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    keys = [key for key in KILLED if key in systems]
    with_torchft = [key for key in keys if SYSTEMS[key].launcher == "torchft"]
    version = torchft_version(torchft) if with_torchft else None
    absent = {} if version else dict.fromkeys(with_torchft, "torchft is not installed")
    if absent:
        click.echo(INSTALL.format(python=torchft), err=True)
    work = Work(ranks=ranks, width=width, sample_seconds=sample_seconds)
    schedule = draw(seed, kills=kills, ranks=ranks, gap=gap, calm=calm)
    raw = run_all([key for key in keys if key not in absent], work, schedule, torchft.absolute(), out / "goodput-logs")
    raw["missing"] |= absent
    head = {"date": datetime.date.today().isoformat(), "machine": machine(), "torchft": version, "seed": seed}
    return publish({**head, "work": dataclasses.asdict(work), "schedule": dataclasses.asdict(schedule), **raw}, out)


if __name__ == "__main__":
    main()
