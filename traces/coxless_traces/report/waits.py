"""Who waited for whom: the last rank of each iteration, how long the others waited for it, and for restarts."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from coxless_traces.report.lines import Line, RecordedFile
from coxless_traces.report.turns import Decided, Iteration, Turn


class Wait(NamedTuple):
    """For whom the others waited in one iteration."""

    iteration: Iteration
    rank: int
    """The one that was ready last, or never."""
    waited: int
    """How long (ns) the others waited for it, in the middle."""
    absent: bool
    """It was never ready: it had died or hung, or had no connection."""
    until: int
    """When they had waited enough: it was ready, or they went on without it (ns)."""


def waits_of(
    turns: Mapping[int, Iterable[Turn]],
    decided: Decided,
    restarts: Mapping[Iteration, Wait],
    unrecorded: Mapping[Iteration, set[int]],
) -> list[Wait]:
    """The last rank of each iteration in which somebody waited.

    Args:
        turns: For each rank, the iterations of all its processes.
        decided: What the crew agreed on.
        restarts: The waits for a rank that was being restarted.
        unrecorded: The ranks that were there in an iteration, and have no line of it. They were not gone.
    """
    ready: dict[Iteration, dict[int, int]] = defaultdict(dict)
    for rank, each in turns.items():
        for turn in each:
            if turn.ready is not None:
                ready[turn.iteration][rank] = turn.ready
    found = (
        (_wait(each, ready[each], decided, unrecorded.get(each, set())), restarts.get(each))
        for each in decided.in_order
    )
    return [max(filter(None, both), key=lambda wait: wait.waited) for both in found if any(both)]


def _wait(iteration: Iteration, ready: Mapping[int, int], decided: Decided, unrecorded: set[int]) -> Wait | None:
    members = tuple(rank for rank in decided.members.get(decided.epochs[iteration], ()) if rank not in unrecorded)
    end = decided.times.get(iteration.next)
    if end is None or len(members) < 2:
        return None
    # Who is ready only after the others have gone on was not there. Nor was who was ready, and then left out.
    stayed = decided.members.get(decided.epochs[iteration.next], members)
    came = {rank: ready[rank] for rank in members if rank in stayed and rank in ready and ready[rank] <= end}
    missing = [rank for rank in members if rank not in came]
    if not came or len(came) + len(missing) < 2:
        return None
    if missing:
        return Wait(iteration, missing[0], int(end - median(came.values())), True, end)
    last = max(came, key=lambda rank: came[rank])
    others = [at for rank, at in came.items() if rank != last]
    return Wait(iteration, last, int(came[last] - median(others)), False, came[last])


class Blame(NamedTuple):
    """How long the others waited for one rank in the whole run (ns)."""

    rank: int
    slow: int
    """While it worked longer than they did."""
    absent: int
    """While it was not there."""
    last: int
    """In how many iterations it was the last one."""


def blame(waits: Sequence[Wait], ranks: Iterable[int]) -> list[Blame]:
    """For each rank how long the others waited for it, the longest first."""
    found = []
    for rank in ranks:
        own = [wait for wait in waits if wait.rank == rank]
        slow = sum(wait.waited for wait in own if not wait.absent)
        found.append(Blame(rank, slow, sum(wait.waited for wait in own if wait.absent), len(own)))
    return sorted(found, key=lambda each: (-each.slow - each.absent, each.rank))


class Idle(NamedTuple):
    """The iterations in which no update was due: the ranks had left their loop, or waited for a restart."""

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
