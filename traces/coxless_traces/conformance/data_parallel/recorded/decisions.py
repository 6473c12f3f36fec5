"""Reads the votes and decisions that a process recorded, and checks its recorded training events against them."""

from functools import lru_cache
from typing import NamedTuple

from coxless.errors import CorruptStoreError
from coxless.protocol.values import Member, Record, epoch_start, parse_member, parse_members, parse_record
from coxless.training.machine.state import Decided
from coxless_traces.conformance.data_parallel.recorded.entries import DisagreementError, Entry
from coxless_traces.recordings.files import Line, RecordedLines


class _Members(NamedTuple):
    members: frozenset[Member]
    ranks: frozenset[int]
    holders: frozenset[int]
    """The ranks that hold the training state when this list of members takes effect."""


class Decision(NamedTuple):
    """The crew's decision on one iteration (who takes part, whether the last update commits), as a process saw it."""

    record: Record
    listed: _Members
    me: Member
    rejoined: bool
    votes: frozenset[str]
    """The process's votes on the previous iteration: "o" (ok), "f" (failed) or "j" (has no model state)."""
    place: str
    """Where the decision is recorded, as `file:line`."""
    earlier: str
    """Where the previous decision is recorded, as `file:line`."""


def nonce_of(file: RecordedLines) -> str:
    """Return the random id (nonce) of the process that wrote this recording; empty if the file has no lines."""
    return str(file.lines[0][1].get("nonce")) if file.lines else ""


class Decisions:
    """The crew decisions in one process's protocol recording, against which its training events are checked.

    The recording is read up to its first missing or damaged line. Reporting that line is left to the protocol check.
    """

    def __init__(self, file: RecordedLines | None) -> None:
        self._known: dict[int, list[Decision]] = {}
        self._latest: Decision | None = None
        self._votes: set[str] = set()
        self._left = False
        self._name = "" if file is None else file.name
        self._before: Decision | None = None
        """The last decision that `check` has matched to a training event."""
        self._tied = True
        for index, (number, line) in enumerate(() if file is None else file.lines):
            try:
                if line["n"] != index:
                    break
                self._read(number, line)
            except ValueError, KeyError, TypeError, CorruptStoreError:
                break

    def _read(self, number: int, line: Line) -> None:
        latest, kind = self._latest, line["t"]
        self._left = self._left or kind == "left"
        if kind in ("vote", "fast") and latest is not None and line["k"] == latest.record.iteration:
            self._votes.add("o" if kind == "fast" else str(line["flag"]))
        if kind == "decision":
            record, me = parse_record(line["record"]), parse_member(line["me"])
            listed = _members(record.epoch, line["members"])
        elif kind == "fast" and latest is not None:
            record, listed, me = parse_record(line["r"]), latest.listed, latest.me
        else:
            return
        if latest is not None and latest.record.same_decision(record):
            return
        follows = latest is not None and (latest.record.iteration + 1, latest.me) == (record.iteration, me)
        place, earlier = f"{self._name}:{number}", "" if latest is None else latest.place
        self._latest = Decision(record, listed, me, not follows, frozenset(self._votes), place, earlier)
        self._known.setdefault(record.iteration, []).append(self._latest)
        self._votes.clear()

    def check(self, entry: Entry) -> Decision | None:
        """Match the next training event to the crew decision that the process recorded, and return that decision.

        Returns None if the event does not report a decision, or if the recorded decisions have run out. Pass the events
        in order, since each match is remembered.

        Raises:
            DisagreementError: The process's protocol recording has a different decision, or lacks this one.
        """
        event = entry.event
        if not isinstance(event, Decided) or not self._tied:
            return None
        known = self._known.get(event.number, [])
        decision = next((each for each in known if each.record.epoch == entry.epoch), None)
        if decision is None:
            self._tied = False
            by_hand = entry.advanced and (self._latest is None or event.number > self._latest.record.iteration)
            if not self._left and (self._before is self._latest or by_hand):
                return None
            raise DisagreementError(f"{self._name} has no decision on iteration {event.number} in epoch {entry.epoch}")
        if not entry.advanced and decision.earlier != ("" if self._before is None else self._before.place):
            raise DisagreementError(f"iteration {event.number} does not follow the last one that the training has seen")
        for name, said, decided in zip(Decided._fields, event, self._event_of(decision), strict=True):
            if said != decided:
                raise DisagreementError(
                    f"iteration {event.number}: the training has `{name}` as {_shown(said)}, and the decision in "
                    f"{decision.place} has {_shown(decided)}"
                )
        self._before = decision
        return decision

    def unseen(self) -> list[int]:
        """Return the numbers of the committed iterations that the process's checked training events do not reach."""
        learnt = 0 if self._before is None else self._before.record.iteration
        later = (each for number, known in self._known.items() if number > learnt for each in known)
        return sorted({each.record.iteration - 1 for each in later if each.record.committed and not each.rejoined})

    def _event_of(self, decision: Decision) -> Decided:
        record, listed, before = decision.record, decision.listed, self._before
        same_epoch = before is not None and before.record.epoch == record.epoch
        stayed = listed.ranks
        if not same_epoch:
            stayed = frozenset(() if before is None else (each.rank for each in before.listed.members & listed.members))
        # An epoch lasts only while all hold the state.
        holders = listed.ranks if record.iteration > epoch_start(record.epoch) else listed.holders
        return Decided(record.iteration, listed.ranks, stayed, holders, record.committed, decision.rejoined, same_epoch)


@lru_cache(maxsize=256)
def _members(epoch: str, text: str) -> _Members:
    listed = parse_members(epoch, text)
    return _Members(
        frozenset(member for member, _ in listed),
        frozenset(member.rank for member, _ in listed),
        frozenset(member.rank for member, holds in listed if holds),
    )


def _shown(value: object) -> str:
    return f"{sorted(value) if isinstance(value, frozenset) else value}"[:200]
