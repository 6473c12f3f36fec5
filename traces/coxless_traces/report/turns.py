"""What each process did in each iteration: its own part, and then the wait for the others."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from coxless.protocol.values import parse_members, parse_record
from coxless_traces.report.lines import Line, RecordedFile


class Iteration(NamedTuple):
    """An iteration of a run. A folder can hold several runs, and each counts from 1."""

    run: str
    """The generation of the register."""
    number: int

    @property
    def previous(self) -> Iteration:
        return self._replace(number=self.number - 1)

    @property
    def next(self) -> Iteration:
        return self._replace(number=self.number + 1)


class Turn(NamedTuple):
    """One iteration of one process. Times are in ns."""

    iteration: Iteration
    began: int
    """When the process was told that the iteration had begun."""
    ready: int | None
    """When it began to wait for the others, in the average of the gradients or at the barrier. None: it never did."""
    done: int
    """When it was told of the next iteration; if it never was, the end of its last line."""


@dataclass
class Decided:
    """What the crew agreed on, as its processes wrote it down."""

    members: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """The ranks of each epoch."""
    epochs: dict[Iteration, str] = field(default_factory=dict)
    """The epoch of each iteration."""
    times: dict[Iteration, int] = field(default_factory=dict)
    """When the first process was told of each iteration."""
    failed: set[Iteration] = field(default_factory=set)
    """The iterations whose update does not count."""
    idle: set[Iteration] = field(default_factory=set)
    """Those in which none was due. They are not among the failed ones."""

    @property
    def in_order(self) -> list[Iteration]:
        """All iterations, by time."""
        return sorted(self.times, key=lambda each: (self.times[each], each))

    def around(self, iteration: Iteration) -> tuple[int, int]:
        """When those have died who are missing from this iteration on.

        They may have died at the barrier before the last one, and the others got through.
        """
        last = iteration.previous
        return self.times.get(last.previous, self.times[last]), self.times[iteration]

    def change_at(self, iteration: Iteration) -> tuple[set[int], set[int]] | None:
        """Who took part before this iteration and who does from then on, if a new epoch begins with it.

        None if it does not, or if it is the first one.
        """
        before, epoch = self.epochs.get(iteration.previous), self.epochs[iteration]
        if before is None or before == epoch or not {before, epoch} <= self.members.keys():
            return None
        return set(self.members[before]), set(self.members[epoch])


def turns_of(file: RecordedFile, averaged: Mapping[int, int], decided: Decided) -> list[Turn]:
    """The iterations of one process, in order.

    Args:
        file: Its recording.
        averaged: When it began to average the gradients, by iteration. `DataParallel` records that.
        decided: What the crew agreed on. It is filled here.
    """
    turns: list[Turn] = []
    now = 0
    iteration: Iteration | None = None
    began = 0
    ready: int | None = None

    def next_one(text: str, at: int) -> None:
        nonlocal iteration, began, ready
        record = parse_record(text)
        if iteration is not None:
            turns.append(Turn(iteration, began, averaged.get(iteration.number, ready), at))
        iteration, began, ready = Iteration(record.generation, record.iteration), at, None
        decided.epochs[iteration] = record.epoch
        decided.times[iteration] = min(at, decided.times.get(iteration, at))
        if not record.committed and record.iteration > 1:
            decided.failed.add(iteration.previous)

    def read(_: int, line: Line) -> None:
        nonlocal now, ready
        kind = line["t"]
        if kind == "start":
            now = line["b"]
        if kind in ("op", "broken", "fast"):
            ready = line["b"] if ready is None else ready
            now = max(now, line["e"])
        if kind == "fast":
            next_one(line["r"], now)
        elif kind == "decision":
            next_one(line["record"], now)
            epoch = parse_record(line["record"]).epoch
            if epoch not in decided.members:  # every rank has the same list
                decided.members[epoch] = tuple(member.rank for member, _ in parse_members(epoch, line["members"]))

    file.each(read)
    if iteration is not None:
        started = averaged.get(iteration.number, ready)
        turns.append(Turn(iteration, began, started, max(now, began, started or 0)))
    return turns


def averaged_of(files: Iterable[RecordedFile], process: tuple[int, int, int]) -> dict[int, int]:
    """When a process began to average its gradients, or to wait for a restart, for each iteration (ns)."""
    found: dict[int, int] = {}

    def read(_: int, line: Line) -> None:
        if line["t"] in ("averaged", "failed", "awaited"):  # a step that failed has waited, too
            found.setdefault(int(line["k"]), line["b"])

    for file in files:
        if (file.kind, file.process) == ("training", process):
            file.each(read)
    return found
