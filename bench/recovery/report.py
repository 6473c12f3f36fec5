"""The tables: each figure beside its target."""

import statistics
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from bench.recovery.cases import APIS, RANKS, STEP, TINY, Case, size_title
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


class Target(NamedTuple):
    """The median of the values is to be at most `bound` times the yardstick."""

    title: str
    values: Sequence[float]
    unit: str
    bound: float
    yardstick: float = 1.0
    yardstick_name: str = ""
    """Empty: the bound is in the unit of the values."""

    @property
    def ratio(self) -> float:
        return statistics.median(self.values) / self.yardstick

    @property
    def met(self) -> bool:
        return self.ratio <= self.bound

    def cells(self) -> list[str]:
        measured, verdict = spread(self.values, self.unit), "met" if self.met else "**missed**"
        if not self.yardstick_name:
            return [self.title, measured, "", f"{self.bound:.3g} {self.unit}", verdict]
        return [self.title, measured, f"{self.ratio:.2f} x {self.yardstick_name}", f"{self.bound:g} x", verdict]


def spread(values: Sequence[float], unit: str = "") -> str:
    """The median, and the range if there are several values."""
    digits = {"MiB": 0, "%": 2}.get(unit, 3)
    median, least, most = (f"{pick(values):.{digits}f}" for pick in (statistics.median, min, max))
    return f"{median} {unit}".strip() + (f" ({least} to {most})" if len(values) > 1 else "")


def targets(results: Results, case: Case) -> Iterator[Target]:
    """Those for which both the figure and its yardstick have been measured."""
    figures, tiny = results.cases[case], results.cases.get(case._replace(mib=TINY), {})
    floor = statistics.median(results.floors[case.mib])
    variants = {"": "", "_net": ", without the set-up"} if case.api == "elastic" else {"": ""}
    if "death" in figures:
        for suffix, words in variants.items() if tiny else ():
            name = f"death{suffix}"
            yield Target(f"a death{words}", figures[name], "s", 1.5, statistics.median(tiny[name]), "tiny")
        for suffix, words in variants.items():
            bound = 1.5 if case.kind == "adam" else 0.5
            yield Target(f"a return{words}", figures[f"return{suffix}"], "s", bound, floor, "floor")
        for side in ("source", "joiner"):
            yield Target(f"extra memory, {side}", figures[f"{side}_mib"], "MiB", max(64, case.mib / 10))
    if "check_share" in figures:
        yield Target("checks, share of the time", figures["check_share"], "%", 1)
        yield Target("checks, longest stall", figures["check_stall"], "s", 0.25, floor, "floor")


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
        f"{results.heading}: {RANKS} ranks, whose steps sleep {STEP:g} s. Medians over the kills, with their range. "
        "In every job the ranks ended with equal weights and moments."
    ]
    if results.floors:
        floors = (f"{size_title(mib)} in {spread(seconds, 's')}" for mib, seconds in results.floors.items())
        parts.append(f"The floor: Gloo alone moves {', and '.join(floors)}.")
    for api, name in APIS.items():
        cases = [case for case in results.cases if case.api == api]
        rows = [[case.title, *each.cells()] for case in cases if case.mib != TINY for each in targets(results, case)]
        parts += _table([f"`{name}`", "", "measured", "ratio", "target: at most", ""], rows)
        columns = [results.cases[case] for case in cases]
        rows = [[title, *_cells(columns, key, spread)] for key, title in PARTS.items()]
        rows.append(["kills", *_cells(columns, "death", lambda values: str(len(values)))])
        parts += _table([f"`{name}`, seconds", *(case.title for case in cases)], rows if cases else [])
    if results.restarts.keys() == {"cold", "warm"}:
        cold, warm = results.restarts["cold"], results.restarts["warm"]
        target = Target("from the standby", warm, "s", 0.25, statistics.median(cold), "cold")
        header = ["SIGKILL to taking part, `transformers`", "measured", "ratio", "target: at most", ""]
        parts += _table(header, [["cold", spread(cold, "s"), "", "", ""], target.cells()])
    return "\n\n".join(parts) + "\n"


def _cells(columns: list[Figures], key: str, show: Callable[[list[float]], str]) -> list[str]:
    return [show(figures[key]) if key in figures else "-" for figures in columns]


def _table(header: list[str], rows: list[list[str]]) -> list[str]:
    lines = [header, ["---"] * len(header), *rows]
    return ["\n".join(f"| {' | '.join(line)} |" for line in lines)] if rows else []
