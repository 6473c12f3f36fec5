"""Files that may end before their process did: copied while the job ran, or on a host that lost its power.

Such a file looks like that of a killed process. It is suspected only if the run cannot be explained, and the others
list the process long after its last line, or lack a write near it.
"""

from collections.abc import Iterable

from coxless_model.spec.values import Record
from coxless_traces.recordings.files import RecordedLines
from coxless_traces.recordings.ranks import FOREVER, Recording
from coxless_traces.validate.search_node import Run

NEAR = 2
"""A killed process is not listed so many iterations after its last line, as only its last operation has none."""


def cut_short(run: Run, troubles: Iterable[tuple[str, int]]) -> set[str]:
    """The files whose missing end may explain these lines, each given by file and number."""
    named = {one.name: one for one in run.recordings}
    stuck = {_iteration(named[file], line) for file, line in troubles if file in named}
    listed, found = _last_listed(run), set()
    for one in run.recordings:
        if one.until != FOREVER or any(item.kind in ("left", "end") for item in one.main[-2:]):
            continue
        last = _iteration(one, FOREVER)
        unwritten = not run.readers.orphaned.isdisjoint(range(last, last + NEAR + 1))
        near = unwritten and any(abs(each - last) <= NEAR for each in stuck)
        if near or listed.get((one.rank, one.nonce), 0) >= last + NEAR:
            found.add(one.name)
    return found


def _last_listed(run: Run) -> dict[tuple[int, int], int]:
    """For each process, by rank and nonce, the last iteration in which a reply lists it."""
    shown = (item.result for one in run.recordings for item in one.main if isinstance(item.result, Record))
    latest = {id(record.epoch): record for record in sorted(shown, key=lambda record: record.iteration)}
    return {
        (member.rank, member.nonce): record.iteration
        for record in sorted(latest.values(), key=lambda record: record.iteration)
        for member, _ in record.epoch.members
    }


def _iteration(one: Recording, line: int) -> int:
    """The highest iteration that a process was shown before a line."""
    return max(
        (each.result.iteration for each in one.main if each.line < line and isinstance(each.result, Record)), default=0
    )


def with_open_end(file: RecordedLines) -> RecordedLines:
    """The file as if it had said that the process went on."""
    times = [line[name] for _, line in file.lines for name in "be" if type(line.get(name)) is int]
    end = {"t": "full", "b": max(times), "inferred": True}
    return file._replace(lines=[*file.lines, (file.lines[-1][0], end)])
