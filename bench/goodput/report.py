"""The cells as Markdown."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from bench.goodput.estimates import Estimate, Interval, ratio
from bench.goodput.settings import MINUTE, STRESS, settings
from bench.goodput.systems import SYSTEMS

Cell = Mapping[str, Any]
"""What `bench.goodput.analysis.summarize` returns."""

NO_KILL, EACH_MINUTE = "no kill", "a kill each minute"


class Row(NamedTuple):
    setting: str
    """Its title."""
    kills: str
    goodput: dict[str, Interval]
    """By system."""

    @property
    def title(self) -> str:
        return f"{self.setting}, {self.kills}"

    def best(self, side: str) -> str | None:
        keys = [key for key in self.goodput if SYSTEMS[key].side == side]
        return max(keys, key=lambda key: self.goodput[key][0], default=None)

    def verdict(self) -> str:
        """Whether the best of coxless is ahead of the best peer."""
        ours, theirs = self.best("coxless"), self.best("peer")
        if ours is None or theirs is None:
            return "not compared"
        ahead = self.goodput[ours][0] > self.goodput[theirs][0]
        (_, low, _), (_, _, high) = (self.goodput[key] for key in ((ours, theirs) if ahead else (theirs, ours)))
        doubt = (
            ", without an interval" if low is None or high is None else "" if low > high else ", within the intervals"
        )
        return ("yes" if ahead else "no") + doubt


def measured(results: Mapping[str, Any], setting: str | None = None) -> list[Cell]:
    """The cells that have figures, in the order of the settings and the systems."""
    cells = [cell for cell in results["cells"] if not cell["failures"] and setting in (None, cell["setting"])]
    return sorted(cells, key=lambda cell: ([*settings()].index(cell["setting"]), [*SYSTEMS].index(cell["system"])))


def rows_of(results: Mapping[str, Any]) -> Iterator[Row]:
    for setting in settings():
        if cells := measured(results, setting):
            title, gap = cells[0]["title"], cells[0]["gap"]
            if calm := {cell["system"]: cell["without_kills"] for cell in cells if "without_kills" in cell}:
                yield Row(title, NO_KILL, calm)
            kills = EACH_MINUTE if gap == MINUTE else f"a kill each {gap:.0f} s"
            yield Row(title, kills, {cell["system"]: cell["with_kills"] for cell in cells})


def spread(interval: Interval, *, digits: int = 2, times: float = 1) -> str:
    value, low, high = (None if number is None else f"{number * times:.{digits}f}" for number in interval)
    return f"{value}" if low is None else f"{value} ({low} to {high})"


def _table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    return ["\n".join(f"| {' | '.join(cells)} |" for cells in (head, ["---"] * len(head), *rows))] if rows else []


def _goodput(results: Mapping[str, Any]) -> list[str]:
    """The settings but the stress, which has a table of its own."""
    rows = list(rows_of({"cells": [cell for cell in results["cells"] if cell["setting"] != STRESS]}))
    keys = [key for key in SYSTEMS if any(key in row.goodput for row in rows)]

    def text(row: Row, key: str) -> str:
        return spread(row.goodput[key], digits=1, times=100) if key in row.goodput else "-"

    head = ["goodput, %", *(SYSTEMS[key].title for key in keys), "is coxless ahead?"]
    return _table(head, [[row.title, *(text(row, key) for key in keys), row.verdict()] for row in rows])


def _stress(results: Mapping[str, Any]) -> list[str]:
    if not (cells := measured(results, STRESS)):
        return []
    lost = {cell["system"]: Estimate(*cell["lost"]) for cell in cells}
    rows = [
        [
            SYSTEMS[cell["system"]].title,
            spread(cell["with_kills"], digits=1, times=100),
            spread(lost[cell["system"]].interval()),
            f"{cell['step_seconds']:.3f}",
            f"{cell['longest_pause_seconds']:.1f}",
            f"{cell['back_seconds']:.1f}",
        ]
        for cell in cells
    ]
    (row,) = rows_of({"cells": cells})
    head = "goodput, %", "seconds lost per failure", "undisturbed step, s", "longest pause, s", "rank is back after, s"
    note = f"The stress has {cells[0]['kills']} kills, and its last two columns are medians. Is coxless ahead? "
    note += f"{row.verdict().capitalize()}."
    best = min((key for key in lost if SYSTEMS[key].side == "peer"), key=lambda key: lost[key].value, default=None)
    if best is not None and "data_parallel" in lost:
        times = ratio(lost["data_parallel"], lost[best])
        note += (
            f' Per failure, "{SYSTEMS["data_parallel"].title}" loses {spread(times)} times as much as the best peer, '
            f'"{SYSTEMS[best].title}".'
        )
    return [*_table([row.title, *head], rows), note]


def _saves(results: Mapping[str, Any]) -> list[str]:
    rows = [
        [
            f"{SYSTEMS[cell['system']].title}: {cell['title']}{', stress' * (cell['setting'] == STRESS)}",
            f"{cell['plain_step_seconds']:.2f}",
            " and ".join(map(str, cell["saves"])),
            "{seconds:.2f} s, every {every}".format(**cell["checkpoints"]) if cell["checkpoints"] else "",
            f"{cell['back_seconds']:.1f}",
        ]
        for cell in measured(results)
        if cell["saves"]
    ]
    head = "plain step, s", "saves without and with kills", "a checkpoint's cost, and best interval in steps"
    return _table(["", *head, "rank is back after, s"], rows)


def _notes(results: Mapping[str, Any]) -> Iterator[str]:
    for cell in results["cells"]:
        name = f'"{SYSTEMS[cell["system"]].title}" in `{cell["setting"]}`'
        if cell["failures"]:
            yield f"{name} has **failed**: {'; '.join(cell['failures'])}."
        if cell.get("disturbed"):
            yield f"{name} was **disturbed**: {'; '.join(cell['disturbed'])}."
        if cell.get("overdue"):
            yield f"{name} was not back in time after {cell['overdue']} of the kills, so the next one waited."


def markdown(results: Mapping[str, Any]) -> str:
    def all_of(name: str) -> list[str]:
        return sorted({cell[name] for cell in results["cells"] if cell[name]})

    head = (
        f"Measured on {' and '.join(all_of('date'))} with `python -m bench.goodput` on "
        f"{', '.join([' and on '.join(all_of('machine')), *all_of('version')])}."
    )
    if cells := measured(results):
        work = cells[0]["work"]
        head += (
            f" {work['ranks']} ranks, in whose steps {work['batch'] * work['sample_seconds']:g} s of sleep stand for "
            "the accelerator. Brackets hold 95 % intervals."
        )
    if minutes := [cell["kills"] for cell in cells if cell["setting"] != STRESS]:
        head += f" Kills measured for each figure of the first table: {min(minutes)} or more."
    parts = [head, *_goodput(results), *_stress(results), *_saves(results), *_notes(results)]
    return "\n\n".join(part if part.startswith("|") else textwrap.fill(part, 110) for part in parts) + "\n"
