"""Writes docs/reference/measured.md from the results of the benchmarks: `python -m bench.publish`.

Each benchmark writes its results to out/bench/NAME.md. This command copies them to bench/results/, where the last
results of every benchmark are kept, and puts the page together. So a number and its date stand in one place, and
nobody types them. The README's sentence on the goodput is written here, too.
"""

import json
import shutil
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import click

PAGE = Path("docs/reference/measured.md")
RESULTS = Path("bench/results")
PICTURES = Path("docs/pictures/measured")
OTHER_FILES = {"advance.svg": PICTURES, "goodput.svg": PICTURES, "goodput.json": RESULTS, "recovery.json": RESULTS}
README = Path("README.md")
BEGIN, END = "<!-- written by `python -m bench.publish` -->\n", "<!-- end -->"
LINE = 110


class Section(NamedTuple):
    """A part of the page: a heading, a sentence that links to the explanation, and the names of the results."""

    heading: str
    text: str
    names: tuple[str, ...]


SECTIONS = (
    Section(
        "Goodput under failures",
        "`python -m bench.goodput` measures it. [benchmarks.md](benchmarks.md#goodput) says how.\n\n"
        "![goodput and the time lost per failure, for each system](../pictures/measured/goodput.svg)",
        ("goodput",),
    ),
    Section(
        "Goodput at scale, predicted",
        "`python -m bench.scale.goodput` predicts it, from [these assumptions](../explanation/scale.md#goodput).",
        ("goodput_at_scale",),
    ),
    Section(
        "Recovery from a crash",
        "`python -m bench.recovery` measures it. [benchmarks.md](benchmarks.md#recovery) explains the rows.",
        ("recovery",),
    ),
    Section(
        "One advance",
        "`make bench` measures it. [benchmarks.md](benchmarks.md) explains the rows.\n\n"
        "![latency over the number of ranks](../pictures/measured/advance.svg)",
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


def headline(goodput: Mapping[str, Any]) -> str:
    """The result of `bench.goodput` in words. Raises ValueError for a run that does not support it."""
    systems = goodput["systems"]
    if not goodput["verdict"] or goodput["missing"] or not {"torchrun", "torchft_tuned"} <= systems.keys():
        raise ValueError("a system is missing from the goodput, or has failed: run python -m bench.goodput in full")
    lost = {key: f"{system['lost_per_failure'][0]:.1f} s" for key, system in systems.items()}
    others = {
        "coxless_cold": "without the standby",
        "coxless_elastic": "with `coxless.elastic` and the standby",
        "torchft_tuned": "with torchft at tuned timeouts",
        "torchft": "with its defaults",
        "torchrun": "with torchrun and checkpoints",
    }
    cores = goodput["machine"].partition(" (")[0]
    return _wrapped(
        f"With {goodput['ranks']} ranks and {goodput['state_mib']} MiB of state on {cores}, "
        f"a killed rank cost `DataParallel` under `coxless run --standby` {lost['coxless']} of training. It cost "
        f"{', '.join(f'{lost[key]} {words}' for key, words in others.items() if key in lost)} "
        "([intervals and plot](docs/reference/measured.md#goodput-under-failures))."
    )


def readme(results: Path = RESULTS) -> str:
    """The README, with the headline between its markers."""
    before, _, rest = README.read_text(encoding="utf-8").partition(BEGIN)
    sentence = headline(json.loads((results / "goodput.json").read_text(encoding="utf-8")))
    return f"{before}{BEGIN}{sentence}\n{rest[rest.index(END) :]}"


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
    try:
        README.write_text(readme(out if "goodput" in new else RESULTS), encoding="utf-8")
    except (ValueError, FileNotFoundError) as error:
        raise click.ClickException(f"{error}. Nothing is published") from None
    for name, folder in ({f"{name}.md": RESULTS for name in new} | OTHER_FILES).items():
        if (out / name).exists():
            shutil.copyfile(out / name, folder / name)
    PAGE.write_text(page(), encoding="utf-8")
    click.echo(f"{PAGE}: new results of {', '.join(new) or 'no benchmark'}")


if __name__ == "__main__":
    main()
