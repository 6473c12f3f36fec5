"""Tells the crew through the store which processes are dead, and which ranks are abandoned (will not be restarted).

Without a mark the other ranks would have to wait for the heartbeat timeout or the join timeout.
"""

import bisect
import logging
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from functools import partial
from typing import NamedTuple, Protocol

from torch.distributed import Store

from coxless.errors import CorruptStoreError, CoxlessError, StoreUnreachableError
from coxless.protocol import keys
from coxless.protocol.keys import without_run
from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.text import printable
from coxless.protocol.values import DEAD, LEFT, parse_member
from coxless.runtime.abandoned_ranks import mark_abandoned, restart_key, unmark_abandoned
from coxless.runtime.run_identity import parse_run, prefix_of
from coxless.stores.address import redacted
from coxless.stores.connect import connect
from coxless.stores.connection import Connection, LazyConnection
from coxless.stores.outage import Outage
from coxless.stores.torch_stores import close_store

logger = logging.getLogger(__name__)

SECOND_MARK_AFTER = 0.5
"""Seconds. The last heartbeat of the dead process may still be in a socket buffer, and overwrite the first mark."""
RETRY_AFTER = 0.2
"""Seconds from a failed write to the next attempt."""
GIVE_UP_AFTER = 60.0
"""Seconds. By then the heartbeat timeout has told the crew."""
Opener = Callable[..., Store]
"""Takes the place of `connect`."""


class _Marks(Protocol):
    def compare_set(self, key: str, expected: str, desired: str, /) -> bytes | str: ...


def mark_dead(store: _Marks, tokens: Iterable[str], *, again: bool = False) -> tuple[str, ...]:
    """Write `dead` as the heartbeat of each of these members, except of those that have left.

    Args:
        store: a store or a Connection.
        tokens: names of members, `rank.n-nonce`. Each may have the prefix of its run, as in COXLESS_MEMBER_FILE;
            without one it belongs to the run that uses the store.
        again: write only where a heartbeat exists. One that was deleted since the first mark is not read any more, and
            a new one would stay in the store as garbage.

    Returns:
        The members that are marked dead now.

    Raises:
        Exception: whatever the store raises.
    """
    named = list(tokens)
    prefix = present_run(store) if any(without_run(token) == token for token in named) else ""
    return tuple(token for token in named if _mark(store, _heartbeat(token, prefix), again=again))


def expect_ranks(address: str, run_id: str, ranks: Iterable[int], opener: Opener | None = None) -> None:
    """Take back the marks that an earlier supervisor has left for these ranks. run_id "": of the store's present run.

    Raises:
        StoreUnreachableError: So there is one clear error, instead of one from each rank.
    """
    store = (opener or connect)(address)
    try:
        unmark_abandoned(store, prefix_of(run_id) if run_id else present_run(store), ranks)
    except CoxlessError:
        raise
    except RuntimeError as error:  # all errors of torch's stores
        reason = str(error).partition("\n")[0]
        raise StoreUnreachableError(
            f"the store at {redacted(address)} failed before any rank was started, so start again: {reason}"
        ) from None
    finally:
        close_store(store)


def connection_to(
    address: str, timeout: timedelta | None = None, outage: Outage | None = None, opener: Opener | None = None
) -> Connection:
    """A new connection to the store. Raises what `connect` raises."""
    opener = opener or connect
    store = opener(address) if timeout is None else opener(address, timeout=timeout)
    try:
        return Connection(store, outage=outage)  # it makes a client of its own
    finally:
        close_store(store)


def present_run(store: _Marks) -> str:
    """The key prefix of the run that uses the store; "" if no run does."""
    run = _text(store.compare_set(keys.RUN, keys.PROBE, keys.PROBE))
    return "" if run == keys.PROBE else prefix_of(parse_run(run))


def _heartbeat(token: str, prefix: str) -> str:
    member = without_run(token)
    return (token.removesuffix(member) or prefix) + keys.heartbeat(member)


def _mark(store: _Marks, key: str, *, again: bool) -> bool:
    # `left` must not be overwritten, and it may still arrive from the process. So each compare_set names the value
    # that it replaces.
    found = _text(store.compare_set(key, *((keys.PROBE, keys.PROBE) if again else ("", DEAD))))
    while found not in (DEAD, LEFT, keys.PROBE):
        expected, found = found, _text(store.compare_set(key, found, DEAD))
        if found == expected:  # the key was deleted in between
            return False
    return found == DEAD


def _text(value: bytes | str) -> str:
    return value if isinstance(value, str) else value.decode("ascii", errors="replace")


class _PendingWrite(NamedTuple):
    """A write to the store that is due at `due`. Times are on time.monotonic()."""

    due: float
    until: float
    """After this time the write is not attempted again."""
    failure: str
    """The log message if it cannot be written; "" if another write follows."""
    write: Callable[[Connection], bool]
    """Returns whether it has written; if not, it is called again."""


class DeadMarker:
    """Writes the marks in a thread and over a connection of its own.

    A store that hangs or is unreachable for a while therefore does not delay the supervisor. The marks are written when
    the store answers again.
    """

    def __init__(
        self,
        address: str,
        on_marked: Callable[[int, tuple[str, ...]], None],
        *,
        run_id: str = "",
        opener: Opener | None = None,
    ) -> None:
        """Start the thread.

        Args:
            address: the address of the store.
            on_marked: called in the thread after the first mark of a process, with its rank and the members that were
                marked. Members that had left are not among them.
            run_id: the run of these ranks; "": the run that uses the store.
            opener: connects to the store.
        """
        self._opener = opener
        self.address = self._address = address
        """Of the store. Set it when that moves."""
        self._on_marked = on_marked
        self._run_id = run_id
        self._due: list[_PendingWrite] = []
        """Sorted by their time, and then by their arrival."""
        self._early: dict[tuple[str, ...], tuple[str, ...]] = {}  # of each exiting process, those that were marked
        self._changed = threading.Condition()
        self._closing = False
        self._connection = self._connect_later()
        self._thread = threading.Thread(target=self._run, name="coxless-dead-marks", daemon=True)
        self._thread.start()

    def mark(self, rank: int, tokens: Iterable[str]) -> None:
        """Mark the members of a process that has ended, now and again half a second later. Does not block."""
        named = tuple(tokens)
        if named:
            what = f"rank {rank} could not be marked dead"
            self._push(0.0, what, partial(self._mark, rank, named, first=True))
            self._push(SECOND_MARK_AFTER, what, partial(self._mark, rank, named, first=False))

    def mark_early(self, tokens: Iterable[str]) -> None:
        """Mark the members of a process that is exiting. `mark` has to follow, and reports them. Does not block."""
        if named := tuple(tokens):
            self._push(0.0, "", partial(self._mark_early, named), until=time.monotonic())

    def announce_restart(self, tokens: Sequence[str]) -> None:
        """Tell `coxless status` that the process with these members will have a successor. Does not block."""
        if tokens:
            self._push(0.0, "", partial(self._announce_restart, tokens[-1]))

    def abandon(self, rank: int) -> None:
        """Tell the crew that this rank will not be restarted. Does not block."""
        self._push(0.0, f"rank {rank} could not be marked as abandoned", partial(self._abandon, rank))

    def close(self, patience: float = 2.0, *, write: bool = True) -> None:
        """End the thread.

        Args:
            patience: the most seconds to wait for it.
            write: whether to write the pending marks first, without waiting until they are due.
        """
        with self._changed:
            self._closing = True
            if not write:
                self._due.clear()
            self._changed.notify()
        self._thread.join(patience)

    def _push(
        self, after: float, failure: str, write: Callable[[Connection], bool], until: float | None = None
    ) -> None:
        now = time.monotonic()
        pending = _PendingWrite(now + after, until or now + GIVE_UP_AFTER, failure, write)
        with self._changed:
            bisect.insort(self._due, pending, key=lambda each: each.due)
            self._changed.notify()

    def _run(self) -> None:
        self._connected()  # before the first mark is due, because connecting takes longer than a mark should
        while True:
            with self._changed:
                while not self._closing and (not self._due or self._due[0].due > time.monotonic()):
                    self._changed.wait(None if not self._due else max(0.0, self._due[0].due - time.monotonic()))
                if not self._due:
                    break
                pending = self._due.pop(0)
            if self._written(pending):
                continue
            if self._closing:
                break
            if time.monotonic() < pending.until:
                self._push(RETRY_AFTER, pending.failure, pending.write, pending.until)
            elif pending.failure:
                logger.warning("%s: the store at %s did not answer", pending.failure, redacted(self._address))
        self._connection.close()

    def _written(self, pending: _PendingWrite) -> bool:
        for _ in range(2):  # a broken connection is noticed only when it is used
            if (connection := self._connected()) is None:
                return False
            try:
                return pending.write(connection)
            except CorruptStoreError as error:  # another attempt would not help
                if pending.failure:
                    logger.warning("%s: %s", pending.failure, printable(str(error)))
                return True
            except ConnectionBroken, CoxlessError:
                continue
        return False

    def _mark(self, rank: int, tokens: tuple[str, ...], connection: Connection, *, first: bool) -> bool:
        # The crew may have deleted an early mark already.
        early = self._early.get(tokens, ())
        marked = mark_dead(connection, tokens, again=not first or bool(early))
        marked = self._early.pop(tokens, ()) or marked
        if marked and first:
            self._on_marked(rank, marked)
        return True

    def _mark_early(self, tokens: tuple[str, ...], connection: Connection) -> bool:
        self._early[tokens] = mark_dead(connection, tokens)
        return True

    def _announce_restart(self, token: str, connection: Connection) -> bool:
        member = without_run(token)
        connection.set(token.removesuffix(member) + restart_key(parse_member(member).rank), member)
        connection.ping()
        return True

    def _abandon(self, rank: int, connection: Connection) -> bool:
        """Returns False, so that it is called again, while the ranks have not agreed on a run yet."""
        prefix = prefix_of(self._run_id) if self._run_id else present_run(connection)
        if prefix:
            mark_abandoned(connection, prefix, rank)
        return bool(prefix)

    def _connect_later(self) -> LazyConnection:
        return LazyConnection(partial(connection_to, self._address, timedelta(seconds=5), opener=self._opener), 1.0)

    def _connected(self) -> Connection | None:
        if self.address != self._address:
            self._connection.close()
            self._address = self.address
            self._connection = self._connect_later()
        try:
            return self._connection.get()
        except (CoxlessError, RuntimeError, ValueError) as error:
            logger.debug("no connection for the marks: %s", error)
            return None
