"""Reads a recorded run as store operations: the text that was sent, and when each operation took effect.

recordings/ranks.py reads the same lines for the model, and reports their flaws. Here a flawed line only
ends the reading.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple

from coxless.protocol import keys
from coxless_traces.recordings.files import RecordedLines
from coxless_traces.recordings.ranks import FOREVER
from coxless_traces.recordings.supervisors import SupervisorLog


class Operation(NamedTuple):
    """One store operation. `what` is add, set, append, compare_set, read, wait, barrier or delete."""

    file: str
    line: int
    rank: int
    what: str
    key: str
    given: tuple[Any, ...]
    """What the operation was given besides the key: an amount, a value, the expected and the desired value,
    or a barrier's size."""
    reply: Any
    """None if it has no reply, and for a read that found the key missing."""
    begin: int
    end: int
    """It took effect between `begin` and `end` (ns). FOREVER if nothing shows a latest moment."""
    sure: bool = True
    """Whether it surely took effect: it has its reply, or the next operation on its connection has one."""


class Process(NamedTuple):
    """A process with a recording. Its last operation may have taken effect without a line: one of each kind."""

    rank: int
    nonce: str
    since: int
    """When its last recorded operation had ended. An operation without a line began after that."""
    stands_at: int | None = None
    """The iteration of its last decision."""


class Cut(NamedTuple):
    """A key was deleted, or all keys were lost, between these two moments."""

    begin: int
    end: int
    sure: bool
    loss: bool = False
    """Whether all keys were lost. A process that was connected before has to connect again."""


class History(NamedTuple):
    """What a run asked of its store, and what nobody can have recorded."""

    operations: tuple[Operation, ...]
    processes: tuple[Process, ...] = ()
    losses: tuple[Cut, ...] | None = ()
    """The store losses that a supervisor saw. None if nobody watched the store: then it may have lost its
    data at any time."""
    whole: bool = True
    """Whether every rank has a recording. If so, a value without a recorded write was written by nobody."""


class _Unreadable(Exception):
    pass


def history_of(run: list[RecordedLines], log: SupervisorLog) -> History | None:
    """The recordings of a run as operations. None if a line cannot be read."""
    files: list[_File] = []
    for recorded in run:
        file = _File(recorded.name)
        try:
            for number, fields in recorded.lines if recorded.kind == "rank" else ():
                file.read(number, fields)
        except _Unreadable, KeyError, TypeError, ValueError, IndexError, AttributeError:
            return None
        if file.lines:
            files.append(file)
    until = min((file.until for file in files), default=FOREVER)
    deaths = sorted(loss.end for loss in log.losses or ())
    asked = [_before_death(one, deaths) for file in files for one in file.stretched()]
    asked += [one for file in files for one in file.deletions]
    operations = [within for one in asked if (within := _within(one, until))]
    whole = bool(files) and set(range(max(file.world_size for file in files))) <= {file.rank for file in files}
    return History(
        tuple(operations),
        tuple(file.process() for file in files),
        _losses(operations, log),
        whole and until == FOREVER,
    )


def _before_death(one: Operation, deaths: list[int]) -> Operation:
    """A reply may arrive after its store was seen dead. No operation with a reply goes on to the next store."""
    at = bisect_left(deaths, one.begin + 1)
    return one._replace(end=min(one.end, deaths[at] - 1)) if one.sure and at < len(deaths) else one


def _within(one: Operation, until: int) -> Operation | None:
    """The operation, if it began before `until`. From then on some processes acted without a line: a file was full."""
    if one.end <= until:
        return one
    return None if one.begin > until else one._replace(reply=None, end=FOREVER, sure=False)


def _losses(operations: list[Operation], log: SupervisorLog) -> tuple[Cut, ...] | None:
    """When each loss can have happened.

    It was after the last reply of the store that died, and before the supervisor saw it dead.
    """
    if log.losses is None or log.stores_started > 1:
        return None  # a second one is another store of this run
    deaths = sorted(log.losses, key=lambda loss: loss.end)
    latest = [loss.begin for loss in deaths]
    ends = [loss.end for loss in deaths]
    for one in operations:
        if (
            one.sure and one.what not in ("set", "append") and one.reply is not False
        ):  # False says the caller's own clock
            at = bisect_left(ends, one.end)
            if at < len(ends):
                latest[at] = max(latest[at], one.begin)
    return tuple(Cut(begin, end, sure=True, loss=True) for begin, end in zip(latest, ends, strict=True))


class _File:
    def __init__(self, name: str) -> None:
        self.name = name
        self.rank = self.world_size = 0
        self.nonce = ""
        self.until = FOREVER
        self.lines = 0
        self.main: list[Operation | None] = []
        """The operations of its training thread; None where its connection broke."""
        self.deletions: list[Operation] = []
        self.since = 0
        self.stands_at: int | None = None

    def process(self) -> Process:
        return Process(self.rank, self.nonce, self.since, self.stands_at)

    def read(self, number: int, fields: dict[str, Any]) -> None:
        self.lines += 1
        kind = fields["t"]
        match kind:
            case "start":
                self.rank, self.world_size, self.nonce = fields["rank"], fields["world_size"], fields["nonce"]
                self.since = _number(fields["b"])
            case "op" | "broken":
                self._operation(number, fields, sure=kind == "op")
            case "fast":
                self._fast(number, fields)
            case "delete" | "forgot":
                sure = kind == "delete"
                doomed = list(map(_text, fields["a"]))[:1]  # of those forgotten only the first may have been deleted
                end = _number(fields["e"]) if sure else FOREVER
                self.deletions += [
                    self._of(number, "delete", key, (), None, (_number(fields["b"]), end), sure) for key in doomed
                ]
            case "decision":
                self.stands_at = int(_text(fields["record"]).split(" ")[2])
            case "full":
                self.until = min(self.until, _number(fields["b"]))

    def _of(
        self,
        line: int,
        what: str,
        key: str,
        given: tuple[Any, ...],
        reply: Any,
        times: tuple[int, int],
        sure: bool = True,
    ) -> Operation:
        return Operation(self.name, line, self.rank, what, key, given, reply, *times, sure)

    def _operation(self, number: int, fields: dict[str, Any], sure: bool) -> None:
        kind, given, reply = fields["o"], fields["a"], fields.get("r")
        begin, end = _number(fields["b"]), _number(fields["e"])
        self.since = end
        if not sure:
            self.main.append(None)
        if kind in (
            "JoinTimedOut",
            "ReadHeartbeat",
        ):  # asks the store nothing; is recorded as what its reader made of it
            return
        what, types, replies = _KINDS[kind]
        key, *rest = given
        fits = isinstance(key, str) and len(rest) == len(types)
        if not fits or not all(type(one) is wanted for one, wanted in zip(rest, types, strict=True)):
            raise _Unreadable
        if sure and type(reply) not in replies:
            raise _Unreadable
        times = (begin, end if sure else FOREVER)
        self.main.append(self._of(number, what, key, tuple(rest), reply if sure else None, times, sure))

    def _fast(self, number: int, fields: dict[str, Any]) -> None:
        k, size = _number(fields["k"]), _number(fields["size"])
        times = self.since, _ = _number(fields["b"]), _number(fields["e"])
        expected, desired, reply = (_text(fields[name]) for name in "xdr")
        self.since, self.stands_at = times[1], k + 1
        self.main += [
            self._of(number, "barrier", keys.count(k), (size,), True, times),
            self._of(number, "compare_set", keys.REGISTER, (expected, desired), reply, times),
        ]
        if reply == desired and "wake" not in fields:
            self.main.append(self._of(number, "set", keys.full(k), ("1",), None, times))

    def stretched(self) -> Iterator[Operation]:
        """The operations, with the time of those without a reply (set and append) extended.

        They have taken effect when the next operation with a reply has. If that one found the connection
        broken, nobody knows whether they did.
        """
        until, sure = FOREVER, False
        for one in reversed(self.main):
            if one is None:
                until, sure = FOREVER, False
            elif not one.sure:
                yield one
            elif one.what in ("set", "append"):
                yield one._replace(end=until, sure=sure)
            else:
                until, sure = one.end, True
                yield one


_KINDS: dict[str, tuple[str, tuple[type, ...], tuple[type, ...]]] = {
    "Add": ("add", (int,), (int,)),
    "Set": ("set", (str,), (type(None),)),
    "Append": ("append", (str,), (type(None),)),
    "CompareSet": ("compare_set", (str, str), (str,)),
    "Barrier": ("barrier", (int,), (bool,)),
    "Read": ("read", (), (str, type(None))),
    "Wait": ("wait", (), (bool,)),
}
"""For each recorded operation: its name here, the types of what it is given besides the key, and the types of
its reply."""


def _number(value: Any) -> int:
    if type(value) is not int:
        raise _Unreadable
    return value


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise _Unreadable
    return value


def by_key(operations: tuple[Operation, ...]) -> dict[str, list[Operation]]:
    """The operations on each key, in the order in which they began."""
    found: dict[str, list[Operation]] = defaultdict(list)
    for one in sorted(operations, key=lambda one: one.begin):
        found[one.key].append(one)
    return found
