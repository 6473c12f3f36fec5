"""Publishes new results: `python -m bench.publish`.

Each benchmark writes out/bench/NAME.md. This command copies the new ones to bench/results/, from where the manual
includes them, and writes the figures of the README. So each figure stands in one place, and nobody types it.
"""

import json
import re
import shutil
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from bench import HARDWARE
from bench.goodput.report import EACH_MINUTE, NO_KILL, Row, rows_of
from bench.goodput.settings import settings
from bench.goodput.systems import SYSTEMS

RESULTS = Path("bench/results")
PICTURES = Path("docs/pictures/measured")
README = Path("README.md")
PAGE = "docs/reference/performance.md"
BEGIN, END = "<!-- written by `python -m bench.publish` -->\n", "<!-- end -->"
LINE = 110
PROVENANCE = {"date": re.compile(r"\d{4}-\d\d-\d\d"), "command": re.compile(r"`[^`]+ [^`]+`"), "hardware": HARDWARE}
USUAL_STEP = 50
"""From so many milliseconds on, a step is no short one."""


def lacks(result: str) -> list[str]:
    """Which of date, command and hardware the first paragraph of a result does not name."""
    head = " ".join(result.partition("\n\n")[0].split())
    return [name for name, pattern in PROVENANCE.items() if not pattern.search(head)]


def column(result: str, title: str) -> list[float]:
    """The first number in each cell of the column whose title begins so. Raises ValueError if there is none."""
    for block in result.split("\n\n"):
        header, *rows = ([cell.strip() for cell in line.split("|")] for line in block.splitlines() or [""])
        for place, cell in enumerate(header):
            if place and cell.startswith(title):
                return [float(row[place].split()[0]) for row in rows[1:]]
    raise ValueError(f"a result has no column {title!r}")


def headline(goodput: Mapping[str, Any]) -> str:
    """The result of `bench.goodput` in words. Raises ValueError for a run that does not support it."""
    cells = goodput.get("cells", [])
    rows = list(rows_of({"cells": cells}))
    if (
        not rows
        or any(cell["failures"] for cell in cells)
        or not all(row.best("peer") and row.best("coxless") for row in rows)
    ):
        raise ValueError("a system is missing from the goodput, or has failed: run python -m bench.goodput again")
    if smoke := [row.setting for row in rows if row.setting not in {each.title for each in settings().values()}]:
        raise ValueError(f"the goodput of {smoke[0]} is that of a smoke test")
    usual = [row for row in rows if row.kills in (NO_KILL, EACH_MINUTE)]
    shown = [row for row in usual if row.kills == EACH_MINUTE] or rows

    def shares(among: list[Row], keys: list[str]) -> str:
        found = {key: [100 * row.goodput[key][0] for row in among if key in row.goodput] for key in keys}
        ends = {key: dict.fromkeys(f"{pick(each):.0f}" for pick in (min, max)) for key, each in found.items() if each}
        names = {key: re.sub(", (.*)", r" (\1)", SYSTEMS[key].title) for key in ends}
        return ", ".join(f"{names[key]} {' to '.join(each)} %" for key, each in ends.items())

    calm = shares([row for row in usual if row.kills == NO_KILL], ["track", "elastic", "data_parallel"])
    return (
        f"[Goodput]({PAGE}#goodput) with {shown[0].kills}, as a share of the undisturbed script's: "
        f"{shares(shown, [key for key, system in SYSTEMS.items() if system.side != 'what-if'])}. "
        + (f"Without kills: {calm}. " if calm else "")
        + f"That is for {'; '.join(row.setting for row in shown)}, on {cells[0]['machine'].partition(' (')[0]}."
        + " Figures above 100 % show the machine's noise."
        * any(value > 1 for row in usual for value, _, _ in row.goodput.values())
    )


def advance(result: str) -> str:
    ranks, ratios = column(result, "ranks"), column(result, "times the raw floor")
    commands = re.search(r"^\| coxless \| ([\d.]+) \|", result, re.MULTILINE)
    if commands is None:
        raise ValueError("the commands of an advance are not counted: run python -m bench.advance in full")
    return (
        f"[Agreeing on a step]({PAGE}#one-advance) takes {float(commands[1]):.1f} store commands per rank, and "
        f"{min(ratios):.1f} to {max(ratios):.1f} times as long as the simplest barrier over a store "
        f"({min(ranks):.0f} to {max(ranks):.0f} ranks on one machine)."
    )


def savepoints(result: str) -> str:
    rows = zip(*(column(result, title) for title in ("unmodified", "times as long", "savepoints")), strict=True)
    tracked = [(step, ratio) for step, ratio, taken in rows if taken]
    short, usual = ([each for each in tracked if (each[0] >= USUAL_STEP) is long] for long in (False, True))
    if not (short and usual):
        raise ValueError("rows of the savepoints are missing: run python -m bench.recovery.savepoints in full")
    kills = column(result, "beyond the set-up")
    return (
        f"[With savepoints]({PAGE}#savepoints), training takes up to {max(ratio for _, ratio in usual):.2f} times "
        f"as long at steps of {min(usual)[0]:.0f} ms or more, and {max(ratio for _, ratio in short):.2f} times at "
        f"{min(short)[0]:.0f} ms. With `--standby` a kill costs {min(kills):.1f} to {max(kills):.1f} s, besides the "
        f"script's set-up and the repeated steps (up to {max(column(result, 'state')):.0f} MiB of state)."
    )


def readme(new: Mapping[str, Path]) -> str:
    """The README with its figures between the markers: from these files, and otherwise from the published ones."""

    def read(name: str) -> str:
        return new.get(name, RESULTS / name).read_text(encoding="utf-8")

    before, _, rest = README.read_text(encoding="utf-8").partition(BEGIN)
    if END not in rest:
        raise ValueError(f"{README} lacks the markers {BEGIN.strip()} and {END}")
    items = (
        savepoints(read("savepoints.md")),
        headline(json.loads(read("goodput.json"))),
        advance(read("advance.md")),
    )
    lines = (textwrap.fill(f"- {item}", LINE, subsequent_indent="  ", break_on_hyphens=False) for item in items)
    return before + BEGIN + "".join(f"{line}\n" for line in lines) + rest[rest.index(END) :]


@click.command(help=__doc__)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("out/bench"),
    show_default=True,
    help="Folder with new results. What was not measured again stays as it is.",
)
def main(out: Path) -> None:
    published = [path for folder in (RESULTS, PICTURES) for path in sorted(folder.glob("*.*"))]
    new = {path: out / path.name for path in published if (out / path.name).exists()}
    try:
        for source in new.values():
            if source.suffix == ".md" and (missing := lacks(source.read_text(encoding="utf-8"))):
                raise ValueError(f"{source} names no {' and no '.join(missing)}")
        text = readme({source.name: source for source in new.values()})
    except (ValueError, FileNotFoundError) as error:
        raise click.ClickException(f"{error}. Nothing is published") from None
    for target, source in new.items():
        shutil.copyfile(source, target)
    README.write_text(text, encoding="utf-8")
    click.echo(f"new: {', '.join(path.name for path in new) or 'nothing'}")


if __name__ == "__main__":
    main()
