"""Why an update does not count: which ranks voted against it, and what failed there."""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from coxless.protocol.text import printable
from coxless.protocol.values import parse_record
from coxless_traces.report.lines import Line, RecordedFile
from coxless_traces.report.turns import Decided, Iteration
from coxless_traces.report.words import named

REASONS = 3
"""So many different reasons are told."""
LONGEST = 300
"""The most characters of a reason."""


class Failure(NamedTuple):
    """Why one update does not count."""

    ranks: tuple[int, ...]
    """Those that are named first."""
    why: str


def failures_of(files: Sequence[RecordedFile], decided: Decided) -> dict[Iteration, Failure]:
    """For each update that failed."""
    steps = defaultdict(list)
    for file in files:
        if file.kind == "training":
            steps[file.rank, file.pid].append(file)
    against: dict[Iteration, dict[int, str]] = defaultdict(dict)
    for file in files:
        if file.kind == "rank":
            for iteration, reason in _objections(file, steps[file.rank, file.pid]).items():
                against[iteration][file.rank] = reason
    return {each: _failure(each, against[each], decided) for each in decided.failed}


def _objections(file: RecordedFile, steps: Sequence[RecordedFile]) -> dict[Iteration, str]:
    """The updates that a process voted against, or whose step failed there, with the reason if it recorded one."""
    reasons: dict[int, str] = {}
    found: dict[Iteration, str] = {}
    run = ""

    def step(_: int, line: Line) -> None:
        if line["t"] == "failed":
            reasons.setdefault(int(line["k"]), printable(str(line["reason"]).partition("\n")[0][:LONGEST]))

    def read(_: int, line: Line) -> None:
        nonlocal run
        if line["t"] == "decision" or (line["t"] == "fast" and reasons):
            record = parse_record(line["record" if line["t"] == "decision" else "r"])
            run = record.generation
            if record.iteration in reasons:
                found[Iteration(run, record.iteration)] = reasons[record.iteration]
        elif line["t"] == "vote" and line["flag"] != "o":
            found.setdefault(Iteration(run, int(line["k"])), "")

    for each in steps:
        each.each(step)
    file.each(read)
    return found


def _failure(iteration: Iteration, against: dict[int, str], decided: Decided) -> Failure:
    old, new = (decided.members.get(decided.epochs.get(each, "")) for each in (iteration, iteration.next))
    stayed = set(against if new is None else new)
    gone = set(old or ()) - stayed if new is not None else set()
    groups = defaultdict(list)
    for rank in sorted(against.keys() & stayed):  # the vote of a rank that was left out does not count
        groups[against[rank]].append(rank)
    # The cause is on few ranks. The many fail because those have given up.
    ordered = sorted(groups.items(), key=lambda group: (len(group[1]), group[1]))
    parts = [f"{named(gone)} {'were' if len(gone) > 1 else 'was'} gone"] if gone else []
    parts += [
        f"it failed on {named(ranks)} ({reason})" if reason else f"{named(ranks)} voted against it"
        for reason, ranks in ordered[:REASONS]
    ]
    if others := [rank for _, ranks in ordered[REASONS:] for rank in ranks]:
        parts.append(f"it also failed on {named(others)}")
    first = sorted(gone) or (ordered[0][1] if ordered else [])
    return Failure(tuple(first), "; ".join(parts) or "no recorded rank voted against it")
