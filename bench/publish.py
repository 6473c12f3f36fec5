"""Writes docs/reference/measured.md from the results of the benchmarks: `python -m bench.publish`.

Each benchmark writes its results to out/bench/NAME.md. This command copies them to bench/results/, where the last
results of every benchmark are kept, and puts the page together. So a number and its date stand in one place, and
nobody types them.
"""

import shutil
import textwrap
from pathlib import Path
from typing import NamedTuple

import click

PAGE = Path("docs/reference/measured.md")
RESULTS = Path("bench/results")
PICTURES = ("advance.svg",)
LINE = 110


class Section(NamedTuple):
    """A part of the page: a heading, a sentence that links to the explanation, and the names of the results."""

    heading: str
    text: str
    names: tuple[str, ...]


SECTIONS = (
    Section(
        "One advance",
        "`make bench` measures it. [benchmarks.md](benchmarks.md) explains the rows.\n\n"
        "![latency over the number of ranks](../pictures/advance.svg)",
        ("advance",),
    ),
    Section(
        "An iteration on etcd",
        "[Choose a store](../how-to/choose-a-store.md#what-an-etcd-costs) says what follows from it.",
        ("etcd",),
    ),
    Section(
        "One advance beside torchft",
        "The commands are in [benchmarks.md](benchmarks.md#beside-torchft). First without torchft's log, then with it.",
        ("advance_torchft", "advance_torchft_logging"),
    ),
    Section(
        "Recovery from a crash",
        "Seconds from SIGKILL on. [benchmarks.md](benchmarks.md#recovery) explains the parts.",
        ("recovery", "recovery_torchft"),
    ),
    Section(
        "A training step beside DistributedDataParallel",
        "`python -m bench.training` measures it. The memory is the peak of one rank.",
        ("training",),
    ),
    Section(
        "An elastic script beside the unmodified one",
        "`python -m bench.elastic` measures it. [benchmarks.md](benchmarks.md#an-elastic-script) explains the tables.",
        ("elastic",),
    ),
    Section("Loading data beside a DataLoader", "`python -m bench.loading` measures it.", ("loading",)),
    Section(
        "Versions of torch and Python",
        "[running.md](running.md#which-torch) says what older versions lack.",
        ("versions",),
    ),
    Section("Start-up", "From the first `join` until every rank has iteration 1.", ("startup",)),
    Section(
        "Thousands of ranks",
        "`python -m bench.scale` predicts it. [scale.md](../explanation/scale.md) says what follows from it.",
        ("scale",),
    ),
    Section(
        "Predicted and measured",
        "`python -m bench.scale.calibration` compares an advance with what the simulation predicts. "
        "[scale.md](../explanation/scale.md#how-far-to-trust-it) explains the columns.",
        ("calibration",),
    ),
    Section(
        "What a command costs a store", "`python -m bench.scale.service` measures it, for the simulation.", ("costs",)
    ),
    Section("The checker", "`make bench-model` measures it.", ("model",)),
    Section(
        "Verified bounds",
        "`coxless verify > out/bench/verify.md` searches them. [model.md](../explanation/model.md) explains the terms.",
        ("verify",),
    ),
    Section("The proof", "See [proof.md](../explanation/proof.md).", ("proof",)),
    Section("The simulation", "See [simulation.md](../explanation/simulation.md).", ("simulation", "guided")),
    Section("The soak", "A long run under faults: see [soak.md](../explanation/soak.md).", ("soak",)),
    Section(
        "Cuts at every point of a short run",
        "One cut in each run: see [soak.md](../explanation/soak.md#every-point-of-a-short-run).",
        ("cut_points",),
    ),
    Section("Faults that the tests notice", "See [Add a fault](../how-to/add-a-fault.md).", ("faults",)),
    Section("Transitions that were replayed", "See [conformance.md](../explanation/conformance.md).", ("cover",)),
    Section(
        "Random steps, and steps that are new",
        "`python -m tests.traces.fuzz.compare > out/bench/fuzz.md` measures it. "
        "[fuzz.md](../how-to/fuzz.md#why-by-chance) says what follows from it.",
        ("fuzz",),
    ),
    Section(
        "Validation of recordings",
        "See [conformance.md](../explanation/conformance.md).",
        ("validation", "validation_growth"),
    ),
    Section("The cost of recording", "See [conformance.md](../explanation/conformance.md).", ("recording",)),
)
INTRODUCTION = """<!-- Written by `python -m bench.publish`. Do not edit. -->
# Measured

These are the last results of all benchmarks and long test runs, each with its date."""


def page(results: Path = RESULTS) -> str:
    """The whole page. Raises FileNotFoundError where the results of a section are missing."""
    parts = [INTRODUCTION]
    for section in SECTIONS:
        parts += [f"## {section.heading}", section.text]
        parts += [(results / f"{name}.md").read_text(encoding="utf-8").strip() for name in section.names]
    return "\n\n".join(map(_wrapped, parts)) + "\n"


def _wrapped(text: str) -> str:
    """The text with long lines wrapped, except in tables and code."""
    lines = []
    for line in text.split("\n"):
        indent = "  " if line.startswith("- ") else ""
        whole = len(line) <= LINE or line.startswith(("|", "    "))
        lines += [line] if whole else textwrap.wrap(line, LINE, subsequent_indent=indent, break_on_hyphens=False)
    return "\n".join(lines)


@click.command(help=__doc__)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("out/bench"),
    show_default=True,
    help="Folder with new results. What was not measured again stays as it is.",
)
def main(out: Path) -> None:
    new = [name for section in SECTIONS for name in section.names if (out / f"{name}.md").exists()]
    for name in new:
        shutil.copyfile(out / f"{name}.md", RESULTS / f"{name}.md")
    for name in PICTURES:
        if (out / name).exists():
            shutil.copyfile(out / name, PAGE.parents[1] / "pictures" / name)
    PAGE.write_text(page(), encoding="utf-8")
    click.echo(f"{PAGE}: new results of {', '.join(new) or 'no benchmark'}")


if __name__ == "__main__":
    main()
