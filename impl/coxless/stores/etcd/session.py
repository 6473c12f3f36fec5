"""This process's session in one run on etcd: the lease of the run's keys, and reads and writes that check it.

All keys of a run are under one lease. The first process creates it and writes its ID into a key, which is under the
lease, too. Later processes find it there. Every process renews the lease. When none has done so for the lease's time to
live, etcd deletes all keys of the run at once.

Every read and write has the condition that the lease's key is still the one found at the start. So the next call of a
process that was away for too long says that the store has lost its data. Keys of two leases are never mixed.
"""

import itertools
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, NamedTuple

import grpc
from aetcd import rpc
from torch.distributed import DistNetworkError

from coxless.stores.etcd.address import EtcdAddress
from coxless.stores.etcd.barrier import Openings
from coxless.stores.etcd.cells import Layout, created_at, nested, put, read, revision_is
from coxless.stores.etcd.cluster import (
    GRANT,
    KEEP_ALIVE,
    RANGE,
    REVOKE,
    TXN,
    Behind,
    Cluster,
    Deadline,
    Refused,
    Replaced,
    TurnedAway,
    Unanswered,
    gone_back,
)
from coxless.stores.etcd.space import FULL
from coxless.stores.etcd.space_watch import watch_space

logger = logging.getLogger(__name__)

_TRIAL_PAUSE = 0.25
"""Seconds between two writes that only find out whether etcd is still full."""


class Outcome(NamedTuple):
    """The result of `Session.write`: whether the conditions held, at which revision, and with which responses."""

    applied: bool
    revision: int
    responses: Sequence[Any] | None
    """The responses to the operations that were done; None if the write took effect and its reply was lost."""


@dataclass(slots=True)
class _Slot:
    """An etcd key that makes retried writes take effect at most once. One writer uses it at a time.

    Each write puts a *receipt*, its sequence number, into the slot, in the same transaction. And it has the condition
    that the slot has not changed since the writer's last write. So at most one attempt at a write takes effect, however
    late an earlier attempt arrives. A writer that lost the reply learns the result from the receipt.
    """

    key: bytes
    revision: int = 0
    writes: int = 0
    in_flight: bool = False
    """Whether an unanswered attempt at a write may still take effect."""

    def token(self) -> bytes:
        """Return a new sequence number, which a write stores at the etcd key `self.key` to record its outcome."""
        self.writes += 1
        return b"%d" % self.writes


class Session:
    """The lease and the connections that all EtcdStores of this process with one address share. Made by `join`."""

    def __init__(self, cluster: Cluster, deadline: Deadline, *, after: int = 0) -> None:
        """Find or create the etcd lease of the job's keys. Start the threads that renew it and poll the database size.

        Args:
            cluster: The etcd cluster.
            deadline: The caller's deadline.
            after: The ID of this process's previous lease, whose keys were lost; 0: none. It is stored with a new
                lease's ID, so that `_revoke_after_rollback` in other processes spares the new lease.

        Raises:
            DistNetworkError: No member of etcd answered in time, or a write failed because etcd is full.
            Refused: etcd refuses, for example because the user lacks a permission.
        """
        self.cluster = cluster
        self.layout = Layout(cluster.address.run)
        self.lost = ""
        """Why the session is unusable: the run's keys are gone, or it was closed. Empty while it is usable."""
        self.full = False
        """Whether the last write was refused because etcd is full."""
        self._trial_at = 0.0
        self.users = 0
        self._name = os.urandom(6).hex()
        self._slots: deque[_Slot] = deque()
        self._doubtful: deque[_Slot] = deque()
        self._tokens = itertools.count(1)
        self._stop = threading.Event()
        self.lease, self.created, self.ttl = self._take_lease(deadline, after)
        self.openings = Openings(cluster, self.layout, self.lease)
        threading.Thread(target=self._keep_alive, name="coxless-etcd-lease", daemon=True).start()
        watched = (cluster, self.layout, self.lease, self._stop)
        threading.Thread(target=watch_space, args=watched, name="coxless-etcd-space", daemon=True).start()

    def token(self) -> bytes:
        """Return a new identifier that is unique across processes, for use in the name of an etcd key."""
        return f"{self._name}.{next(self._tokens)}".encode()

    # --- reads and writes

    def read(self, operations: Sequence[Any], deadline: Deadline) -> tuple[Sequence[Any], int]:
        """Run etcd read operations in one transaction, and return their responses and etcd's revision at that moment.

        Raises:
            DistNetworkError: No member of etcd answered in time, or the job's keys are lost.
            Refused: etcd refuses the request.
        """
        self._check()
        request = rpc.TxnRequest(compare=[created_at(self.layout.lease, self.created)], success=operations)
        behind = ""
        for _ in self.cluster.attempts(deadline):
            try:
                response = self.cluster.once(TXN, request, deadline)
            except Behind as error:
                if not behind:  # a transaction with a write goes through the Raft log, so it cannot be stale
                    request.failure.append(self.layout.delete_nothing())
                behind = str(error)
                continue
            except Unanswered:
                continue
            except Replaced as error:
                raise self._revoke_after_rollback(error, deadline) from None
            if not response.succeeded:
                raise self._lose()
            return response.responses, response.header.revision
        raise self.cluster.unreachable(deadline, behind)

    def check_keys(self, deadline: Deadline) -> None:
        """Check that the job's keys still exist in etcd, under this session's lease.

        Raises DistNetworkError if they are lost or etcd does not answer, and Refused if etcd refuses the read.
        """
        # The transaction has to read something, or the member would answer without consulting the quorum.
        self.read([read(self.layout.lease)], deadline)

    def check_room(self, deadline: Deadline) -> None:
        """Raise DistNetworkError if etcd's database was full at this session's last write, and is still full.

        A trial write without retries tests that, at most every `_TRIAL_PAUSE` seconds. In between, it raises untested.
        """
        if self.full and time.monotonic() >= self._trial_at:
            self._trial_at = time.monotonic() + _TRIAL_PAUSE
            trial = rpc.TxnRequest(success=[put(self.layout.slot("trial"), b"", self.lease)])
            try:
                self.cluster.once(TXN, trial, deadline)
            except (Unanswered, Replaced) as error:
                self.full = str(error) == FULL  # any other trouble shows in the next call
            else:
                self.full = False
        if self.full:
            raise DistNetworkError(FULL)

    def write(self, conditions: list[Any], success: list[Any], failure: list[Any], deadline: Deadline) -> Outcome:
        """Run an etcd transaction, with retries that never apply it twice.

        Args:
            conditions: The comparisons of the transaction.
            success: The operations if they all hold.
            failure: The operations if not; these only read.
            deadline: The caller's deadline.

        Returns:
            Whether the conditions held, the transaction's revision, and the responses to the operations that ran. The
            responses are None if `success` took effect but its reply was lost.

        Raises:
            DistNetworkError: The job's keys are lost, or etcd stayed full, or no member answered in time. An unanswered
                write may still take effect, until the next `settle`.
            Refused: etcd refuses the request.
        """
        self.settle(deadline)
        guard = [created_at(self.layout.lease, self.created)]
        with self._slot() as slot:
            token, doubt, found = slot.token(), False, [read(self.layout.lease), read(slot.key)]
            for _ in self.cluster.attempts(deadline):
                done = put(slot.key, token + b"+", self.lease)
                unmoved = [*guard, revision_is(slot.key, slot.revision)]
                if doubt:
                    # An earlier attempt got no answer. Change the slot whether or not the conditions hold, so that the
                    # earlier attempt cannot take effect afterwards.
                    void = put(slot.key, token + b"-", self.lease)
                    either = nested(conditions, [*success, done], [*failure, void])
                    request = rpc.TxnRequest(compare=unmoved, success=[either], failure=found)
                else:
                    request = rpc.TxnRequest(
                        compare=[*unmoved, *conditions], success=[*success, done], failure=[*found, *failure]
                    )
                slot.in_flight = True
                try:
                    response = self.cluster.once(TXN, request, deadline)
                except TurnedAway as refusal:
                    slot.in_flight, self.full = doubt, str(refusal) == FULL
                    continue  # resend it without nesting: etcd does not count nested operations against its quota
                except Unanswered:
                    doubt = True
                    continue
                except Replaced as error:
                    raise self._revoke_after_rollback(error, deadline) from None
                except Refused as refusal:
                    slot.in_flight = doubt
                    if refusal.code is grpc.StatusCode.NOT_FOUND:  # the lease has ended
                        raise self._lose() from None
                    raise
                slot.in_flight = False
                revision = response.header.revision
                if response.succeeded:
                    slot.revision, self.full = revision, self.full and doubt
                    inner = response.responses[0].response_txn if doubt else response
                    return Outcome(inner.succeeded, revision, inner.responses)
                moved, receipt = self._slot_state(slot, response.responses, deadline)
                if moved == slot.revision:
                    return Outcome(False, revision, response.responses[2:])
                slot.revision = moved
                if receipt == token + b"+":
                    return Outcome(True, moved, None)
                # The slot was changed by an earlier attempt whose conditions did not hold, or by a late attempt at an
                # earlier, abandoned write. This write has not taken effect, so start it again.
                token, doubt = slot.token(), False
        raise self.cluster.unreachable(deadline)

    def settle(self, deadline: Deadline) -> None:
        """Fence off this session's timed-out writes: each has then taken effect or never will.

        `write` calls it first, so that writes stay in order. So does `join`, so that a client that reconnects reads the
        final result of its earlier writes, as with a TCPStore. Raises DistNetworkError or Refused.
        """
        self._check()
        while True:
            try:
                slot = self._doubtful.pop()
            except IndexError:
                return
            unmoved = [created_at(self.layout.lease, self.created), revision_is(slot.key, slot.revision)]
            move = rpc.TxnRequest(
                compare=unmoved,
                success=[put(slot.key, slot.token() + b"-", self.lease)],
                failure=[read(self.layout.lease), read(slot.key)],
            )
            try:
                response = self.cluster.call(TXN, move, deadline)
                if response.succeeded:
                    slot.revision = response.header.revision
                else:
                    slot.revision, _ = self._slot_state(slot, response.responses, deadline)
                slot.in_flight = False
            except Replaced as error:
                raise self._revoke_after_rollback(error, deadline) from None
            finally:
                (self._doubtful if slot.in_flight else self._slots).append(slot)

    def _slot_state(self, slot: _Slot, found: Sequence[Any], deadline: Deadline) -> tuple[int, bytes]:
        """Return the revision and the value of `slot`, the etcd key that records a writer's last write.

        `found` starts with the responses to reads of the lease's key and of `slot`. A missing slot gives (0, b"").
        Raises DistNetworkError if the lease has ended, or if etcd was rolled back to before the slot's known revision.
        """
        lease, kvs = (each.response_range.kvs for each in found[:2])
        if not lease or lease[0].create_revision != self.created:
            raise self._lose()
        revision, value = (kvs[0].mod_revision, kvs[0].value) if kvs else (0, b"")
        if revision < slot.revision:
            # etcd was rolled back. The response's revision need not show it: other clients may have written much since.
            raise self._revoke_after_rollback(gone_back(slot.revision), deadline)
        return revision, value

    @contextmanager
    def _slot(self) -> Iterator[_Slot]:
        try:
            slot = self._slots.pop()
        except IndexError:
            slot = _Slot(self.layout.slot(self.token().decode()))
        try:
            yield slot
        finally:
            (self._doubtful if slot.in_flight else self._slots).append(slot)

    # --- the lease

    def _take_lease(self, deadline: Deadline, after: int) -> tuple[int, int, int]:
        """Find or create the etcd lease that all of the job's keys are attached to, and renew it.

        A new lease's ID is written to the key `layout.lease`, where the other processes find it. So is `after`, the ID
        of this process's previous lease (0: none), by which `_revoke_after_rollback` knows to spare the new one.

        Returns:
            The lease's ID, the revision at which that key was created, and the lease's time to live in seconds.
        """
        cluster, key = self.cluster, self.layout.lease
        granted = 0
        for _ in cluster.attempts(deadline):
            kvs = cluster.call(RANGE, rpc.RangeRequest(key=key), deadline).kvs
            if kvs:
                lease, _ = _parse_lease(kvs[0].value)
                if granted and granted != lease:
                    self._revoke(granted)
                    granted = 0
                ttl = self._renew(lease, deadline)
                if ttl > 0:
                    return lease, kvs[0].create_revision, ttl
                continue  # the lease has just run out
            granted = granted or cluster.call(GRANT, rpc.LeaseGrantRequest(TTL=cluster.address.lease), deadline).ID
            first = rpc.TxnRequest(
                compare=[revision_is(key, 0)], success=[put(key, f"{granted} {after}".encode(), granted)]
            )
            try:
                cluster.once(TXN, first, deadline)  # the next read says which process was first
            except Unanswered:
                continue
            except Refused as refusal:
                if refusal.code is not grpc.StatusCode.NOT_FOUND:
                    raise
                granted = 0  # the lease expired before it was used
        raise cluster.unreachable(deadline)

    def _renew(self, lease: int, deadline: Deadline) -> int:
        ttl: int = self.cluster.call(KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=lease), deadline).TTL
        return ttl

    def _revoke(self, lease: int) -> None:
        """Try once to revoke an etcd lease that no key uses. If that fails, it expires by itself."""
        try:
            self.cluster.once(REVOKE, rpc.LeaseRevokeRequest(ID=lease), Deadline(timedelta(seconds=1)))
        except (Unanswered, Refused) as error:
            logger.debug("a lease that was not needed stays until it runs out: %s", error)

    def _keep_alive(self) -> None:
        pause = self.ttl / 3
        while not self._stop.wait(pause):
            try:
                if self._renew(self.lease, Deadline(timedelta(seconds=pause))) <= 0:
                    self.check_keys(Deadline(timedelta(seconds=pause)))  # which raises the reason
            except (DistNetworkError, Refused) as error:
                if self.lost:
                    return
                # Without a leader no lease runs out, and a new leader resets each lease's time to live.
                logger.debug("the lease of %s was not renewed: %s", self.cluster.address, error)

    def _check(self) -> None:
        if self.lost:
            raise DistNetworkError(self.lost)

    def _revoke_after_rollback(self, reason: object, deadline: Deadline) -> DistNetworkError:
        """Revoke the job's lease and mark this session as lost, after etcd was rolled back or replaced.

        Return the error for the caller to raise, with `reason` in its message. Revoking deletes all keys of the job, so
        no process continues from the old data: neither one that starts now, nor one that has not noticed the rollback.

        The key `layout.lease` names the present lease and its creator's previous one. If the previous one is this
        session's, the present one is kept: another process has created it after the rollback. A newly started process
        has no previous lease, so its lease is revoked like an old one. That costs the ranks another recovery, but no
        process revokes twice for one rollback.

        Raises DistNetworkError or Refused if the lease cannot be revoked now. Then the session is not marked as lost,
        and the next call tries again.
        """
        address = self.cluster.address
        # Use a client that has seen no revision yet, and only the member that returned the old data: the other members
        # may come back with the newer data.
        afresh = Cluster(replace(address, endpoints=(address.endpoints[self.cluster.current],)))
        try:
            for each in afresh.call(RANGE, rpc.RangeRequest(key=self.layout.lease), deadline).kvs:
                lease, after = _parse_lease(each.value)
                if after != self.lease:
                    afresh.call(REVOKE, rpc.LeaseRevokeRequest(ID=lease), deadline)
        except Refused as refusal:
            if refusal.code is not grpc.StatusCode.NOT_FOUND:  # another process was quicker
                raise
        finally:
            afresh.close()
        return self._lose(str(reason))

    def _lose(self, reason: str = "") -> DistNetworkError:
        if not self.lost:
            ended = f"their lease of {self.ttl} s ran out, or was ended by a process that found old data in etcd"
            self.lost = f"the keys of {self.cluster.address} are gone: {reason or ended}"
            logger.warning("%s", self.lost)
        return DistNetworkError(self.lost)

    def close(self) -> None:
        """Stop renewing the lease and close the connections. The job's keys stay while another process renews it."""
        self.lost = self.lost or f"this client of {self.cluster.address} was closed"
        self._stop.set()
        self.openings.distrust()
        self.cluster.close()


def _parse_lease(value: bytes) -> tuple[int, int]:
    """Parse the value of the etcd key that names a job's lease.

    Return the lease's ID, and the ID of the lease that its creator had before (0: none).
    """
    lease, after = value.split()
    return int(lease), int(after)


# --- the sessions of this process

_sessions: dict[EtcdAddress, Session] = {}
_lock = threading.Lock()


def _forget_the_parents() -> None:
    """Drop the inherited sessions in the child of a fork, which must not touch its parent's connections."""
    global _lock
    _lock = threading.Lock()
    _sessions.clear()


os.register_at_fork(after_in_child=_forget_the_parents)


def join(address: EtcdAddress, deadline: Deadline) -> Session:
    """Return this process's shared session (etcd connections and lease) for the address. Release it with `leave`.

    A new session is made if there is none, or if the existing one has lost its keys.

    Raises:
        DistNetworkError: No member of etcd answered in time, or a write failed because etcd is full.
        Refused: etcd refuses, for example the login.
        ValueError: A file that the address names cannot be read.
    """
    with _lock:
        session = _sessions.get(address)
        if session is not None:
            session.users += 1
    had = 0
    if session is not None:
        had = session.lease
        try:
            # Like a new connection: find out whether the keys are still there, and leave no earlier write in flight.
            if session.full:
                session.check_keys(deadline)  # else a session whose lease has ended would never be replaced
                session.check_room(deadline)
            session.settle(deadline)
            session.check_keys(deadline)
            return session
        except DistNetworkError:
            lost = session.lost
            leave(session)
            if not lost:
                raise
        except BaseException:
            leave(session)
            raise
    cluster = Cluster(address)
    try:
        made = Session(cluster, deadline, after=had)
    except BaseException:
        cluster.close()
        raise
    with _lock:
        current = _sessions.get(address)
        if current is None or current.lost:
            _sessions[address] = current = made
        current.users += 1
    if current is not made:  # Another thread was quicker. Two sessions would not know each other's revisions.
        made.close()
    return current


def leave(session: Session) -> None:
    """Release one reference to a session that `join` returned, and close the session if that was the last."""
    with _lock:
        session.users -= 1
        if session.users > 0:
            return
        if _sessions.get(session.cluster.address) is session:
            del _sessions[session.cluster.address]
    session.close()
