"""Records a process's store operations as JSON lines, so that they can be checked against the protocol's model.

With COXLESS_TRACE=DIR each process writes a file of its own there. A line is written with one write() and O_APPEND,
after the operation has its reply. So a killed process loses at most the line of the operation (or of the fast path) in
flight, or leaves a torn line at the end. Times are CLOCK_MONOTONIC (ns), which all processes of one host share; the
start line names the clock. A file ends at COXLESS_TRACE_LIMIT bytes (64 MiB by default), or when the disk is full, with
a line that says so. Without COXLESS_TRACE nothing is written, and no clock is read.

    {"n": 7, "t": "op", "s": "sign", "o": "Append", "a": ["global_iteration_barrier:4:arrived", "0.1-ab.f,"],
     "r": null, "b": 8115…, "e": 8115…}
    {"n": 8, "t": "fast", "k": 5, "size": 4, "x": "c1 …", "d": "c1 …", "r": "c1 …", "b": 8115…, "e": 8116…}

n counts the lines of the file. t is the kind of the line: start, vote, op, broken (the operation may or may not have
taken effect), fast, delete, forgot (keys that are not deleted after all, since the connection broke; the first of them
may have been), decision, left, end (superseded), full (the limit), store (where the launchers can move it: the ID of
the store of the following operations) or provisional (the rank may still follow another run than the one that the line
names; it then begins a new file, as a new process does).

A fast line is a whole advance on the fast path: the vote o, the barrier with `size` members that let through, the
compare_set of the register from x to d with its reply r, the wake by the winner, and the decision. The supervisor has a
file of its own, with what it saw of the processes, in lines of the kind event.
"""

import hashlib
import json
import logging
import os
import platform
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from coxless.errors import CoxlessError
from coxless.protocol import Decision, Operation, RankState
from coxless.protocol.values import encode_members
from coxless.protocol.variables import path_variable, size_variable
from coxless.stores.connection import Connection

logger = logging.getLogger(__name__)

LIMIT = 64 * 1024 * 1024
SUFFIX = ".jsonl"
STORE_ID = "coxless_failover:recorded_as"
"""A key without the prefix of a run. The first rank that records in a store sets it."""
_LONGEST_ERROR = 300
now = time.monotonic_ns


def clock_name() -> str:
    """Return an ID of this process's CLOCK_MONOTONIC, equal for all processes of one boot and time namespace."""
    facts = b""
    for path in ("/proc/sys/kernel/random/boot_id", "/proc/self/timens_offsets"):
        with suppress(OSError):
            facts += Path(path).read_bytes()
    return hashlib.sha256(facts or platform.node().encode()).hexdigest()[:8]


class Recorder:
    """Logs one process's store operations to a JSON lines file, for `coxless validate`. It is thread-safe."""

    def __init__(self, folder: Path, name: str, *, limit: int = LIMIT) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._stem, self._limit = folder / name, limit
        self._lock = threading.Lock()
        self._begin_file()
        self.without_update: int | None = None
        """The latest iteration that was not meant to commit."""

    def _begin_file(self) -> None:
        self.path = Path(f"{self._stem}.{os.getpid()}.{now()}{SUFFIX}")
        self._descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        self._left = self._limit
        self._lines = 0
        self._size = 0
        """Bytes in whole lines so far."""
        self._last = 0
        """Bytes in the last line."""
        self._store: tuple[Callable[[], object], str] = object, ""
        """A weak reference to the client that has last asked for the ID of its store, and that ID."""

    def write(self, kind: str, **fields: Any) -> None:
        """Log one JSON line of this `kind` with these fields, unless the file has reached its size limit."""
        self._put(json.dumps({"t": kind, **fields}, separators=(",", ":"))[1:])

    def _put(self, fields: str) -> None:
        """Append one numbered line to the file. `fields` is the JSON text of an object without its opening brace."""
        with self._lock:
            if self._left <= 0:
                return
            line = b'{"n":%d,%s\n' % (self._lines, fields.encode())
            self._left -= len(line)
            if self._left <= 0:
                self._end("its limit is reached")
                return
            try:
                written = os.write(self._descriptor, line)
            except OSError as error:  # a full disk must not stop the training
                self._end(error.strerror or str(error))
                return
            if written < len(line):
                self._end("the disk is full")
                return
            self._lines += 1
            self._last = len(line)
            self._size += len(line)

    def _end(self, why: str) -> None:
        """Stop recording, log a warning with `why`, and write a last line that marks the file as full.

        If the disk has no room for that line, it overwrites the last recorded line.
        """
        logger.warning("nothing more is recorded to %s: %s", self.path, why)
        self._left = 0
        for kept, lines in ((self._size, self._lines), (self._size - self._last, self._lines - 1)):
            line = b'{"n":%d,"t":"full","b":%d}\n' % (lines, now())
            with suppress(OSError):
                os.ftruncate(self._descriptor, kept)
                if os.write(self._descriptor, line) == len(line):
                    return

    def close(self) -> None:
        """Close the file. Later calls that would log a line do nothing."""
        with self._lock:
            if self._descriptor >= 0:
                os.close(self._descriptor)
            self._left, self._descriptor = 0, -1

    # --- what a rank does

    def start(self, state: RankState) -> None:
        """Log the start of this process, with its rank, the world size, and an ID of its monotonic clock."""
        world = {"rank": state.rank, "world_size": state.world_size, "min_ranks": state.min_ranks, "nonce": state.nonce}
        self.write("start", **world, clock=clock_name(), b=now())

    def provisional(self, run_id: str) -> None:
        """Log that this rank belongs to a run with a made-up name, which may be given up before its first iteration."""
        self.write("provisional", run=run_id)

    def start_again(self, state: RankState) -> None:
        """Go on in a new file, since this process joins another run with a new identity."""
        with self._lock:
            former = self._descriptor
            try:
                self._begin_file()
            except OSError as error:
                self._end(error.strerror or str(error))
                return
            os.close(former)
        self.start(state)

    def store(self, connection: Connection) -> None:
        """Log the ID of the connection's store if it is a new one. Raises ConnectionBroken."""
        client, known = self._store
        if client() is not connection.store:
            with connection.within(""):
                found = connection.compare_set(STORE_ID, "", os.urandom(8).hex())
            self._store = weakref.ref(connection.store), found
            if found != known:
                self.write("store", id=found, b=now())

    def vote(self, state: RankState) -> None:
        """Log this rank's vote (whether its training step worked) on the present iteration, if it takes part in it."""
        if state.is_member:
            planned = {"planned": True} if state.record.iteration == self.without_update else {}
            self.write("vote", k=state.record.iteration, flag=state.flag, **planned)

    def operation(self, operation: Operation, reply: object, began: int) -> None:
        """Log a completed store operation, with its reply and the times at which it began and ended."""
        step, *arguments = operation
        self.write("op", s=step, o=type(operation).__name__, a=list(map(_plain, arguments)), r=reply, b=began, e=now())

    def broken(self, operation: Operation, began: int) -> None:
        """Log a store operation whose reply was lost, so that it may or may not have taken effect."""
        step, *arguments = operation
        self.write("broken", s=step, o=type(operation).__name__, a=list(map(_plain, arguments)), b=began, e=now())

    def decision(self, decision: Decision) -> None:
        """Log the iteration that the ranks have agreed on, with its membership list."""
        record, members, me = decision
        self.write("decision", record=str(record), members=encode_members(members), me=str(me))

    def fast(self, k: int, size: int, expected: str, desired: str, reply: str, began: int, *, spared: bool) -> None:
        """Log, in one line, a move from iteration `k` to the next that needed only a barrier and a compare-and-swap.

        For speed the JSON is formatted directly: these texts need no escapes.

        Args:
            k: The iteration that this rank left.
            size: How many members the barrier has.
            expected: The value that this rank expected in the store key that holds the latest agreed iteration.
            desired: The value that this rank proposed for that key.
            reply: The value that the key holds now.
            began: When the move began, on CLOCK_MONOTONIC (ns).
            spared: Whether this rank won the compare-and-swap and skipped setting the key that wakes waiting ranks.
        """
        wake = '"wake":"spared",' if spared else ""
        self._put(
            f'"t":"fast","k":{k},"size":{size},"x":"{expected}","d":"{desired}","r":"{reply}",{wake}"b":{began},"e":{now()}}}'
        )

    def forgot(self, doomed: Sequence[str], began: int) -> None:
        """Log that the deletion of the store keys `doomed` was given up because the connection broke.

        The first key may have been deleted all the same. `began` is when that attempt began, on CLOCK_MONOTONIC (ns).
        """
        self.write("forgot", a=list(doomed), b=began, e=now())

    def deletion(self, key: str, began: int) -> None:
        """Log that the background clean-up has deleted a store key."""
        self.write("delete", a=[key], b=began, e=now())

    def error(self, error: CoxlessError) -> None:
        """Log the type of the fatal error that ends the protocol for this process."""
        self.write("end", what=type(error).__name__)

    def left(self, error: BaseException | None = None) -> None:
        """Log that the process leaves the crew, and the exception that makes it leave."""
        if error is None or (isinstance(error, SystemExit) and error.code in (0, None)):
            self.write("left", b=now())
        else:
            self.write("left", error=_summary(error), b=now())

    # --- what its supervisor sees

    def event(self, kind: str, rank: int | None, **fields: object) -> None:
        """Log an event that `coxless run` has observed, such as the exit of a rank."""
        self.write("event", what=kind, rank=rank, **fields, b=now())


def _summary(error: BaseException) -> str:
    text = ""
    with suppress(Exception):  # a user's __str__ must not keep the rank from leaving
        text = str(error).partition("\n")[0]
    return f"{type(error).__name__}: {text}".removesuffix(": ")[:_LONGEST_ERROR]


def _plain(argument: object) -> object:
    return argument if isinstance(argument, int | str) else str(argument)


def recorder_from_env(name: str, environment: Mapping[str, str] = os.environ, *, below: str = "") -> Recorder | None:
    """Return a logger of this process's store operations if COXLESS_TRACE names a folder, else None.

    Its file's name begins with `name`, and it goes into the subfolder `below` if that is given.

    Raises:
        CoxlessError: The folder cannot be written to, or COXLESS_TRACE_LIMIT is not a size.
    """
    folder = path_variable("COXLESS_TRACE", environment)
    if folder is None:
        return None
    try:
        limit = size_variable("COXLESS_TRACE_LIMIT", LIMIT, environment)
    except ValueError as error:
        raise CoxlessError(str(error)) from None
    try:
        return Recorder(Path(folder, below), name, limit=limit)
    except (OSError, ValueError) as error:
        raise CoxlessError(
            f"cannot record to COXLESS_TRACE={folder}: {error}; give a folder that can be written to"
        ) from None
