"""Independent reference implementations of the crew's documented behaviour that the model does not cover.

The model has no clock, and ends at the decision. These are the references for the rest: when a member is suspected, and
what the caller, the log and the recording are told. None of them calls the code that it checks.
"""

import json
from collections.abc import Iterable, Iterator
from typing import Any

from coxless.protocol import Operation, keys
from coxless.protocol.values import DEAD, LEFT, Member
from coxless.runtime.iteration import Iteration
from coxless.runtime.recording import Recorder
from coxless_model.spec.environment import Shared
from coxless_model.spec.process import Process
from coxless_model.spec.store import REGISTER
from coxless_traces import translation

HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, PATIENCE, STALL_TIMEOUT, TIMEOUT = 1.5, 4.0, 0.25, 3.01, 6.0
"""The times (s) of a replay's crews. They are in the usual order, and closer together, which saves polling."""
JOIN_TIMEOUT = 86_400.0
"""A join timeout (s) that is long enough to expire only where the trace says so."""


class Silence:
    """A reference failure detector, against which the library's is checked.

    It takes a member for dead if its heartbeat has stopped changing, or has been set to "dead" or "left".
    """

    LONGEST_GAP = 2 * PATIENCE + 1.0
    """The most time (s) between two reads that counts as silence."""

    def __init__(self) -> None:
        self._last: dict[Member, tuple[str | None, float | None, float]] = {}
        """The value, when it was read (None: on an earlier connection), and for how long it was the same by then."""

    def seconds(self, member: Member, value: str | None, now: float) -> float:
        """Return for how long (s) the member's heartbeat has not changed, given that it reads `value` at time `now`.

        The result is infinite if the value says that the member is dead or has left.
        """
        if value in (DEAD, LEFT):
            return float("inf")
        before, at, silent = self._last.get(member, ("", None, 0.0))
        if before != value:
            return 0.0
        return silent if at is None else silent + min(now - at, self.LONGEST_GAP)

    def read(self, member: Member, value: str | None, now: float) -> bool:
        """Record that the member's heartbeat had `value` at `now`, and return whether the member now counts as dead."""
        silent = self.seconds(member, value, now)
        if value not in (DEAD, LEFT):
            self._last[member] = value, now, silent
        return silent >= HEARTBEAT_TIMEOUT

    def other_value(self, member: Member) -> str:
        """Return a heartbeat value that differs from the member's last one, so that it seems alive."""
        return "0 0 1.000" if self._last.get(member, ("",))[0] == "0 0 0.000" else "0 0 0.000"

    def reconnected(self) -> None:
        self._last = {member: (value, None, silent) for member, (value, _, silent) in self._last.items()}

    def keep(self, members: Iterable[Member]) -> None:
        self._last = {member: self._last[member] for member in members if member in self._last}


def iteration_of(process: Process, previous: Iteration | None) -> Iteration | None:
    """Return what `Crew.advance` must return to a process that is in the model's state `process`.

    `previous` is the result of its last call. Returns None if the process takes no part in the iteration.
    """
    if not process.member or process.me is None or process.record is None or process.members is None:
        return None
    record, me = translation.record(process.record), translation.member(process.me)
    now = tuple(translation.member(each.member) for each in process.members)
    then = previous.participants if previous else ()
    return Iteration(
        number=process.k,
        epoch=record.epoch,
        participants=now,
        index=now.index(me) if me in now else -1,
        holders=tuple(each.holds or process.k > process.record.epoch.since for each in process.members),
        joined=tuple(each for each in now if each not in then),
        left=tuple(each for each in then if each not in now),
        committed=record.committed,
        winner=record.winner,
        rejoined=previous is None or (previous.number + 1, then[previous.index]) != (process.k, me),
    )


def cannot_complete(shared: Shared, process: Process, signatures: Iterable[Any]) -> bool:
    """Whether the model's store shows that the current iteration of `process` is already over, or is bound to fail.

    `signatures` are the (member, vote) pairs at the iteration's barrier. The iteration is bound to fail if a
    participant has not voted "ok" or has restarted, and the store flags that.
    """
    assert process.record is not None and process.members is not None
    record = shared.store.get(REGISTER)
    if record is None:
        return False
    if (record.iteration, record.epoch) != (process.k, process.record.epoch):
        return True
    return bool(record.attention) and any(
        member.rank == listed.rank and (member > listed or (member == listed and flag != "o"))
        for member, flag in signatures
        for listed, _ in process.members
    )


Event = tuple[str, dict[str, object]]
"""An expected log event or message to the supervisor: its name, and the details to compare."""
TOLD = (
    *("epoch_began", "update_failed", "left_behind", "suspected", "superseded", "store_restored"),
    *("loop_stalled", "loop_resumed"),
)


def events_of(iteration: Iteration, previous: Iteration | None, *, planned: bool, seconds: float) -> Iterator[Event]:
    """Yield the log events expected of a `Crew.advance` call that took `seconds` and returned `iteration`.

    `previous` is the result of the call before. `planned` says that the training loop skipped its optimizer update on
    purpose, so that no failed update is logged.
    """
    number = iteration.number
    if not (iteration.committed or iteration.rejoined or planned):
        yield "update_failed", {"iteration": number - 1}
    if previous is None or previous.epoch != iteration.epoch:
        sets = {"ranks": iteration.participants, "joined": iteration.joined, "left": iteration.left}
        ranks = {name: [member.rank for member in members] for name, members in sets.items()}
        yield (
            "epoch_began",
            {"iteration": number, "rejoined": iteration.rejoined, "seconds": round(seconds, 3), **ranks},
        )
        if previous is not None and iteration.rejoined:
            yield "left_behind", {"left_at": previous.number, "iteration": number}


Entry = tuple[object, ...]
"""A line of a recording, without its times."""


def entry_of(operation: Operation, *reply: object) -> Entry:
    """Return the entry that the library must write to its trace for a store operation and its reply.

    Without a `reply`, the entry says that the connection broke.
    """
    step, *arguments = operation
    return "op" if reply else "broken", step, *map(str, arguments), *reply


class Recording(Recorder):
    """A stand-in for the library's trace recorder, which keeps the entries in lists for a replay to check."""

    def __init__(self, booted: float) -> None:
        self.without_update = None
        self.steps: list[Entry] = []
        self.deletions: list[Entry] = []
        self.closed = False
        self.since = booted
        """When (s) the present call began. No operation of it can have begun earlier."""

    def start(self, state: object) -> None:
        self.steps.append(("start",))

    def close(self) -> None:
        self.closed = True

    def _put(self, fields: str) -> None:
        line = json.loads("{" + fields)
        match line:
            case {"t": "delete" | "forgot" as kind, "a": doomed, "b": began, "e": ended}:
                self.deletions += [(kind if 1 < began <= ended else f"{kind} at {began}", key) for key in doomed]
            case {"b": began, "e": ended} if not round(self.since * 1e9) <= began <= ended:
                self.steps.append(("a wrong time", line))
            case {"o": "JoinTimedOut"}:
                pass
            case {"t": "op" | "broken" as kind, "s": step, "a": arguments}:
                self.steps.append((kind, step, *map(str, arguments), *([line["r"]] if kind == "op" else [])))
            case {"t": "fast", "k": k, "size": size, "x": expected, "d": desired, "r": reply}:
                wakes = reply == desired and "wake" not in line
                self.steps += [
                    ("vote", k, "o", None),
                    ("op", "arrive", keys.count(k), str(size), True),
                    ("op", "propose_same_epoch", keys.REGISTER, expected, desired, reply),
                    *[("op", "wake", keys.full(k), "1", None)] * wakes,
                    ("decision", reply),
                ]
            case {"t": "vote", "k": k, "flag": flag}:
                self.steps.append(("vote", k, flag, line.get("planned")))
            case {"t": "decision", "record": record}:
                self.steps.append(("decision", record))
            case _:
                self.steps.append((line["t"],))
