"""Serves the store calls of a crew's background thread (heartbeats, key deletion) in a replay, and checks their timing.

The model has no single heartbeats, and lets a process delete its keys at any time. So a deletion of one of the model's
keys is held back here, and reaches the real store where the trace has its step. All else reaches the store at once.
"""

import json
import math
import re
from collections.abc import Callable, Iterable
from typing import Any

from torch.distributed import DistNetworkError

from coxless.protocol import keys
from coxless.protocol.operations import CompareSet, Delete, Read, Set
from coxless.protocol.values import LEFT, Member, parse_member
from coxless.runtime.iteration import Iteration
from coxless_traces.conformance.protocol.expectations import HEARTBEAT_INTERVAL, Entry, Event
from coxless_traces.conformance.protocol.stepped_store import (
    OUTSIDE,
    ListKeys,
    Request,
    SteppedStore,
    is_of_the_protocol,
)

ROUND = 1.0
"""How long (s) the background thread may delay a key's deletion. Keys that seldom exist have no limit."""
RETRY = 0.05
"""The delay (s) before a broken connection is replaced."""
_EXACT = 1e-6
_BEATS = keys.heartbeat("")
_BARRIER = re.compile(r"global_iteration_barrier:([0-9]+):")


class Chores:
    """Checks that a crew's background thread sends heartbeats, publishes its status and deletes old keys on time."""

    def __init__(
        self,
        clock: Callable[[], float],
        perform: Callable[[Request], Any],
        expect: Callable[[str, object, object], object],
        events: list[Event],
        note: dict[str, object],
        stall: float,
    ) -> None:
        """Set up the checks for one process, with no heartbeat or deletion due yet.

        Args:
            clock: Returns the simulated time (s) of the process.
            perform: Performs a request on the real store.
            expect: Compares two values. It takes a description, the expected value and the actual one.
            events: The list to which the events that the library must log are appended.
            note: The constant fields of the status report that the process writes to the store.
            stall: How long (s) the training loop may make no call to the crew before it counts as stalled.
        """
        self._clock, self._perform, self._expect, self._events, self._stall = clock, perform, expect, events, stall
        self.client: SteppedStore | None = None
        self.cut = False
        """Whether the thread's connection is lost. The thread notices it at its next operation that has a reply."""
        self.reconnects = False
        """Whether the thread has noticed the lost connection, and has no new one yet."""
        self.recorded: list[Entry] = []
        """The entries that the recording must have for the deletions."""
        self.member: Member | None = None
        self.first = self.failed = 0
        self._iteration = 0
        self._decided_at = self._called_at = clock()
        self._in_call, self._stalled, self.leaving = True, False, False
        self._beats, self._beat_due = 0, math.inf
        self._unconfirmed = False
        self._fixed, self._note_due = note, dict[str, object]()
        self._note: dict[str, object] = {}
        self._published = {keys.BARRIER_KIND: keys.COMMAND}
        self._unpublished = set(self._published)
        self._doomed: list[tuple[str, float]] = []
        """The keys to delete, each with the latest time."""
        self._interrupted: list[str] = []
        self._sweep: tuple[Iteration, float] | None = None

    # --- what the training thread does

    def named(self, member: Member) -> None:
        self.member, self._beat_due = member, self._clock()

    def sign_of_life(self, *, in_call: bool = False, beat: bool = False) -> None:
        self._notice_stall()
        self._in_call, self._called_at = in_call, self._clock()
        if self._stalled:
            self._events.append(("loop_resumed", {}))
        if self._stalled or beat:
            self._stalled, self._beat_due = False, self._clock()

    def thawed(self) -> None:
        """Reschedule the overdue heartbeat and key deletions to now, after the simulated process was frozen."""
        now = self._called_at = self._clock()
        self._beat_due = now
        self._doomed = [(key, max(due, now)) for key, due in self._doomed]
        self._sweep = self._sweep and (self._sweep[0], now)

    def decided(self, iteration: Iteration, *, failed: bool) -> None:
        """Record that the crew has begun `iteration`; `failed` says that the previous training step failed unplanned.

        After a membership change, the lowest rank that stays is expected to delete the store's obsolete keys.
        """
        self._iteration, self._decided_at = iteration.number, self._clock()
        self.first, self.failed = (iteration.number, 0) if iteration.rejoined else (self.first, self.failed + failed)
        staying = [member for member in iteration.participants if member not in iteration.joined]
        if staying[:1] == [self.member] and not iteration.rejoined and (iteration.joined or iteration.left):
            self.doom(f"{_BEATS}{member}" for member in iteration.left)
            self._sweep = iteration, self._clock() + ROUND

    def doom(self, doomed: Iterable[str]) -> None:
        self._doomed += [(key, math.inf if _is_rare(key) else self._clock() + ROUND) for key in doomed]

    def publish(self, name: str, value: str) -> None:
        self._published[f"published:{name}"] = value
        self._unpublished = set(self._published)

    def leaves(self) -> None:
        self.leaving, self._beat_due, self._note_due = True, math.inf, {}

    def has_left(self) -> None:
        """Check that a process that left the crew has said so in the store, and has deleted its obsolete keys.

        Nothing is checked if its store connection is broken.
        """
        if self.member is None or self.cut:
            return
        held = self._perform(ListKeys())
        self._expect("the last heartbeat", LEFT, self._look(f"{_BEATS}{self.member}"))
        self._expect("keys left undeleted at the end", [], [key for key, _ in self._doomed])
        newest = parse_member(json.loads(self._look(keys.process_note(self.member.rank)) or "{}").get("member", ""))
        if newest == self.member:
            self._expect("failed updates in the last note", self.failed, self._note.get("failed"))
        else:
            self._expect("the note of a replaced process", True, f"published:replaced_of_rank_{newest.rank}" in held)

    # --- what the housekeeping thread does

    def connect(self, client: SteppedStore) -> None:
        again, self.client = self.client is not None, client
        self.cut = self.reconnects = False
        if not again:
            return
        # Without its last heartbeat the store may have lost its data, and the doomed keys may be in use again.
        if self._look(f"{_BEATS}{self.member}") is None:
            self._interrupted, self._doomed, self._sweep = [key for key, _ in self._doomed], [], None
        self.recorded += [("forgot", key) for key in self._interrupted if is_of_the_protocol(key)]
        self._interrupted, self._note, self._note_due = [], {}, {}
        self._unpublished = set(self._published)

    def serve(self, request: Request, patience: float) -> Any:
        if isinstance(request, Set):
            self._set(request.key, request.value)
            return None if self.cut else self._perform(request)
        if self.cut:
            self._break(request)
        if isinstance(request, Delete):
            self._delete(request.key)
            if is_of_the_protocol(request.key):
                return None
        reply = self._perform(request)
        if isinstance(request, ListKeys):
            self._listed(reply)
        elif isinstance(request, CompareSet) and request.key == OUTSIDE + keys.RUN:
            self._unconfirmed = False
        return reply

    def check(self) -> None:
        """Check that the background thread is not late with a heartbeat, a status report or the deletion of a key.

        Call this only after the simulated scheduler has let the thread run.
        """
        self._notice_stall()
        now = self._clock()
        if self.member is None or self.leaving:
            return
        if not self._stalled and self._beat_due < now - _EXACT:
            self._expect("the time of a heartbeat", self._beat_due, f"none until {now}")
        self._expect("a heartbeat without a look at whose store it is", False, self._unconfirmed)
        self._expect("texts that are not published", set(), self._unpublished)
        self._expect("overdue deletions", [], [key for key, due in self._doomed if due + RETRY < now - _EXACT])
        self._expect("an overdue sweep", False, self._sweep is not None and self._sweep[1] + RETRY < now - _EXACT)
        self._check_note()

    def _break(self, request: Request) -> None:
        if isinstance(request, Delete):
            self._interrupted = [request.key]
        elif isinstance(request, ListKeys):
            self._sweep = None
        if not self.leaving:
            self._notice_stall()
            self.reconnects, self._beat_due = True, self._clock() + RETRY
        raise DistNetworkError("the replay cut the connection")

    def _set(self, key: str, value: str) -> None:
        assert self.member is not None
        if key == keys.process_note(self.member.rank):
            self._expect("a note that is written again unchanged", False, self._note == json.loads(value))
            self._note = json.loads(value)
        elif key in self._published:
            self._expect(f"the text of {key} that is due", self._published[key], key in self._unpublished and value)
            self._unpublished.discard(key)
        elif self.leaving:
            last_words = f"{_BEATS}{self.member}", f"published:replaced_of_rank_{self.member.rank}"
            self._expect(f"whether it writes {key} when it leaves", key in last_words, True)
        else:
            self._beat(key, value)

    def _beat(self, key: str, value: str) -> None:
        self._notice_stall()
        self._check_note()
        now = self._clock()
        self._beats += 1
        self._expect(
            "a heartbeat", f"{_BEATS}{self.member} {self._beats} {self._iteration}", f"{key} {value}".rpartition(" ")[0]
        )
        if self._stalled or abs(now - self._beat_due) > _EXACT:
            self._expect(
                "the time of a heartbeat", "none, as the loop stalls" if self._stalled else self._beat_due, now
            )
        self._beat_due, self._unconfirmed = now + HEARTBEAT_INTERVAL, True
        self._expect_note(now)

    def _notice_stall(self) -> None:
        due = self._beat_due
        if not (self._stalled or self._in_call) and self._called_at + self._stall < due <= self._clock() + _EXACT:
            self._stalled = True
            self._events.append(("loop_stalled", {}))
            self._expect_note(due)

    def _expect_note(self, now: float) -> None:
        changing = {"member": str(self.member), "first": self.first, "failed": self.failed, "stalled": self._stalled}
        # The thread looks at the loop once in a round.
        quiet = range(int(now - self._called_at - ROUND - RETRY - _EXACT), int(now - self._decided_at + _EXACT) + 1)
        self._note_due = {**self._fixed, **changing, "quiet": quiet, "waits": self._in_call}

    def _check_note(self) -> None:
        due, note, self._note_due = self._note_due, self._note, {}
        if due and isinstance(quiet := due["quiet"], range) and note.get("quiet") in quiet:
            due |= {"quiet": note["quiet"], "waits": bool(due["waits"] and note["quiet"])}
        self._expect("the note of the process", due, {name: note.get(name) for name in due})

    def _delete(self, key: str) -> None:
        found = min((each for each in self._doomed if each[0] == key), default=None)
        self._expect(f"whether it deletes {key}", found is not None, True)
        if found is not None:
            self._doomed.remove(found)
        if is_of_the_protocol(key):
            self.recorded.append(("delete", key))

    def _listed(self, held: list[str]) -> None:
        """Update which keys the background thread must delete, after it has listed the keys in the store (`held`).

        The thread lists them to find obsolete keys, or to skip the deletion of keys that do not exist.
        """
        if self._sweep is None:
            absent = [each for each in self._doomed if each[1] == math.inf and each[0] not in held]
            self.recorded += [("delete", key) for key, _ in absent]
            self._doomed = [each for each in self._doomed if each not in absent]
            return
        (iteration, _), self._sweep = self._sweep, None
        old = [key for key in held if (match := _BARRIER.match(key)) and int(match[1]) < iteration.number - 1]
        beating = [parse_member(key.removeprefix(_BEATS)) for key in held if key.startswith(_BEATS)]
        replaced = [
            f"{_BEATS}{member}"
            for member in beating
            if member not in iteration.participants
            and any(other.rank == member.rank and other > member for other in (*beating, *iteration.participants))
        ]
        self._doomed += [(key, self._clock()) for key in (*old, *replaced)]

    def _look(self, key: str) -> str | None:
        text: str | None = self._perform(Read("", key))
        return text


def _is_rare(key: str) -> bool:
    return key.endswith((":full", ":arrived"))
