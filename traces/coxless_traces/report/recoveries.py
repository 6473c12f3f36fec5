"""What the crew did between a failure and the next update, part by part."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from coxless_traces.report.lines import Line, RecordedFile
from coxless_traces.report.marks import Mark
from coxless_traces.report.turns import Decided, Iteration, Turn
from coxless_traces.report.words import named


class Part(NamedTuple):
    """One part of a recovery. Times are in ns."""

    name: str
    began: int
    ended: int


class Recovery(NamedTuple):
    """From the moment at which a rank was gone, or came, to the next update that counts."""

    iteration: Iteration
    """The first iteration of the new list of participants."""
    why: str
    ranks: tuple[int, ...]
    """Who takes part from then on."""
    parts: tuple[Part, ...]


Steps = Mapping[tuple[str, int], list[int]]
"""When each rank was done with a part of a `DataParallel` step: by the name of the part, and the iteration."""


def steps_of(files: Iterable[RecordedFile]) -> Steps:
    """What `DataParallel` recorded, over all ranks."""
    found: dict[tuple[str, int], list[int]] = {}

    def read(_: int, line: Line) -> None:
        found.setdefault((str(line["t"]), int(line["k"])), []).append(line["e"])

    for file in files:
        if file.kind == "training":
            file.each(read)
    return found


def recoveries_of(
    turns: Mapping[int, Iterable[Turn]], decided: Decided, steps: Steps, marks: Sequence[Mark]
) -> list[Recovery]:
    """Every change of the participants after the founding, and every update that failed."""
    ready: dict[Iteration, list[int]] = {}
    for each in turns.values():
        for turn in each:
            if turn.ready is not None:
                ready.setdefault(turn.iteration, []).append(turn.ready)
    moments = [mark.at for mark in marks]  # in order
    found = []
    for iteration in decided.in_order:
        change = decided.change_at(iteration)
        if change is None:
            continue
        old, new = change
        since, at = decided.around(iteration)
        meanwhile = marks[bisect_left(moments, since) : bisect_right(moments, at)]
        deaths = [mark for mark in meanwhile if mark.kind == "death" and mark.rank in old]
        waiting = [moment for moment in ready.get(iteration.previous, ()) if moment <= at]
        noticed = [end for end in steps.get(("failed", iteration.previous.number), ()) if since <= end <= at]
        if deaths:  # the others may notice a death before the supervisor does
            began = min([deaths[0].at, *noticed])
        else:
            # The wait for a restart is no part of the agreement.
            returned = [end for end in steps.get(("awaited", iteration.previous.number), ()) if since <= end <= at]
            began = int(median(returned or waiting or [decided.times[iteration.previous]]))
        why = _why(old, new, {mark.rank for mark in deaths if mark.rank is not None})
        if not why and any(mark.kind == "store" for mark in meanwhile):
            why = "the store had lost its data"
        elif not why and iteration.previous in decided.idle:
            continue
        elif not why:
            why = "an update failed" if iteration.previous in decided.failed else "the same ranks agreed anew"
            failed = [mark.rank for mark in meanwhile if (mark.kind, mark.at) == ("failed", at)]
            why += "".join(f" on rank {rank}" for rank in failed if rank is not None)
        found.append(Recovery(iteration, why, tuple(sorted(new)), _parts(iteration, began, decided, steps)))
    return found


def _why(old: set[int], new: set[int], died: set[int]) -> str:
    groups = (
        ((old - new) & died, "died", "died"),
        (old - new - died, "was gone", "were gone"),
        (new - old, "came", "came"),
        (died & new, "was replaced", "were replaced"),
    )
    return ", ".join(f"{named(ranks)} {many if len(ranks) > 1 else one}" for ranks, one, many in groups if ranks)


def _parts(iteration: Iteration, began: int, decided: Decided, steps: Steps) -> tuple[Part, ...]:
    at = decided.times[iteration]
    next_at = decided.times.get(iteration.next, at)

    def last(name: str, number: int, until: int) -> int:
        # Who is later than the decision was left out: the others have not waited for it.
        return max((end for end in steps.get((name, number), ()) if began <= end <= until), default=0)

    ends = {
        "detection": last("failed", iteration.number - 1, at),
        "agreement": at,
        "group": last("opened", iteration.number, next_at),
        "transfer": last("shared", iteration.number, next_at),
        "restart": last("awaited", iteration.number, next_at),
        "update": 0 if iteration in decided.failed or iteration in decided.idle else next_at,
    }
    parts, now = [], began
    for name, end in ends.items():
        if end > now:
            parts.append(Part(name, now, end))
            now = end
    return tuple(parts)
