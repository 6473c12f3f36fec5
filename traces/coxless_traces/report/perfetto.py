"""A recorded run in the trace-event format, which https://ui.perfetto.dev and other viewers read."""

from collections.abc import Iterator
from typing import Any

from coxless_traces.report.lines import Line, RecordedFile
from coxless_traces.report.run import Run
from coxless_traces.report.turns import Decided, averaged_of, turns_of

Event = dict[str, Any]

CREW = 0
"""The first lane. Each process of a rank has one of the next ones."""
ABOVE, BELOW = 1, 2
"""The rows of a lane."""


def trace_events(run: Run) -> dict[str, Any]:
    """The whole run. Times are in µs from its beginning."""
    events = [*_of_the_crew(run)]
    ranks = sorted((file for file in run.files if file.kind == "rank"), key=lambda file: (file.rank, file.name))
    for lane, file in enumerate(ranks, start=CREW + 1):
        events += _of_a_process(run, file, lane)
    return {"traceEvents": events, "displayTimeUnit": "ms"}


def _of_the_crew(run: Run) -> Iterator[Event]:
    yield from _names(CREW, "crew", "recoveries", "what happened")
    ends = [0]
    """When the last recovery of each row ended. A rank can come while the others still recover from something else."""
    for recovery in sorted((each for each in run.recoveries if each.parts), key=lambda each: each.parts[0].began):
        began, ended = recovery.parts[0].began, recovery.parts[-1].ended
        place = next((place for place, end in enumerate(ends) if end <= began), len(ends))
        row = BELOW + place if place else ABOVE
        if place == len(ends):
            yield _row(CREW, row, "recoveries meanwhile")
        ends[place : place + 1] = [ended]
        name = f"{recovery.why}: iteration {recovery.iteration.number} begins with {len(recovery.ranks)} ranks"
        yield _slice(run, CREW, row, run.worded(name), began, ended)
        for part in recovery.parts:
            yield _slice(run, CREW, row, part.name, part.began, part.ended)
    for mark in run.marks:
        yield {"ph": "i", "s": "t", "pid": CREW, "tid": BELOW, "name": mark.text, "ts": _since(run, mark.at)}


def _of_a_process(run: Run, file: RecordedFile, lane: int) -> Iterator[Event]:
    yield from _names(lane, run.worded(f"rank {file.rank}, process {file.pid}"), "iterations", "store operations")
    for turn in turns_of(file, averaged_of(run.files, file.process), Decided()):
        ready = turn.done if turn.ready is None else min(max(turn.ready, turn.began), turn.done)
        yield _slice(run, lane, ABOVE, f"iteration {turn.iteration.number}", turn.began, turn.done)
        yield _slice(run, lane, ABOVE, "its own part", turn.began, ready)
        if turn.ready is not None:
            yield _slice(run, lane, ABOVE, "waits for the others", ready, turn.done)
    operations: list[Event] = []

    def read(number: int, line: Line) -> None:
        if line["t"] in ("op", "fast", "broken"):
            name = str(line.get("s", "arrive")) + " (connection lost)" * (line["t"] == "broken")
            event = _slice(run, lane, BELOW, name, line["b"], line["e"])
            operations.append(event | {"args": {"file": file.name, "line": number}})

    file.each(read)
    yield from operations


def _names(lane: int, name: str, above: str, below: str) -> Iterator[Event]:
    yield {"ph": "M", "pid": lane, "name": "process_name", "args": {"name": name}}
    yield {"ph": "M", "pid": lane, "name": "process_sort_index", "args": {"sort_index": lane}}
    yield _row(lane, ABOVE, above)
    yield _row(lane, BELOW, below)


def _row(lane: int, row: int, name: str) -> Event:
    return {"ph": "M", "pid": lane, "tid": row, "name": "thread_name", "args": {"name": name}}


def _slice(run: Run, lane: int, row: int, name: str, began: int, ended: int) -> Event:
    at = _since(run, began)
    return {"ph": "X", "pid": lane, "tid": row, "name": name, "ts": at, "dur": _since(run, ended) - at}


def _since(run: Run, at: int) -> int:
    """Whole µs: with fractions, the end of a slice comes out a little later than the begin of the next one."""
    return (at - run.began) // 1000
