"""Checks and prints the claims that the demos make about their runs."""

import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console
from rich.table import Table

from coxless_traces.validate.verdict import validate


@dataclass(frozen=True)
class Check:
    """One row of a demo's result table: a statement about the run, whether it is true, and the evidence for it."""

    claim: str
    holds: bool
    shown: str


def show(checks: Iterable[Check], console: Console) -> bool:
    """Print a table of the checks, and return whether all hold."""
    table = Table("", "", "", title="Verdict", show_header=False)
    good = True
    for check in checks:
        table.add_row("[green]yes[/]" if check.holds else "[red]NO[/]", check.claim, check.shown)
        good &= check.holds
    console.print(table)
    return good


def recorded(folder: Path) -> Check:
    """Check the store operations recorded in `folder` against the protocol's model, as `coxless validate` does."""
    began = time.perf_counter()
    verdict = validate(folder)
    shown = f"{verdict.explained} of {verdict.lines} lines explained in {time.perf_counter() - began:.1f} s"
    for wrong in [f"{flaw.file}:{flaw.line}: {flaw.what}" for flaw in verdict.flaws[:3]] + list(verdict.broken[:3]):
        shown += f"; {wrong}"
    if not verdict.holds:
        shown += f"; coxless validate {folder} says more"
    return Check("the model could have done what was recorded", verdict.holds, shown)
