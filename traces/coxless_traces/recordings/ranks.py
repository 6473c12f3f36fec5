"""Reads recorded runs: JSON lines become operations in the model's words.

Nothing is skipped silently. Every line that is unknown or not understood becomes a `Flaw`.
"""

import re
from typing import Any, NamedTuple

from coxless.errors import CorruptStoreError
from coxless_model.spec.environment import SPARED
from coxless_traces.recordings.files import (
    CUT_SHORT,
    MAX_RANKS,
    SAME_PROCESS,
    WENT_ON,
    Flaw,
    Progress,
    RecordedLines,
    no_progress,
)
from coxless_traces.translation import Words

EVENTS = ("vote", "decision", "left", "end")
"""The kinds of lines that touch no store. They concern only the process that wrote them."""
FOREVER = 1 << 62
NONCE = re.compile("[0-9a-f]{1,16}")


class Item(NamedTuple):
    """A line, or one of several steps that a line tells, in the model's words."""

    file: str
    line: int
    kind: str
    name: str
    op: tuple[Any, ...] | None
    result: Any
    begin: int
    end: int
    """The latest moment at which it can have taken effect."""
    sent: int = 0
    """When it most likely took effect; 0 if that is its end."""
    timed_out: bool | None = None
    """For read_arrived while founding: whether the join timeout had passed, if the driver was asked."""
    unsure: bool = False
    """For an operation without a reply: it may not have arrived. The connection was found broken after it, or
    nothing followed."""
    emptied: bool = False
    """For a broken operation: what the process read next shows that the store had lost its data."""
    extra: bool = False
    """Whether this is one of several steps of a line, and not the first."""

    @property
    def likely(self) -> int:
        return self.sent or self.end

    @property
    def is_wait_in_vain(self) -> bool:
        """Whether it is a wait whose patience ran out. That says nothing about the store."""
        return self.kind == "op" and self.op is not None and self.op[0] == "wait" and self.result is None


class Recording(NamedTuple):
    """What one process recorded: the lines of its training thread, and those of its clean-up."""

    name: str
    rank: int
    pid: int
    world_size: int
    min_ranks: int
    begin: int
    main: tuple[Item, ...]
    clean_up: tuple[Item, ...]
    members: tuple[str, ...] = ()
    """The members that the process has been, as its decisions name them."""
    nonce: int = 0
    until: int = FOREVER
    """When its file reached the size limit."""
    stores: tuple[tuple[int, str, int], ...] = ()
    """If the launchers can move the store: the line, the ID and the time of each one that the process came to."""

    @property
    def first_moment(self) -> int:
        """When its first operation began; if it has none, when it began to record."""
        return (self.main[0].begin if self.main else 0) or self.begin

    @property
    def last_moment(self) -> int:
        """When its last operation began."""
        return next((item.begin for item in reversed(self.main) if item.begin), self.begin)


def recordings_of(run: list[RecordedLines], progress: Progress = no_progress) -> tuple[list[Recording], list[Flaw]]:
    """Understand the files that the ranks of a run have written.

    Returns:
        The recordings, in the order in which their processes began to act, and every flaw that was found.
    """
    flaws: list[Flaw] = []
    files = [file for file in run if file.kind == "rank" and file.lines]
    words = Words()
    for file in files:  # a list is known by the digest in its name, so all of them are read first
        words.learn_lists(fields for _, fields in file.lines)
    recordings: dict[tuple[int, int, int], Recording] = {}
    for done, file in enumerate(files):
        progress("understanding the lines", done, len(files))
        reader = _Reader(file.name, words, flaws)
        for number, fields in file.lines:
            reader.read(number, fields)
        if (recording := reader.recording(file.rank, file.pid)) is not None:
            same = recordings.setdefault((recording.rank, recording.nonce, recording.begin), recording)
            if same is not recording:
                flaws.append(Flaw(file.name, 1, SAME_PROCESS.format(same.name), damaged=True))
    return sorted(recordings.values(), key=lambda one: (one.first_moment, one.name)), flaws


class _Reader:
    """Turns the lines of one file into a Recording."""

    def __init__(self, name: str, words: Words, flaws: list[Flaw]) -> None:
        self.name, self.words, self.flaws = name, words, flaws
        self.main: list[Item] = []
        self.clean_up: list[Item] = []
        self.start: dict[str, Any] = {}
        self.members: dict[str, None] = {}
        self.stores: list[tuple[int, str, int]] = []
        self.last = 0
        self.until = FOREVER

    def read(self, number: int, fields: dict[str, Any]) -> None:
        try:
            self._read(number, fields)
        except (ValueError, KeyError, TypeError, IndexError, AttributeError, CorruptStoreError) as error:
            what = f"{type(error).__name__}: {error}" if isinstance(error, KeyError) else str(error)
            # A line of the right shape tells what happened, even if the protocol has no such value.
            shaped = isinstance(error, ValueError | CorruptStoreError)
            self.flaws.append(Flaw(self.name, number, f"not understood: {what}", damaged=not shaped))

    def _read(self, number: int, fields: dict[str, Any]) -> None:
        words, main = self.words, self.main
        match fields["t"]:
            case "start":
                if self.start:
                    raise TypeError("a second start line")
                self.start = fields
            case "op" | "broken" if fields["o"] == "JoinTimedOut":
                if not main or main[-1].name != "read_arrived":
                    raise ValueError("the join timeout is asked about only after read_arrived")
                if fields["t"] == "op":
                    main[-1] = main[-1]._replace(timed_out=fields["r"])
                else:
                    main[-1] = main[-1]._replace(kind="broken", end=self._time(number, fields)[1])
            case "op" | "broken" as kind:
                if type(fields["s"]) is not str:
                    raise TypeError("its step has no name")
                op, result = words.operation(fields["o"], fields["a"], fields.get("r"))
                begin, end = self._time(number, fields)
                if main and main[-1].kind == "broken" and kind == "op":
                    main[-1] = main[-1]._replace(emptied=words.shows_empty(fields["s"], op, result))
                barrier = op[0] == "barrier"
                # An arrival counts from the moment at which the store is asked.
                main.append(
                    Item(self.name, number, kind, fields["s"], op, result, begin, end, sent=begin if barrier else 0)
                )
                if barrier and kind == "op":  # one call, two steps of the model: to be counted, and to be let through
                    reply = ("barrier_reply", *op[1:])
                    main.append(Item(self.name, number, kind, "await_barrier", reply, result, begin, end, extra=True))
            case "fast":
                self._fast(number, fields)
            case "delete":
                begin, end = _moments(fields)
                op = ("delete_key", words.key(fields["a"][0]))
                self.clean_up.append(Item(self.name, number, "delete", "clean_up", op, None, begin, end))
            case "forgot":
                forgotten = tuple(map(words.key, fields["a"]))
                self.clean_up.append(Item(self.name, number, "forgot", "forgot", None, forgotten, *_moments(fields)))
            case "decision":
                record, members, me = fields["record"], fields["members"], fields["me"]
                told = (words.record(record), words.members(record.split(" ")[3], members), words.member_of(me))
                self.members[me] = None
                main.append(Item(self.name, number, "decision", "", None, told, 0, 0))
            case "vote":
                if fields["flag"] not in ("o", "f", "j"):
                    raise ValueError(f"no vote: {fields['flag']!r}")
                main.append(Item(self.name, number, "vote", "", None, (fields["k"], fields["flag"]), 0, 0))
            case "left" | "end" as kind:
                main.append(Item(self.name, number, kind, "", None, fields.get("what"), 0, 0))
            case "store":
                if type(fields["id"]) is not str or type(fields["b"]) is not int:
                    raise TypeError("a store has a text as its ID, and a number as its time")
                self.stores.append((number, fields["id"], fields["b"]))
            case "full":
                if type(fields["b"]) is not int:
                    raise TypeError("its time is no number")
                self.until = fields["b"]
                self.flaws.append(Flaw(self.name, number, CUT_SHORT if fields.get("inferred") else WENT_ON))
            case other:
                raise TypeError(f"unknown kind of line {other!r}")

    def _time(self, number: int, fields: dict[str, Any]) -> tuple[int, int]:
        begin, end = _moments(fields)
        # If the fast path ends early, its operations are recorded one by one, and two of them have the same
        # time.
        again = fields.get("s") == "propose_same_epoch" and bool(self.main) and begin == self.main[-1].begin
        if (begin < self.last and not again) or end < begin:
            self.flaws.append(Flaw(self.name, number, "its times go back"))
        self.last = end
        return begin, end

    def _fast(self, number: int, fields: dict[str, Any]) -> None:
        words, k, size = self.words, fields["k"], fields["size"]
        if type(k) is not int or type(size) is not int:
            raise TypeError("k and size have to be numbers")
        expected, desired, reply = words.record(fields["x"]), words.record(fields["d"]), words.record(fields["r"])
        begin, end = self._time(number, fields)
        name, register = self.name, ("register",)
        propose = ("compare_set", register, expected, desired)
        self.main += [
            Item(name, number, "vote", "", None, (k, "o"), 0, 0),
            Item(name, number, "op", "arrive", ("barrier", ("count", k), size), "there", begin, end, begin, extra=True),
            Item(
                name,
                number,
                "op",
                "await_barrier",
                ("barrier_reply", ("count", k), size),
                "there",
                begin,
                end,
                extra=True,
            ),
            Item(name, number, "op", "propose_same_epoch", propose, reply, begin, end, extra=True),
        ]
        said = fields.get("wake")
        if said not in (None, SPARED) or (said is not None and reply != desired):
            raise ValueError(f"the wake is either {SPARED} by the winner, or not told of")
        if reply == desired:
            self.main.append(Item(name, number, "op", "wake", ("set", ("full", k), 1), said, begin, end, extra=True))
        self.main.append(Item(name, number, "decision", "", None, (reply, None, desired.winner), 0, 0, extra=True))

    def recording(self, rank: int, pid: int) -> Recording | None:
        start, main = self.start, self.main
        told: list[Any] = [start.get(each) for each in ("rank", "world_size", "min_ranks", "b")]
        nonce = start.get("nonce")
        if (
            any(type(each) is not int for each in told)
            or not isinstance(nonce, str)
            or not NONCE.fullmatch(nonce)
            or told[0] != rank
        ):
            self.flaws.append(Flaw(self.name, 1, f"does not begin with a start line of rank {rank}", damaged=True))
            return None
        if not rank < told[1] <= MAX_RANKS:
            what = f"rank {rank} of {told[1]:,} ranks: a recording can have up to {MAX_RANKS:,}, counted from 0"
            self.flaws.append(Flaw(self.name, 1, what, damaged=True))
            return None
        return Recording(
            self.name, rank, pid, told[1], told[2], told[3], _stretched(main), tuple(self.clean_up),
            tuple(self.members), self.words.number(nonce), self.until, tuple(self.stores),
        )  # fmt: skip


def _moments(fields: dict[str, Any]) -> tuple[int, int]:
    """When the operation of a line began and ended (ns)."""
    begin, end = fields["b"], fields["e"]
    if type(begin) is not int or type(end) is not int:
        raise TypeError("its times are no numbers")
    return begin, end


def _stretched(items: list[Item]) -> tuple[Item, ...]:
    """Extend the time of the operations without a reply (set and append).

    They have taken effect when the next operation with a reply has. If that one found the connection broken,
    nobody knows whether they did.
    """
    until, unsure, stretched = FOREVER, True, []
    for item in reversed(items):
        if item.op is not None:
            if item.op[0] in ("set", "append") and item.result != SPARED:
                item = item._replace(end=until, sent=item.end, unsure=unsure)
            else:
                until, unsure = item.end, item.kind == "broken"
        stretched.append(item)
    return tuple(reversed(stretched))
