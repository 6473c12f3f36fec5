"""Tells the runs apart that were recorded to one folder.

A run's register has a random generation. Processes that were shown the same generation belong together, and a process
that was shown two, after a store loss, joins them.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterator
from typing import Any

from coxless.protocol import keys
from coxless_traces.recordings.files import Line, RecordedLines


def runs_of(files: list[RecordedLines]) -> list[list[RecordedLines]]:
    """The files of each run, the earliest run first. A supervisor's file is in each run in which it had a process."""
    ranks = [file for file in files if file.kind == "rank"]
    supervisors = [file for file in files if file.kind == "supervisor"]
    watchers = {file.name: watcher for file in ranks if (watcher := supervisor_of(file, supervisors))}
    lost = {file.name for file in supervisors if any(line.get("what") == "store_died" for _, line in file.lines)}
    links: dict[str, set[Hashable]] = {file.name: set(_generations(file)) for file in ranks}
    for name, watcher in watchers.items():
        if links[name] and watcher.name in lost:
            links[name].add(watcher.name)
    runs = _connected([file for file in ranks if links[file.name]], links)
    if len(runs) < 2:
        return [files]
    for file in ranks:
        if not links[file.name]:
            min(runs, key=lambda run, file=file: _distance(file, run, watchers)).append(file)  # type: ignore[misc]
    for run in runs:
        run += {watchers[file.name].name: watchers[file.name] for file in run if file.name in watchers}.values()
    placed = {file.name for run in runs for file in run}
    for file in files:
        if file.name not in placed:
            min(runs, key=lambda run, file=file: _distance(file, run, watchers)).append(file)  # type: ignore[misc]
    return sorted((sorted(run, key=lambda file: file.name) for run in runs), key=lambda run: min(map(began, run)))


def began(file: RecordedLines) -> int:
    """The first time (ns) in a file; 0 if it has none."""
    return next((line["b"] for _, line in file.lines if type(line.get("b")) is int), 0)


def first(file: RecordedLines, field: str) -> Any:
    """The first value of a field in a file; None if it has none."""
    return next((line[field] for _, line in file.lines if field in line), None)


def supervisor_of(file: RecordedLines, supervisors: list[RecordedLines]) -> RecordedLines | None:
    """The supervisor that started the process. In containers, two runs have the same process ids."""
    found = [
        (abs(line["b"] - began(file)), number)
        for number, supervisor in enumerate(supervisors)
        for _, line in supervisor.lines
        if line.get("pid") == file.pid and line.get("rank") == file.rank and type(line.get("b")) is int
    ]
    return supervisors[min(found)[1]] if found else None


def register_shown(line: Line) -> str | None:
    """The value of the register that a line's reply shows."""
    arguments = line.get("a")
    asked = line["t"] == "fast" or (line["t"] == "op" and type(arguments) is list and arguments[:1] == [keys.REGISTER])
    reply = line.get("r")
    return reply if asked and type(reply) is str and reply.count(" ") == 6 else None


def _generations(file: RecordedLines) -> Iterator[str]:
    return (shown.split(" ", 2)[1] for _, line in file.lines if (shown := register_shown(line)))


def _connected(files: list[RecordedLines], links: dict[str, set[Hashable]]) -> list[list[RecordedLines]]:
    having: dict[Hashable, list[RecordedLines]] = defaultdict(list)
    for file in files:
        for link in links[file.name]:
            having[link].append(file)
    groups, left = [], {file.name: file for file in files}
    while left:
        group = [left.popitem()[1]]
        for file in group:
            linked = (other for link in links[file.name] for other in having.pop(link, ()))
            group += [left.pop(other.name) for other in linked if other.name in left]
        groups.append(group)
    return groups


def _distance(file: RecordedLines, run: list[RecordedLines], watchers: dict[str, RecordedLines]) -> tuple[int, ...]:
    """How badly a file that names no generation fits into a run."""
    own = [other for other in run if other.kind == "rank" and other.rank == file.rank]
    nonce, number = first(file, "nonce"), _incarnation(file)
    watcher = watchers.get(file.name)
    return (
        not any(nonce is not None and first(other, "nonce") == nonce for other in own),
        file.kind == "training" and all(other.pid != file.pid for other in own),
        not any(watcher is not None and watchers.get(other.name) is watcher for other in run),
        any(number is not None and _incarnation(other) == number for other in own),
        min(abs(began(other) - began(file)) for other in run),
    )


def _incarnation(file: RecordedLines) -> object:
    return next((line.get("r") for _, line in file.lines[:3] if line.get("s") == "take_incarnation"), None)
