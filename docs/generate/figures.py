"""The headline figures of the README and the manual, from the tables in bench/results."""

import json
import re
import textwrap
from collections.abc import Sequence
from pathlib import Path

from bench.goodput.report import comparison, measured, origin, spread
from bench.goodput.settings import LARGE_STRESS, STRESS
from bench.goodput.systems import DEFAULT
from bench.publish import RESULTS, column

_RESULTS = Path(__file__).resolve().parents[2] / RESULTS
_SAMPLES = {
    "random_mutants": ("launcher and checkpoints", "the tests", 90),
    "random_mutants-core": ("protocol and runtime", "the tests", 95),
    "random_mutants-crew-hypothesis": ("the runtime's core", "the replay alone", 70),
    "random_mutants-protocol-hypothesis": ("protocol", "the replay alone", 90),
}
"""The result of a mutation sample -> the code that is mutated, what judges it, and the target in percent."""


def _read(name: str) -> str:
    return (_RESULTS / name).read_text(encoding="utf-8")


def _tracked(title: str, name: str = "savepoints.md") -> list[float]:
    """A column of a result, without the rows of the control and the decorator."""
    lines = _read(name).splitlines()
    kept = [line for line in lines if "unmodified twice" not in line and "@coxless.elastic" not in line]
    return column("\n".join(kept), title)


def _range(values: Sequence[float], digits: int) -> str:
    return f"{min(values):.{digits}f} to {max(values):.{digits}f}"


def _overhead(name: str) -> str:
    percent = [round(100 * (ratio - 1)) for ratio in _tracked("times as long in all", name)]
    return f"{_range(percent, 0)} % longer with steps of {_range(_tracked('unmodified step', name), 0)} ms"


def overhead() -> str:
    """The README's sentence on the cost without faults."""
    return (
        f"In its first minutes without faults, a script with savepoints takes {_overhead('savepoints.md')},\n"
        f"and {_overhead('steps.md')}."
    )


def summary() -> str:
    """The table that opens the performance page."""
    [cell] = (each for each in measured(json.loads(_read("goodput.json")), STRESS) if each["system"] == DEFAULT)
    barrier = _range(column(_read("advance.md"), "times the torch elastic"), 2)
    percent = spread(cell["with_kills"], digits=0, times=100)
    rows = {
        "Training with savepoints, without faults": f"{_overhead('savepoints.md')}, in the first minutes",
        "The same with very short steps": _overhead("steps.md"),
        "The pause of a savepoint": f"{_range(_tracked('later pauses'), 1)} times a plain copy of the state",
        "A warm restart": f"{_range(_tracked('beyond the set-up'), 1)} s, plus the script's set-up",
        f"[Goodput](#goodput) with a kill every {cell['gap']:.0f} s": f"{percent} %",
        "One iteration of the protocol": f"{barrier} times torch's elastic barrier",
    }
    return "| what | measured |\n|---|---|\n" + "\n".join(f"| {name} | {value} |" for name, value in rows.items())


def goodput() -> str:
    """The systems under frequent kills, with the date and the machine."""
    results = json.loads(_read("goodput.json"))
    cells, large = measured(results, STRESS), measured(results, LARGE_STRESS)
    first, kills = cells[0], min(cell["kills"] for cell in cells)
    setting = (
        f"{first['title']} of state, {first['work']['ranks']} ranks, {kills} kills about {first['gap']:.0f} s apart."
    )
    text = textwrap.fill(f"{origin(cells + large)} {setting}", 110, break_on_hyphens=False)
    return f"{text}\n\n{comparison(cells, large)}"


def mutation() -> str:
    """The table of mutation scores in docs/guarantees.md, each beside its target."""
    rows = ["| mutated code | judged by | caught, % (95 % interval) | target, % |", "|---|---|---|---|"]
    for name, (code, judge, target) in _SAMPLES.items():
        found = re.search(r"([\d.]+) %\*\* \(95 % Wilson interval: (\d+ to \d+) %\)", _read(f"{name}.md"))
        if found is None:
            raise ValueError(f"{name}.md has no score")
        outcome = "met" if float(found[1]) >= target else "**missed**"
        rows.append(f"| {code} | {judge} | {found[1]} ({found[2]}) | {target}, {outcome} |")
    return "\n".join(rows)
