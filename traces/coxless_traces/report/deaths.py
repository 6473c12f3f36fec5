"""The processes whose recording breaks off, and whose end no supervisor has seen: under torchrun, or on a lost host."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from coxless.protocol.values import parse_record
from coxless_traces.report.lines import BAD, RecordedFile
from coxless_traces.report.turns import Decided


class Unended(NamedTuple):
    """A process that never said that it ends."""

    rank: int
    at: int
    """Its last sign of life (ns)."""
    proof: str
    """What shows that it is dead. Empty if nothing does: the whole job may have been killed, or may still run."""


def unended_of(files: Sequence[RecordedFile], decided: Decided) -> list[Unended]:
    """All such processes. One that hangs for good looks the same as a dead one."""
    last: dict[tuple[int, int, int], int] = defaultdict(int)
    began: dict[tuple[str, int], list[int]] = defaultdict(list)
    runs = {file.name: _run_of(file) for file in files if file.kind == "rank"}
    for file in files:
        if file.kind == "training":
            last[file.process] = max(last[file.process], *_times(file), 0)
        elif file.kind == "rank":
            began[runs[file.name], file.rank].append(min(_times(file), default=0))
    left_out = _left_out(decided)
    seen_ending, watched_until = supervised(files)
    found = []
    for file in files:
        if file.kind != "rank" or any(line.get("t") in ("left", "end", "full") for _, line in file.lines):
            continue
        at, whose = max(_times(file), default=0), (runs[file.name], file.rank)
        if not at or max(seen_ending.get((file.rank, file.pid), [0])) >= min(_times(file)):
            continue
        without = min((time for time in left_out[whose] if time >= at), default=None)
        replaced = min((time for time in began[whose] if time > at), default=None)
        noticed = without or replaced
        if noticed is not None and watched_until.get(file.rank, 0) >= noticed:
            continue  # a supervisor that lived would have seen it end
        proof = "the others went on without it" if without else "a new process took its place" if replaced else ""
        stepped = last[file.process]
        found.append(Unended(file.rank, stepped if noticed and at < stepped < noticed else at, proof))
    return found


def _times(file: RecordedFile) -> Iterator[int]:
    return (line[name] for _, line in file.lines for name in "be" if name in line)


def _run_of(file: RecordedFile) -> str:
    """The generation of the last iteration that the process was told of; "" if there is none."""
    for _, line in reversed(file.lines):
        with suppress(*BAD):
            return parse_record(line["r" if line["t"] == "fast" else "record"]).generation
    return ""


def _left_out(decided: Decided) -> Mapping[tuple[str, int], list[int]]:
    """For each run and rank, when the others went on without it."""
    found = defaultdict(list)
    for iteration, at in decided.times.items():
        if change := decided.change_at(iteration):
            for rank in change[0] - change[1]:
                found[iteration.run, rank].append(at)
    return found


def supervised(files: Sequence[RecordedFile]) -> tuple[dict[tuple[int, int], list[int]], dict[int, int]]:
    """When a supervisor saw each process end, by rank and pid; and until when that of each rank lived."""
    ends: dict[tuple[int, int], list[int]] = {}
    until: dict[int, int] = {}
    for file in files:
        if file.kind == "supervisor":
            alive = max(_times(file), default=0)
            for _, line in file.lines:
                with suppress(*BAD):
                    rank = int(line["rank"])
                    until[rank] = max(alive, until.get(rank, 0))
                    if line["what"] in ("exited", "finished"):
                        ends.setdefault((rank, int(line["pid"])), []).append(line["b"])
    return ends, until
