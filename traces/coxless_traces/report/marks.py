"""What happened to the ranks and to the store: deaths, restarts, silences, outages, failed updates."""

import re
import signal
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from coxless.protocol.text import printable
from coxless.protocol.values import parse_record
from coxless_traces.report.deaths import Unended
from coxless_traces.report.lines import Line, RecordedFile
from coxless_traces.report.turns import Decided, Iteration, Turn
from coxless_traces.report.words import named

TOGETHER = 2_000_000_000
"""Broken operations of one process that are closer (ns) than this make one mark."""
REAPED = 1_000_000_000
"""The others may notice a kill at once, and go on up to so long (ns) before the supervisor sees the process end."""
REASONS = 3
"""So many different reasons are told."""
LONGEST = 300
"""The most characters of a reason."""
OWN = "the loop body raised"
"""So begins the reason of a rank whose own code failed. The others then fail because it has given up."""
_PEER = re.compile(r" ?\[[^\]]*\]:[0-9]+|\.$")
"""The address in an error of Gloo, by which the same reason would differ on each rank."""


class Mark(NamedTuple):
    """Something that happened at one moment."""

    at: int
    """ns"""
    rank: int | None
    """None: the store, or the run."""
    kind: str
    """death, silence, cut, store, failed, back or end: the page has a sign for each."""
    text: str


def marks_of(
    files: Sequence[RecordedFile], turns: Mapping[int, list[Turn]], decided: Decided, unended: Iterable[Unended]
) -> list[Mark]:
    """Everything worth a mark, in order."""
    found = [
        Mark(at, rank, "death", f"Rank {rank} died, or hangs for good: its recording breaks off here, and {proof}.")
        for rank, at, proof in unended
        if proof
    ]
    changes = ((at, decided.change_at(each)) for each, at in decided.times.items())
    left_out = [(rank, at) for at, change in changes if change for rank in change[0] - change[1]]
    for file in files:
        if file.kind == "supervisor":
            _supervised(file, left_out, found)
        elif file.kind == "rank":
            _of_a_rank(file, found)
    begins = {each.run: decided.times[each] for each in reversed(decided.in_order)}
    found += [Mark(at, None, "back", "Another run begins.") for at in sorted(begins.values())[1:]]
    found += _left_out(turns, decided, [mark for mark in found if mark.kind in ("death", "end")])
    found += [
        Mark(
            decided.times[each.next],
            rank,
            "failed",
            f"The update of iteration {each.number} does not count: {why}.",
        )
        for each, (rank, why) in failures_of(files, decided).items()
        if each.next in decided.times
    ]
    return sorted(found, key=lambda mark: (mark.at, -1 if mark.rank is None else mark.rank))


def _supervised(file: RecordedFile, left_out: Sequence[tuple[int, int]], found: list[Mark]) -> None:
    """What `coxless run` saw of the processes and of its store. `left_out`: when the crew went on without a rank."""
    stopping = False
    hung: set[int] = set()

    def read(_: int, line: Line) -> None:
        nonlocal stopping
        at, rank, what = line["b"], line["rank"], line["what"]
        if what == "exited" and line["code"] != 0:
            how = f"with exit code {line['code']}" if line["signal"] is None else f"by {_name(line['signal'])}"
            if line.get("pid") in hung:
                hung.remove(line["pid"])
                how += ", from its supervisor: it hung"
            elif line["signal"] is not None:
                at = min((when - 1 for whom, when in left_out if whom == rank and 0 <= at - when < REAPED), default=at)
            who = f"Rank {int(rank)}" + (f": its rank {int(line['within'])}" if "within" in line else "")
            found.append(Mark(at, int(rank), "end" if stopping else "death", f"{who} ended {how}."))
        elif what == "hung":
            hung.add(line["pid"])
        elif what == "replaced":
            found.append(Mark(at, int(rank), "end", f"Rank {int(rank)} was taken over by another launcher."))
        elif what == "regrouping":
            found.append(Mark(at, None, "back", "All ranks are started again, for a new process group."))
        elif what == "restarted":
            found.append(Mark(at, int(rank), "back", f"Rank {int(rank)} was started again."))
        elif what == "gave_up":
            found.append(Mark(at, int(rank), "end", f"Rank {int(rank)} will not be started again."))
        elif what == "finished":
            found.append(Mark(at, int(rank), "end", f"Rank {int(rank)} has finished."))
        elif what in _OF_THE_STORE:
            found.append(Mark(at, None, "store", _OF_THE_STORE[what]))
        elif what == "stopping":
            stopping = True
            found.append(Mark(at, None, "end", "The run was told to stop."))

    file.each(read)


_OF_THE_STORE = {
    "store_died": "The store ended, and its data is lost.",
    "store_restarted": "The store runs again, empty.",
    "store_lost": "The store cannot be started again.",
}


def _name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {int(number)}"


def _of_a_rank(file: RecordedFile, found: list[Mark]) -> None:
    """What a process says of itself."""
    last = -TOGETHER

    def read(_: int, line: Line) -> None:
        nonlocal last
        match line["t"]:
            case "broken":
                if line["e"] - last >= TOGETHER:
                    found.append(
                        Mark(line["e"], file.rank, "cut", f"Rank {file.rank} lost its connection to the store.")
                    )
                last = line["e"]
            case "left":
                why = f" because of {printable(str(line['error'])[:LONGEST])}" if "error" in line else ""
                found.append(Mark(line["b"], file.rank, "end", f"Rank {file.rank} left the crew{why}."))
            case "full":
                found.append(
                    Mark(
                        line["b"], file.rank, "end", f"Nothing more of rank {file.rank} was recorded: the file is full."
                    )
                )

    file.each(read)


def _left_out(turns: Mapping[int, list[Turn]], decided: Decided, ended: list[Mark]) -> Iterator[Mark]:
    """The ranks without whom the others went on, although no end of them is known."""
    for iteration in decided.in_order:
        change = decided.change_at(iteration)
        if change is None:
            continue
        since, at = decided.around(iteration)
        for rank in sorted(change[0] - change[1]):
            if any(mark.rank == rank and since <= mark.at <= at for mark in ended):
                continue
            own = (turn for turn in turns.get(rank, ()) if turn.iteration.run == iteration.run)
            back = next((turn.began for turn in own if turn.began >= at), None)
            later = "" if back is None else f" It took part again after {(back - at) / 1e9:.1f} s."
            yield Mark(at, rank, "silence", f"Rank {rank} did not answer: the others went on without it.{later}")


# --- Why an update does not count: which ranks voted against it, and what failed there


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
