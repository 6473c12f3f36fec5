"""Why an update does not count: which ranks voted against it, and what failed there."""

import re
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
OWN = "the loop body raised"
"""So begins the reason of a rank whose own code failed. The others then fail because it has given up."""
_PEER = re.compile(r" ?\[[^\]]*\]:[0-9]+|\.$")
"""The address in an error of Gloo, by which the same reason would differ on each rank."""


class Failure(NamedTuple):
    """Why one update does not count."""

    rank: int | None
    """The one rank on which it began, if that is known and the rank is still there."""
    why: str


def failures_of(files: Sequence[RecordedFile], decided: Decided) -> dict[Iteration, Failure]:
    """For each update that failed."""
    steps = defaultdict(list)
    for file in files:
        if file.kind == "training":
            steps[file.process].append(file)
    against: dict[Iteration, dict[int, str]] = defaultdict(dict)
    for file in files:
        if file.kind == "rank":
            for iteration, reason in _objections(file, steps[file.process]).items():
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
        reason = against[rank]
        groups[reason if reason.startswith(OWN) else _PEER.sub("", reason)].append(rank)
    ordered = sorted(groups.items(), key=lambda group: (not group[0].startswith(OWN), len(group[1]), group[1]))
    parts = [f"{named(gone)} {'were' if len(gone) > 1 else 'was'} gone"] if gone else []
    parts += [
        f"it failed on {named(ranks)} ({reason})" if reason else f"{named(ranks)} voted against it"
        for reason, ranks in ordered[:REASONS]
    ]
    if others := [rank for _, ranks in ordered[REASONS:] for rank in ranks]:
        parts.append(f"it also failed on {named(others)}")
    causes = [rank for reason, ranks in ordered if reason.startswith(OWN) for rank in ranks]
    causes = causes or ([] if gone else sorted(against.keys() & stayed))
    return Failure(causes[0] if len(causes) == 1 else None, "; ".join(parts) or "no recorded rank voted against it")
