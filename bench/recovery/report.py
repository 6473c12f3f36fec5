"""The results as tables in Markdown."""

import statistics
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self

from bench.recovery.cases import RANKS, STEP, TINY, Case, size_title
from bench.recovery.figures import Figures


@dataclass
class Results:
    """All that has been measured so far."""

    heading: str
    floors: dict[int, list[float]] = field(default_factory=dict)
    cases: dict[Case, Figures] = field(default_factory=dict)
    restarts: Figures = field(default_factory=dict)

    def as_json(self) -> dict[str, Any]:
        cases = [case._asdict() | {"figures": figures} for case, figures in self.cases.items()]
        return {"heading": self.heading, "floors": self.floors, "cases": cases, "restarts": self.restarts}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Self:
        floors = {int(mib): seconds for mib, seconds in data["floors"].items()}
        cases = {
            Case(*(each[name] for name in Case._fields if name in each)): each["figures"] for each in data["cases"]
        }
        return cls(data["heading"], floors, cases, data["restarts"])


class Cost(NamedTuple):
    """What was measured at each kill, and the yardstick with which its median is compared."""

    title: str
    values: Sequence[float]
    unit: str
    yardstick: float = 1.0
    yardstick_name: str = ""
    """Empty: it is compared with nothing."""

    @property
    def row_title(self) -> str:
        return f"{self.title} ({f'x {self.yardstick_name}' if self.yardstick_name else self.unit})"

    def cell(self) -> str:
        """The median, and its ratio if there is a yardstick."""
        median = statistics.median(self.values)
        text = spread([median], self.unit)
        return f"{text}: {median / self.yardstick:.2f}" if self.yardstick_name else text.removesuffix(f" {self.unit}")


def spread(values: Sequence[float], unit: str = "") -> str:
    """The median, and the range if there are several values."""
    digits = {"MiB": 0, "%": 2}.get(unit, 3)
    median, least, most = (f"{pick(values):.{digits}f}" for pick in (statistics.median, min, max))
    return f"{median} {unit}".strip() + (f" ({least} to {most})" if len(values) > 1 else "")


def costs(results: Results, case: Case) -> Iterator[Cost]:
    """Those for which both the figure and its yardstick have been measured."""
    figures, tiny = results.cases[case], results.cases.get(case._replace(mib=TINY), {})
    floor = statistics.median(results.floors[case.mib])
    if "death" in figures:
        if tiny:
            yield Cost("a death", figures["death"], "s", statistics.median(tiny["death"]), "tiny")
        yield Cost("a return", figures["return"], "s", floor, "floor")
        for side in ("source", "joiner"):
            yield Cost(f"extra memory, {side}", figures[f"{side}_mib"], "MiB")
    if "check_share" in figures:
        yield Cost("checks, share of the time", figures["check_share"], "%")
        yield Cost("checks, longest stall", figures["check_stall"], "s", floor, "floor")


PARTS = {
    "step": "a usual step",
    "next_update": "SIGKILL to the next committed update",
    "failed": "· until the survivors' step had failed",
    "agreed": "· until the next record was agreed",
    "group": "· process group",
    "resumed": "· until the step began again",
    "repeated": "· the repeated step",
    "death": "a death, the repeated step apart",
    "return": "the survivors' stall at a return",
    "transfer": "· the transfer",
    "check_per_kill": "checks of the whole model that follow, for each kill",
}


def markdown(results: Results) -> str:
    parts = [
        f"{results.heading}: {RANKS} ranks, whose steps sleep {STEP:g} s. Each cell has the median over the kills, and "
        "its ratio if the row names a yardstick. In every job the ranks ended with equal weights and moments."
    ]
    cases = [case for case in results.cases if case.mib != TINY]
    columns = [{each.row_title: each.cell() for each in costs(results, case)} for case in cases]
    titles = dict.fromkeys(title for column in columns for title in column)
    rows = [[title, *(column.get(title, "-") for column in columns)] for title in titles]
    parts += _table(["`DataParallel`", *(case.title for case in cases)], rows)
    rows = [[f"floor, {size_title(mib)}", spread(seconds, "s")] for mib, seconds in results.floors.items()]
    rows += [
        [f"a death, {case.title}", spread(figures["death"], "s")]
        for case, figures in results.cases.items()
        if case.mib == TINY and "death" in figures
    ]
    rows += [
        [f"the survivors' pause, {case.title}", spread(figures["next_update"], "s")]
        for case, figures in results.cases.items()
        if case.sockets
    ]
    if results.restarts.keys() == {"cold", "warm"}:
        cold, warm = results.restarts["cold"], results.restarts["warm"]
        restart = Cost("a restart from the standby", warm, "s", statistics.median(cold), "cold")
        rows += [["a cold restart", spread(cold, "s")], [restart.row_title, restart.cell()]]
    return "\n\n".join(parts + _table(["yardsticks and restarts", "median (range)"], rows)) + "\n"


def phases(results: Results) -> str:
    """Where the time of a death and of a return goes: medians over the kills, with their range."""
    columns = list(results.cases.values())
    rows = [[title, *_cells(columns, key, spread)] for key, title in PARTS.items()]
    rows.append(["kills", *_cells(columns, "death", lambda values: str(len(values)))])
    table = _table(["seconds", *(case.title for case in results.cases)], rows if columns else [])
    return "\n\n".join([f"{results.heading}.", *table]) + "\n"


def _cells(columns: list[Figures], key: str, show: Callable[[list[float]], str]) -> list[str]:
    return [show(figures[key]) if key in figures else "-" for figures in columns]


def _table(header: list[str], rows: list[list[str]]) -> list[str]:
    first, *rest = (f"| {' | '.join(line)} |" for line in (header, *rows))
    return ["\n".join([first, "|---" * len(header) + "|", *rest])] if rows else []
