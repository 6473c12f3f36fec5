"""Publishes new results: `python -m bench.publish`.

Each benchmark writes out/bench/NAME.md. This command copies the new ones to bench/results/, and writes the figures
of the README. `make pages` then puts them into the manual. So nobody types a figure. Commit your code before you
measure, since a result names its commit.

A result is copied only if bench/results/ has a file of its name. To add a benchmark, let it write out/bench/NAME.md,
beginning with `bench.provenance`, and copy that file to bench/results/ once. Then describe its method in
bench/README.md, link the result there, and run `make pages`.
"""

import json
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from bench import HARDWARE
from bench.goodput.plot import plot
from bench.goodput.report import headline, markdown
from bench.goodput.settings import settings

RESULTS = Path("bench/results")
PICTURES = Path("docs/pictures/measured")
README = Path("README.md")
PAGE = "docs/reference/performance.md"
BEGIN, END = "<!-- written by `python -m bench.publish` -->\n", "<!-- end -->"
PROVENANCE = {"date": re.compile(r"\d{4}-\d\d-\d\d"), "command": re.compile(r"`[^`]+ [^`]+`"), "hardware": HARDWARE}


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


def goodput(new: Path | None = None) -> dict[str, Any]:
    """The published cells, with those of this file. Raises ValueError if those cannot be published.

    A setting that was measured again is replaced whole, since only the systems of one run can be compared.
    """
    cells = json.loads(new.read_bytes())["cells"] if new else []
    for cell in cells:
        if cell["failures"]:
            raise ValueError(f"{cell['system']} has failed in {cell['setting']}: run python -m bench.goodput again")
        if cell["title"] != settings()[cell["setting"]].title:
            raise ValueError(f"the goodput of {cell['title']} is that of a smoke test")
    again, published = {cell["setting"] for cell in cells}, json.loads((RESULTS / "goodput.json").read_bytes())
    return {"cells": [cell for cell in published["cells"] if cell["setting"] not in again] + cells}


def readme(results: Mapping[str, Any]) -> str:
    """The README, with the figures of this goodput between its markers."""
    before, _, rest = README.read_text(encoding="utf-8").partition(BEGIN)
    if END not in rest:
        raise ValueError(f"{README} lacks the markers {BEGIN.strip()} and {END}")
    return f"{before}{BEGIN}{headline(results, f'{PAGE}#goodput')}\n{rest[rest.index(END) :]}"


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
        results = goodput(new.get(RESULTS / "goodput.json"))
        text = readme(results)
    except (ValueError, FileNotFoundError) as error:
        raise click.ClickException(f"{error}. Nothing is published") from None
    for target, source in new.items():
        shutil.copyfile(source, target)
    (RESULTS / "goodput.json").write_text(json.dumps(results) + "\n", encoding="utf-8")
    (RESULTS / "goodput.md").write_text(markdown(results), encoding="utf-8")
    if (picture := PICTURES / "goodput.svg") in new:
        plot(results, picture)
    README.write_text(text, encoding="utf-8")
    click.echo(f"new: {', '.join(path.name for path in new) or 'nothing'}")


if __name__ == "__main__":
    main()
