"""A `torch.distributed.Store` on etcd v3: for a crew, process group or rendezvous without a single point of failure.

Each operation has the same guarantees as in a TCPStore, with one difference: `set`, `append` and `multi_set` return
only when etcd's members have agreed on them. docs/clusters.md has the settings that etcd needs.

An unanswered call moves to the next member after a third of its timeout, at most 5 s. Without a quorum, calls fail
after their timeout, and a write may or may not have taken effect. While etcd is full, the ranks take no rank for
dead, and wait until the crew's `timeout` raises StoreUnreachableError.

The client is grpcio's blocking channel with the protocol messages of aetcd. It was by far the fastest candidate: a
compare-and-set transaction took 0.26 ms, against 0.71 ms with the JSON gateway of etcd3gw. Both packages are maintained
and install on every supported Python without a compiler. aetcd's own client has only an asyncio interface. And none of
the clients can repeat a write whose reply was lost without the risk of doing it twice.
"""

import itertools
import os
import random
import time
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any

from aetcd import rpc
from torch.distributed import DistNetworkError, DistStoreError, Store

from coxless.stores.address import normalized, redacted
from coxless.stores.etcd.address import EtcdAddress, parse_etcd
from coxless.stores.etcd.cells import OPS, Cell, nested, put, written_at_least
from coxless.stores.etcd.cluster import GRACE, RANGE, Deadline, Refused
from coxless.stores.etcd.session import Outcome, Session, join, leave
from coxless.stores.etcd.space import FULL, Space
from coxless.stores.etcd.waiting import SLICE, Interrupt, wait_until_there

DEFAULT_TIMEOUT = timedelta(seconds=300)  # as in TCPStore
_REQUEST_BYTES = 1 << 20
"""Size of the values in one transaction. By default etcd takes 1.5 MiB in all."""
_INT64 = 1 << 63
_random = random.SystemRandom()  # drawing from the global generator would change the training's random numbers

# torch keeps the C++ half of a store alive, but not its Python half: PrefixStore("p", EtcdStore(…)) would call methods
# that are gone. So every store stays in this table until it is closed. That costs little: the connections belong to the
# session.
_alive: dict[int, EtcdStore] = {}


class EtcdStore(Store):  # type: ignore[misc]  # torch's types are not followed
    """A store with the keys of one run (a job's namespace) in etcd, shared by all processes that name the same run.

    Several threads can use it at once, and their calls do not wait for each other. It cannot be used across a fork:
    make it in the process that uses it. Every operation raises DistNetworkError if no member of etcd answered in time,
    and DistError if etcd refuses.

    A forked child must not fork again, or gRPC may abort it: start such a child with `spawn` or `forkserver`.
    `GRPC_ENABLE_FORK_SUPPORT=0` avoids that too, but a child that uses gRPC then hangs. Data loaders may fork.
    """

    def __init__(self, address: str, timeout: timedelta = DEFAULT_TIMEOUT) -> None:
        """Connect to etcd, and find or create the lease of the run: the key namespace that the address names.

        Args:
            address: "etcd://host:2379,host:2379/run"; see `EtcdAddress` for its options.
            timeout: The time limit of every operation that is not given its own.

        Raises:
            ValueError: `address` is malformed, or a file that it names cannot be read.
            DistNetworkError: No member of etcd answered in time, or a write failed because etcd is full.
            DistError: etcd refuses, for example the login.
        """
        if not normalized(address).startswith("etcd://"):
            raise ValueError(
                f"{redacted(address)!r} is not the address of an etcd: it has the form etcd://host:2379,host:2379/run"
            )
        parsed = parse_etcd(address)
        super().__init__()
        self._begin(parsed, join(parsed, Deadline(timeout)), timeout)

    def _begin(self, address: EtcdAddress, session: Session, timeout: timedelta) -> None:
        self.etcd = address
        self._session = session
        self._pid = os.getpid()
        self._closed = False
        self._interrupt = Interrupt()
        self.set_timeout(timeout)
        _alive[id(self)] = self

    def clone(self) -> EtcdStore:
        """Return another store for the same address, which shares this store's keys.

        If the keys were lost, for example because their lease expired, this store stays unusable. The clone works,
        under a new lease and without the old keys.
        """
        twin = EtcdStore.__new__(EtcdStore)
        Store.__init__(twin)
        twin._begin(self.etcd, join(self.etcd, Deadline(self.timeout)), self.timeout)
        return twin

    def close(self) -> None:
        """Close the store. The process's last store for an address also disconnects, and stops renewing the lease."""
        if not self._closed:
            self._closed = True
            _alive.pop(id(self), None)
            if self._pid == os.getpid():
                leave(self._session)

    def interrupt_waits(self) -> None:
        """Make this store's blocked `get`, `multi_get` and `wait` calls raise DistStoreError, now and in future."""
        self._interrupt.fire()

    def __repr__(self) -> str:
        return f"EtcdStore({str(self.etcd)!r})"

    # --- values

    def set(self, key: str, value: str | bytes) -> None:
        """Set the key, and wake those who wait for it."""
        cell, data = self._cell(key), _bytes(value)
        self._write(key, [], cell.overwrite(data, self._session.lease), [], self._deadline())

    def get(self, key: str) -> bytes:
        """Wait for the key and return its value. Raises DistStoreError if it is not there in time."""
        cell, deadline = self._cell(key), self._deadline()
        while True:
            value, revision = self._look(cell, deadline)
            if value is not None:
                return value
            if not wait_until_there(
                self._session, cell.base, cell.end, deadline, missing_at=revision, interrupt=self._interrupt
            ):
                raise _timed_out("get", deadline, [key])

    def add(self, key: str, amount: int) -> int:
        """Atomically add `amount` to the key's integer value (0 if missing), and return the sum.

        Raises ValueError if the value is not an integer or the sum needs more than 64 bits, and DistNetworkError if
        concurrent writes to the key defeat every attempt until the timeout.
        """
        cell, deadline, parts = self._cell(key), self._deadline(), ()
        for _ in _contended(deadline):
            held = cell.value(parts)
            if held is not None and amount == 0:
                return _number(key, held)
            number = _number(key, held or b"0") + amount
            if not -_INT64 <= number < _INT64:
                raise ValueError(f"add: {key!r} + {amount} is {number}, which has more than 64 bits")
            overwrite = cell.overwrite(str(number).encode(), self._session.lease)
            outcome = self._write(key, cell.unchanged(parts), overwrite, [cell.read()], deadline)
            if outcome.applied:
                return number
            parts = _parts(outcome)
        raise _outrun("add", key, deadline)

    def append(self, key: str, value: str | bytes) -> None:
        """Atomically append `value` to the key's value. A missing key is created."""
        cell, session = self._cell(key), self._session
        fragment = put(cell.appended(session.token()), _bytes(value), session.lease)
        self._write(key, [], [fragment], [], self._deadline())

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        """Compare-and-swap: set the key to `desired` if it holds `expected`. An empty `expected` matches a missing key.

        Returns:
            `desired` if the key was set, else what it holds, or `expected` if it is missing.
        """
        return self._compare_set(key, expected, desired, [])

    def compare_set_and_wake(self, key: str, expected: str | bytes, desired: str | bytes, wake: str) -> bytes:
        """Compare-and-swap `key` from `expected` to `desired`. On success, atomically also set the key `wake` to "1".

        That wakes the clients that wait for `wake`. An empty `expected` matches a missing key. If `expected` and
        `desired` are equal and not empty, nothing is written.

        Returns:
            `desired` if `key` was set, else its current value, or `expected` if it is missing.
        """
        return self._compare_set(key, expected, desired, self._cell(wake).overwrite(b"1", self._session.lease))

    def _compare_set(self, key: str, expected: str | bytes, desired: str | bytes, also: list[Any]) -> bytes:
        cell, deadline = self._cell(key), self._deadline()
        old, new = _bytes(expected), _bytes(desired)
        if old == new and old:
            # This changes nothing, so it is a read, for which etcd writes nothing to its disks.
            value, _ = self._look(cell, deadline)
            return old if value is None else value
        conditions = cell.holds(old) if old else cell.is_missing()
        overwrite = cell.overwrite(new, self._session.lease)
        for _ in _contended(deadline):
            outcome = self._write(key, conditions, [*overwrite, *also], [cell.read()], deadline)
            if outcome.applied:
                return new
            parts = _parts(outcome)
            value = cell.value(parts)
            if value is None and old:
                return old
            if value is not None and value != old:
                return value
            # The value is `old` but spans several etcd keys, or is empty, which counts as missing.
            conditions = cell.unchanged(parts)
        raise _outrun("compare_set", key, deadline)

    def delete_key(self, key: str) -> bool:
        """Delete the key, and return whether it was there."""
        cell, deadline = self._cell(key), self._deadline()
        outcome = self._write(key, [], cell.delete(), [], deadline)
        if outcome.responses is not None:
            return bool(outcome.responses[0].response_delete_range.deleted)
        # The reply was lost, so check whether the key existed at the revision before the deletion.
        before = rpc.RangeRequest(key=cell.base, range_end=cell.end, count_only=True, revision=outcome.revision - 1)
        try:
            return bool(self._session.cluster.call(RANGE, before, deadline).count)
        except Refused:  # etcd has deleted that revision since (compaction)
            raise DistNetworkError(f"delete_key: the reply about {key!r} was lost; it is deleted") from None

    # --- several keys

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        """Set each key to its value: atomically up to 50 keys and 1 MiB of values, else in several transactions."""
        if len(keys) != len(values):
            raise ValueError(f"multi_set: {len(keys)} keys and {len(values)} values")
        deadline = self._deadline()
        latest = dict(zip(keys, map(_bytes, values), strict=True))  # etcd refuses a transaction that puts a key twice
        batch: dict[str, bytes] = {}
        for key, value in latest.items():
            if batch and (len(batch) >= OPS // 2 or sum(map(len, batch.values())) + len(value) > _REQUEST_BYTES):
                self._set_all(batch, deadline)
                batch = {}
            batch[key] = value
        if batch:
            self._set_all(batch, deadline)

    def _set_all(self, batch: dict[str, bytes], deadline: Deadline) -> None:
        lease = self._session.lease
        operations = [each for key, value in batch.items() for each in self._cell(key).overwrite(value, lease)]
        self._write(max(batch, key=lambda key: len(batch[key])), [], operations, [], deadline)

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Wait for all keys and return their values. Raises DistStoreError if one is not there in time."""
        deadline = self._deadline()
        while True:
            self._wait("multi_get", keys, deadline)
            values = self._values([self._cell(key) for key in keys], deadline)
            found = [value for value in values if value is not None]
            if len(found) == len(keys):
                return found

    def check(self, keys: Sequence[str]) -> bool:
        """Whether all keys are there."""
        return not self._missing(keys, self._deadline())

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        """Wait for all keys. Raises DistStoreError if one is still missing after `timeout` (None: the store's)."""
        self._wait("wait", keys, self._deadline(timeout))

    def num_keys(self) -> int:
        """Return the number of keys in this store, not counting those of other jobs in the same etcd."""
        return len(self.list_keys())

    def list_keys(self) -> list[str]:
        """Return all keys in this store. Raises UnicodeDecodeError if one is not UTF-8."""
        self._here()
        layout = self._session.layout
        (response,), _ = self._session.read([layout.list_parts()], self._deadline())
        return layout.names(response.response_range.kvs)

    def has_extended_api(self) -> bool:
        """Return True: the store has `append`, `multi_get` and `multi_set`."""
        return True

    def refuses_writes(self) -> str:
        """Return an error message if this process's last write found etcd full; else "". It does no I/O."""
        return FULL if self._session.full else ""

    def space(self, timeout: timedelta) -> Space | None:
        """Return the database size and quota of etcd's fullest member; None if none answers within `timeout`."""
        self._here()
        return self._session.cluster.space(Deadline(timeout))

    # --- barrier

    def barrier(self, key: str, world_size: int, timeout: timedelta | None = None) -> None:
        """Count this caller at `key`, and wait until `world_size` callers have been counted.

        Use each key for one barrier, and write nothing else to it. `get(key)` returns the number of callers so far.
        One transaction counts the caller and, if it is the last one, opens the barrier for all.

        Raises:
            DistStoreError: Too few callers arrived within `timeout` (None: the store's). This caller stays counted.
        """
        cell, deadline, session = self._cell(key), self._deadline(timeout), self._session
        with session.openings.expected(cell.opened, deadline) as opening:
            count, opened = put(cell.counter, b"", session.lease), put(cell.opened, b"", session.lease)
            arrive = nested([written_at_least(cell.counter, world_size - 1)], [count, opened], [count])
            outcome = self._write(key, [], [arrive], [], deadline)
            closed_at = 0  # a revision at which the barrier was still closed; 0: unknown, as after a lost reply
            if outcome.responses is not None:
                if outcome.responses[0].response_txn.succeeded:
                    return
                closed_at = outcome.revision
                if opening.wait(closed_at, min(deadline.left_to_wait(), SLICE)):
                    return
            if opening.covered_since:
                closed_at = 0  # the watch reported no opening, but may have missed it, so read the key
            began = deadline.left_to_wait()
            if not wait_until_there(session, cell.opened, b"", deadline, missing_at=closed_at):
                raise _timed_out("barrier", deadline, [key])
            if opening.covered_since and began - deadline.left_to_wait() < GRACE:
                session.openings.distrust()

    # The names by which torch's C++ code calls these two methods. It calls the others by their own names.
    deleteKey = delete_key
    getNumKeys = num_keys

    # --- helpers

    def _here(self) -> None:
        if self._pid != os.getpid():
            raise RuntimeError(
                f"this EtcdStore was made in process {self._pid}, and connections do not survive a fork: "
                "make another one here"
            )

    def _cell(self, key: str) -> Cell:
        self._here()
        return self._session.layout.cell(key)

    def _deadline(self, timeout: timedelta | None = None) -> Deadline:
        return Deadline(self.timeout if timeout is None else timeout)

    def _look(self, cell: Cell, deadline: Deadline) -> tuple[bytes | None, int]:
        (response,), revision = self._session.read([cell.read()], deadline)
        return cell.value(response.response_range.kvs), revision

    def _values(self, cells: Sequence[Cell], deadline: Deadline) -> list[bytes | None]:
        values = []
        for start in range(0, len(cells), OPS):
            some = cells[start : start + OPS]
            responses, _ = self._session.read([cell.read() for cell in some], deadline)
            values += [cell.value(each.response_range.kvs) for cell, each in zip(some, responses, strict=True)]
        return values

    def _missing(self, keys: Sequence[str], deadline: Deadline) -> list[str]:
        missing = []
        for start in range(0, len(keys), OPS):
            some = keys[start : start + OPS]
            responses, _ = self._session.read([self._cell(key).count_parts() for key in some], deadline)
            missing += [key for key, each in zip(some, responses, strict=True) if not each.response_range.count]
        return missing

    def _wait(self, what: str, keys: Sequence[str], deadline: Deadline) -> None:
        missing = list(keys) if len(keys) == 1 else self._missing(keys, deadline)
        while missing:
            cell = self._cell(missing[0])
            if not wait_until_there(self._session, cell.base, cell.end, deadline, interrupt=self._interrupt):
                raise _timed_out(what, deadline, missing)
            # A key that was seen counts, even if it is deleted before the last one comes.
            missing = self._missing(missing[1:], deadline)

    def _write(
        self, key: str, conditions: list[Any], success: list[Any], failure: list[Any], deadline: Deadline
    ) -> Outcome:
        try:
            return self._session.write(conditions, success, failure, deadline)
        except Refused as refusal:
            if refusal.too_large:
                raise ValueError(
                    f"the value for {key!r} is too large: etcd takes 1.5 MiB in one request, "
                    "unless its --max-request-bytes says otherwise"
                ) from None
            raise


def _contended(deadline: Deadline) -> Iterator[None]:
    """Yield once for each attempt of a compare-and-swap retry loop, until the deadline.

    The second attempt comes at once. Before each further one it sleeps, with random exponential backoff.
    """
    for number in itertools.count():
        yield
        if deadline.left() <= 0:
            return
        if number:
            time.sleep(_random.random() * min(0.0005 * 2**number, 0.05))


def _bytes(value: str | bytes) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise TypeError(f"a value is str or bytes, not {type(value).__name__}")


def _number(key: str, held: bytes) -> int:
    try:
        return int(held)
    except ValueError:
        raise ValueError(f"add: {key!r} holds {held[:60]!r}, which is not a number") from None


def _parts(outcome: Outcome) -> Any:
    """Return a store key's etcd key-values, from a write whose conditions failed and which ran `Cell.read` instead."""
    assert outcome.responses is not None
    return outcome.responses[0].response_range.kvs


def _timed_out(what: str, deadline: Deadline, keys: Sequence[str]) -> DistStoreError:
    return DistStoreError(f"{what} timeout after {deadline.limit * 1000:.0f}ms, keys: {', '.join(keys)}")


def _outrun(what: str, key: str, deadline: Deadline) -> DistNetworkError:
    return DistNetworkError(
        f"{what}: others changed {key!r} each time before this client could, for {deadline.total:g} s"
    )
