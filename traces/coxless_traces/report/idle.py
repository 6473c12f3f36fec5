"""The iterations in which no update was due: the ranks had left their loop, or waited for a restart."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from coxless_traces.report.lines import Line, RecordedFile
from coxless_traces.report.turns import Iteration, Turn
from coxless_traces.report.waits import Wait


class Idle(NamedTuple):
    """What the files say of such iterations."""

    iterations: set[Iteration]
    restarts: dict[Iteration, Wait]
    """The waits for a rank that was no participant then."""


def idle_of(files: Iterable[RecordedFile], turns: Mapping[tuple[int, int, int], Iterable[Turn]]) -> Idle:
    """Find them. `turns`: those of each process."""
    planned: set[Iteration] = set()
    attempted: set[Iteration] = set()
    failed: set[Iteration] = set()
    awaited: dict[Iteration, list[Wait]] = defaultdict(list)
    iterations: dict[int, Iteration] = {}

    def read(_: int, line: Line) -> None:
        if line["t"] == "vote" and line.get("planned") is True:
            planned.add(iterations[line["k"]])
        elif line["t"] == "vote" and line["flag"] != "j":
            attempted.add(iterations[line["k"]])
        elif line["t"] == "failed":
            failed.add(iterations[line["k"]])
        elif line["t"] == "awaited":
            iteration, rank = iterations[line["k"]], min(map(int, line["ranks"]))
            awaited[iteration].append(Wait(iteration, rank, line["e"] - line["b"], True, line["e"]))

    for file in files:
        iterations = {turn.iteration.number: turn.iteration for turn in turns.get(file.process, ())}
        file.each(read)
    restarts = {each: sorted(waits, key=lambda wait: wait.waited)[len(waits) // 2] for each, waits in awaited.items()}
    return Idle(((planned - attempted) | awaited.keys()) - failed, restarts)
