"""Trains with each system, without kills and with them, and reports its goodput beside the plain script's.

Each cell, one system in one setting, is kept as soon as it is measured. Run the command again to measure the cells that
are missing, have failed, or were disturbed by other load. All cells take over an hour.

All systems run in a network namespace that this command makes, because the servers of torchft and DLRover listen on
every interface. That takes `unshare` and `ip`, and root or user namespaces.
"""

import dataclasses
import datetime
import json
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from bench import machine
from bench.goodput import cell
from bench.goodput.analysis import summarize
from bench.goodput.launcher import RunError, launched
from bench.goodput.machine import enter_namespaces
from bench.goodput.plot import plot
from bench.goodput.report import markdown
from bench.goodput.settings import LARGE_STRESS, STRESS, Setting, settings, tiny
from bench.goodput.systems import REFERENCE, SYSTEMS, System

PEERS = {
    "torchft": ("python3.13", "torchft==0.2.0 opentelemetry-sdk==1.39.1"),
    "dlrover": ("python", "'dlrover[k8s]==0.6.1' protobuf standard-telnetlib"),
}
"""Those with an environment of their own: its Python, and what it needs beside torch."""
INSTALL = """{peer} is not installed for {python}, so it is left out. To measure it:

    {base} -m venv .venv-{peer}
    .venv-{peer}/bin/pip install --constraint constraints.txt torch numpy
    .venv-{peer}/bin/pip install {packages}
"""
CELLS = "goodput-cells"
PATH = click.Path(path_type=Path)


def version_of(peer: str, python: Path) -> str | None:
    code = f"import importlib.metadata as metadata; print(metadata.version({peer!r}))"
    try:
        return subprocess.run([python, "-c", code], capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        base, packages = PEERS[peer]
        click.echo(INSTALL.format(peer=peer, python=python, base=base, packages=packages), err=True)
        return None


def is_usual(system: System, setting: str) -> bool:
    if setting == LARGE_STRESS:
        return system.standby and system.usual != "on request"
    return system.usual == "always" or (system.usual == "in the stress" and setting == STRESS)


def summary_of(path: Path) -> dict[str, Any]:
    try:
        return summarize(json.loads(path.read_text()))
    except (ValueError, KeyError, TypeError) as error:
        raise click.ClickException(f"{path} is no cell ({error!r}): delete it") from None


def is_done(path: Path, setting: Setting) -> bool:
    """Whether the cell has been measured well, with this work and at least these kills."""
    if not path.exists():
        return False
    kept = summary_of(path)
    if kept["failures"] or kept["disturbed"] or not kept["logs_loss"]:
        return False
    return bool(kept["work"] == dataclasses.asdict(setting.work) and kept["kills"] >= setting.schedule.measured)


def measure(
    name: str, setting: Setting, keys: Sequence[str], pythons: Mapping[str, Path], versions: Mapping[str, Any], to: Path
) -> None:
    """Measure these systems beside one job of the plain script, and write a file for each."""
    with launched(REFERENCE, setting.work, pythons, to / f"{name}.log") as plain:
        for key in keys:
            system, path, began = SYSTEMS[key], to / f"{name}.{key}.json", time.monotonic()
            record = {"setting": name, "system": key, "date": datetime.date.today().isoformat(), "machine": machine()}
            record |= {"version": f"{system.launcher} {versions[system.launcher]}"} if system.launcher in PEERS else {}
            click.echo(f"{name}, {key} ... ", err=True, nl=False)
            try:
                record |= cell.measure(system, setting, plain, pythons, path.with_suffix(".log"))
            except RunError as error:
                record["error"] = str(error)
            path.with_suffix(".new").write_text(json.dumps(record) + "\n")
            path.with_suffix(".new").replace(path)
            found = summary_of(path)
            outcome = "; ".join(found["failures"] or found["disturbed"]) or "done"
            click.echo(f"{outcome} [{time.monotonic() - began:.0f} s]", err=True)


def report(out: Path) -> None:
    """Write the tables and the picture of all cells so far."""
    results = {"cells": [summary_of(path) for path in sorted((out / CELLS).glob("*.json"))]}
    if not results["cells"]:
        raise click.ClickException(f"{out / CELLS} has no cell")
    (out / "goodput.json").write_text(json.dumps(results) + "\n")
    (out / "goodput.md").write_text(markdown(results))
    for suffix in ("svg", "png"):
        plot(results, out / f"goodput.{suffix}")
    click.echo(markdown(results))
    if any(each["failures"] for each in results["cells"]):
        raise click.ClickException(f"a system has failed, as the report says. Its log is in {out / CELLS}")


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--setting", "names", type=click.Choice(list(settings())), multiple=True, help="Measure only these.")
@click.option("--system", "keys", type=click.Choice(list(SYSTEMS)), multiple=True, help="Measure only these.")
@click.option("--again", is_flag=True, help="Also measure the cells that are done, as after a change of the library.")
@click.option(
    "--kills",
    type=click.IntRange(1),
    default=3,
    help="Minutes of a row with a kill each minute. With 1, only the row without kills is reported.",
)
@click.option("--seed", default=0, help="Of the schedules.")
@click.option("--torchft", type=PATH, default=".venv-torchft/bin/python", help="A Python that has torchft.")
@click.option("--dlrover", type=PATH, default=".venv-dlrover/bin/python", help="A Python that has DLRover.")
@click.option("--smoke", is_flag=True, help="Only see that it runs: a tiny model, for seconds.")
@click.option("--redo", is_flag=True, help="Run nothing: analyse and plot the cells again.")
@click.option("--out", type=PATH, help="Folder of the results.  [default: out/bench, or out/smoke]")
@click.option("--in-namespace", is_flag=True, hidden=True)
def main(
    names: tuple[str, ...],
    keys: tuple[str, ...],
    again: bool,
    kills: int,
    seed: int,
    torchft: Path,
    dlrover: Path,
    smoke: bool,
    redo: bool,
    out: Path | None,
    in_namespace: bool,
) -> None:
    out = out or Path("out/smoke" if smoke else "out/bench")
    if redo:
        return report(out)
    if not in_namespace:
        enter_namespaces()
    for number in (signal.SIGTERM, signal.SIGHUP):  # as Ctrl-C, which ends the jobs that run
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    (out / CELLS).mkdir(parents=True, exist_ok=True)
    pythons = {"torchft": torchft.absolute(), "dlrover": dlrover.absolute()}
    launchers: set[str] = {SYSTEMS[key].launcher for key in keys or SYSTEMS}
    versions = {peer: version_of(peer, python) for peer, python in pythons.items() if peer in launchers}
    for name, full in settings(kills=kills, seed=seed).items():
        setting = tiny(full) if smoke else full
        wanted = [
            key
            for key, system in SYSTEMS.items()
            if (key in keys if keys else is_usual(system, name))
            and (system.shards or not setting.work.sharded)
            and versions.get(system.launcher, "built in")
            and (again or not is_done(out / CELLS / f"{name}.{key}.json", setting))
        ]
        if wanted and (name in names or not names):
            try:
                measure(name, setting, wanted, pythons, versions, out / CELLS)
            except RunError as error:
                raise click.ClickException(f"the plain script has failed: {error}; see {out / CELLS}") from None
    return report(out)


if __name__ == "__main__":
    main()
