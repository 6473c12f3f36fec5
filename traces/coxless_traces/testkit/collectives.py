"""Fails each collective of an elastic function in turn, within one job.

After a failure the function is entered again: it makes the collectives of its set-up, and then those of the position.
To fail the former at every position would take long, and nothing marks where they end. So an attempt that follows a
commit, and has no set-up, runs until its vote and fails there. That tells how many collectives the position has: in
the next attempts, so many before the vote are to fail.

The ranks agree through a log in the folder of the job, which outlives their processes.
"""

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from coxless.errors import CollectiveError
from coxless.runtime import fault_injection
from coxless.runtime.fault_injection import COLLECTIVE, VOTE
from coxless_traces.testkit.faults import EveryCollective, Failed

_LOG = "collectives"


class Seen(NamedTuple):
    """A collective, as the rank sees it whose turn it is. The log has those that failed, and the votes."""

    iteration: int
    position: int
    entered: bool
    """Whether the attempt began with a call of the function."""
    number: int
    """Within the attempt, from 1."""
    name: str
    rank: int
    failed: bool = False


def is_due(now: Seen, log: Sequence[Seen]) -> bool:
    """Whether this collective is to fail, after what the log has of earlier attempts."""
    here = [each for each in log if each.position == now.position and each.failed]
    if not now.entered:
        return now.name == VOTE
    tried = {each.number for each in here if each.entered}
    own = next((each.number for each in here if not each.entered), None)
    if now.name != VOTE:
        return now.number not in tried and (own is None or now.number > _set_up(log))
    if own is None:
        return all(each.name != VOTE for each in here)
    # The set-up was shorter than the last one. Once this vote is in the log, the next attempt knows.
    return not tried.issuperset(range(max(1, now.number - own + 1), now.number))


def _set_up(log: Sequence[Seen]) -> int:
    """How many collectives the last set-up had that was measured; 0 before, so that all of the first are tried."""
    own = {each.position: each.number for each in log if not each.entered}
    votes = (each for each in reversed(log) if each.entered and each.name == VOTE and each.position in own)
    return next((each.number - own[each.position] for each in votes), 0)


class _Observer:
    """Counts the collectives of each attempt in one rank, and fails those that are due."""

    def __init__(self, wanted: EveryCollective, folder: Path) -> None:
        self._wanted, self._folder = wanted, folder
        self._attempt, self._entered, self._count = -1, False, 0
        self._log: list[Seen] = []

    def __call__(self, event: str, iteration: Any, details: Any) -> None:
        if event == "entered" or (event == COLLECTIVE and iteration.number != self._attempt):
            self._attempt, self._entered, self._count = iteration.number, event == "entered", 0
            # A faster rank may have written of this attempt already.
            self._log = [each for each in _read(self._folder) if each.iteration < iteration.number]
        if event == COLLECTIVE:
            self._count += 1
            self._before(details["name"], details["position"])

    def _before(self, name: str, position: int) -> None:
        positions, turn = self._wanted.positions, self._wanted.rank
        rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])  # those of the entry
        if turn is None:  # with the position, or each rank would always get the same collective of a step
            turn = (position + sum(each.failed and each.position == position for each in self._log)) % size
        if rank != turn or (positions is not None and position not in positions):
            return
        now = Seen(self._attempt, position, self._entered, self._count, name, rank)
        due = is_due(now, self._log)
        if due or name == VOTE:
            with (self._folder / _LOG).open("a") as log:
                log.write(json.dumps(now._replace(failed=due)) + "\n")
        if due:
            raise CollectiveError(f"the test fails collective {now.number} ({name}) at position {position}")


def _read(folder: Path) -> list[Seen]:
    lines = (folder / _LOG).read_text().split("\n")[:-1] if (folder / _LOG).exists() else []
    return [Seen(*each) for each in json.loads(f"[{','.join(lines)}]")]


def check(wanted: Sequence[EveryCollective], ranks: int) -> None:
    """Raise ValueError if a crew of so many ranks cannot have these faults."""
    if len(wanted) > 1:
        raise ValueError("fail_every_collective is given twice: give it once, with all the positions")
    if wanted and wanted[0].rank not in (None, *range(ranks)):
        raise ValueError(f"fail_every_collective(rank={wanted[0].rank}): the ranks are 0 to {ranks - 1}")


def prepare(wanted: EveryCollective, folder: Path) -> None:
    """Make this process of a rank take part."""
    fault_injection.watching.append(_Observer(wanted, folder))


def failed(folder: Path) -> tuple[Failed, ...]:
    """The collectives that were failed in the job of this folder."""
    return tuple(Failed(each.position, each.name, each.rank) for each in _read(folder) if each.failed)
