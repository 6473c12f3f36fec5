"""The cells as Markdown."""

import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from bench.goodput.analysis import MILESTONES
from bench.goodput.estimates import Estimate, Interval, ratio
from bench.goodput.settings import MINUTE, STRESS, STRESSES, settings
from bench.goodput.systems import DATA_PARALLEL, DEFAULT, SYSTEMS

Cell = Mapping[str, Any]
"""What `bench.goodput.analysis.summarize` returns."""

NO_KILL, EACH_MINUTE = "no kill", "a kill each minute"
PEERS = ("torchft", "async_save", "dlrover")
_IN_THE_HEADLINE = {
    DATA_PARALLEL: "`DataParallel`",
    DEFAULT: "savepoints",
    "torchft": "tuned torchft",
    "torchft_standby": "tuned torchft and our warm restarts",
    "async_save": "torchrun and `async_save`",
    "dlrover": "DLRover",
}
FEWEST_KILLS = 20
"""What the README's figures need."""
FEWEST_MINUTES = 2
"""The kills that a row with a kill each minute needs for an interval. With fewer it is left out."""


class Row(NamedTuple):
    setting: str
    """Its title."""
    kills: str
    goodput: dict[str, Interval]
    """By system."""

    @property
    def title(self) -> str:
        return f"{self.setting}, {self.kills}"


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
            if killed := {cell["system"]: cell["with_kills"] for cell in cells if has_goodput(cell)}:
                yield Row(title, kills, killed)


def is_late(cell: Cell) -> bool:
    """Whether the system was mostly not back before the next kill, which then struck at its first step."""
    return bool(2 * cell.get("overdue", 0) > cell["kills"])


def has_goodput(cell: Cell) -> bool:
    """Whether the goodput with kills is reported: not for a late system, or for too few kills."""
    return not is_late(cell) and (cell["setting"] in STRESSES or cell["kills"] >= FEWEST_MINUTES)


def spread(interval: Interval, *, digits: int = 2, times: float = 1) -> str:
    value, low, high = (None if number is None else f"{number * times:.{digits}f}" for number in interval)
    return f"{value}" if low is None else f"{value} ({low} to {high})"


def _table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    return ["\n".join(f"| {' | '.join(cells)} |" for cells in (head, ["---"] * len(head), *rows))] if rows else []


def _goodput(results: Mapping[str, Any]) -> list[str]:
    """The settings but the stresses, which have tables of their own."""
    rows = list(rows_of({"cells": [cell for cell in results["cells"] if cell["setting"] not in STRESSES]}))
    keys = [key for key in SYSTEMS if any(key in row.goodput for row in rows)]

    def text(row: Row, key: str) -> str:
        return spread(row.goodput[key], digits=1, times=100) if key in row.goodput else "-"

    head = ["goodput, %", *(SYSTEMS[key].title for key in keys)]
    return _table(head, [[row.title, *(text(row, key) for key in keys)] for row in rows])


def _timelines(cells: Sequence[Cell]) -> list[str]:
    rows = [
        [SYSTEMS[cell["system"]].title, *(f"{times[name]:.2f}" if name in times else "-" for name in MILESTONES)]
        for cell in cells
        if (times := cell.get("timeline"))
    ]
    return _table(["median seconds after SIGKILL", *MILESTONES.values()], rows)


def _stress(results: Mapping[str, Any], setting: str) -> list[str]:
    if not (cells := measured(results, setting)):
        return []
    lost = {cell["system"]: Estimate(*cell["lost"]) for cell in cells if has_goodput(cell)}
    rows = [
        [
            SYSTEMS[cell["system"]].title,
            spread(cell["with_kills"], digits=1, times=100) if has_goodput(cell) else "-",
            spread(lost[cell["system"]].interval()) if has_goodput(cell) else "-",
            f"{cell['step_seconds']:.3f}",
            f"{cell['longest_pause_seconds']:.1f}",
            f"{cell['back_seconds']:.1f}",
        ]
        for cell in cells
    ]
    title = f"{cells[0]['title']}, a kill each {cells[0]['gap']:.0f} s"
    head = "goodput, %", "seconds lost per failure", "undisturbed step, s", "longest pause, s", "rank is back after, s"
    note = f"The stress has {cells[0]['kills']} kills, and its last two columns are medians."
    best = min((key for key in lost if SYSTEMS[key].side == "peer"), key=lambda key: lost[key].value, default=None)
    if best is not None and DEFAULT in lost:
        times = ratio(lost[DEFAULT], lost[best])
        note += (
            f' Per failure, "{SYSTEMS[DEFAULT].title}" loses {spread(times)} times as much as the best peer, '
            f'"{SYSTEMS[best].title}".'
        )
    return [*_table([title, *head], rows), note, *_timelines(cells)]


def _saves(results: Mapping[str, Any]) -> list[str]:
    rows = [
        [
            f"{SYSTEMS[cell['system']].title}: {cell['title']}{', stress' * (cell['setting'] in STRESSES)}",
            f"{cell['plain_step_seconds']:.2f}",
            " and ".join(map(str, cell["saves"])),
            "{seconds:.2f} s, every {every}".format(**cell["checkpoints"]) if cell["checkpoints"] else "",
            f"{cell['back_seconds']:.1f}",
        ]
        for cell in measured(results)
        if cell["saves"] and (cell["setting"] in STRESSES or has_goodput(cell))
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


def origin(cells: Sequence[Cell]) -> str:
    """When, how and where these cells were measured."""

    def all_of(name: str) -> list[str]:
        return sorted({cell[name] for cell in cells if cell[name]})

    return (
        f"Measured on {' and '.join(all_of('date'))} with `python -m bench.goodput` on "
        f"{', '.join([' and on '.join(all_of('machine')), *all_of('version')])}."
    )


def _section(results: Mapping[str, Any]) -> list[str]:
    head = origin(results["cells"])
    if cells := measured(results):
        work = cells[0]["work"]
        head += (
            f" {work['ranks']} ranks, in whose steps {work['batch'] * work['sample_seconds']:g} s of sleep stand for "
            "the accelerator. Brackets hold 95 % intervals."
        )
    if not all(cell.get("logs_loss") for cell in cells):
        head += " These figures were measured without the logged mean loss."
    if minutes := [cell["kills"] for cell in cells if cell["setting"] not in STRESSES and has_goodput(cell)]:
        head += f" Kills measured for each figure with {EACH_MINUTE}: {min(minutes)} or more."
    stresses = (part for setting in STRESSES for part in _stress(results, setting))
    return [head, *stresses, *_goodput(results), *_saves(results), *_notes(results)]


def _joined(parts: Iterable[str]) -> str:
    filled = (part if part.startswith("|") else textwrap.fill(part, 110, break_on_hyphens=False) for part in parts)
    return "\n\n".join(filled) + "\n"


def markdown(results: Mapping[str, Any]) -> str:
    """All figures, the stresses first. Settings share a table only if they share their date, machine and commit."""
    sections: dict[frozenset[tuple[str, str]], list[Cell]] = {}
    for setting in dict.fromkeys([*STRESSES, *settings()]):
        if cells := [cell for cell in results["cells"] if cell["setting"] == setting]:
            sections.setdefault(frozenset((cell["date"], cell["machine"]) for cell in cells), []).extend(cells)
    return _joined(part for cells in sections.values() for part in _section({"cells": cells}))


def headline(results: Mapping[str, Any], page: str) -> str:
    """The README's paragraph on the stress, with a link to its table. Raises ValueError if the cells do not support it.

    Of coxless it has only the systems with default flags.
    """
    cells = {cell["system"]: cell for cell in measured(results, STRESS)}
    if missing := [key for key in (DEFAULT, *PEERS) if key not in cells]:
        wanted = " ".join(f"--system {key}" for key in missing)
        raise ValueError(f"a system is missing, or has failed: run python -m bench.goodput --setting stress {wanted}")
    shown = {key: cells[key] for key in _IN_THE_HEADLINE if key in cells}
    if (kills := min(cell["kills"] for cell in shown.values())) < FEWEST_KILLS:
        raise ValueError(f"the stress has {kills} kills, and its intervals need {FEWEST_KILLS}")
    *others, last = (f"{_rounded(cell)} with {_IN_THE_HEADLINE[key]}" for key, cell in shown.items())
    first = shown[DEFAULT]
    text = (
        f"If one of {first['work']['ranks']} ranks is killed every {first['gap']:.0f} s ({first['title']} of state, "
        f"unlimited restarts), a job keeps this share of its undisturbed training, its [goodput]({page}): "
        f"{', '.join(others)}, and {last}."
    )
    if DATA_PARALLEL not in shown:
        text += " `DataParallel` has not been measured with default flags."
    if not all(cell.get("logs_loss") for cell in shown.values()):
        text += " The loops logged no mean loss."
    return _joined([text])


def _rounded(cell: Cell) -> str:
    if is_late(cell):
        return "no figure (not back between two kills)"
    return f"{100 * cell['with_kills'][0]:.0f} %" + " (disturbed run)" * bool(cell["disturbed"])


def _figures(cell: Cell) -> tuple[str, str]:
    if is_late(cell):
        return "not back between two kills", f"a restart takes {cell['back_seconds']:.1f}"
    return spread(cell["with_kills"], digits=0, times=100), spread(Estimate(*cell["lost"]).interval(), digits=1)


def _with_large_state(cell: Cell | None) -> str:
    return "-" if cell is None else _figures(cell)[0] + ", disturbed run" * bool(cell["disturbed"])


def comparison(cells: Sequence[Cell], large: Sequence[Cell]) -> str:
    """A table of the goodput and the cost of a kill in the stress, with a column for the `large` stress if it ran."""
    head = ["system", "goodput, %", "seconds lost per kill"]
    rows = [
        [SYSTEMS[cell["system"]].title + " (disturbed run)" * bool(cell["disturbed"]), *_figures(cell)]
        for cell in cells
    ]
    if large:
        first, by_system = large[0], {cell["system"]: cell for cell in large}
        head.append(f"goodput, % ({first['title']}, {first['kills']} kills {first['gap']:.0f} s apart)")
        rows = [[*row, _with_large_state(by_system.get(cell["system"]))] for row, cell in zip(rows, cells, strict=True)]
    return "".join(_table(head, rows))
