"""An etcd watch: a stream of the puts to a range of keys."""

import math
from typing import Any

import grpc
from aetcd import rpc

from coxless.stores.etcd.cluster import PROMPT, WATCH, Cluster, Deadline, Refused, Unanswered


class Watch:
    """A stream of etcd's put events on a range of keys, filtered to one run.

    The range begins at `first` and ends before `end`; if `end` is empty, it is the key `first` alone.
    """

    def __init__(
        self, cluster: Cluster, lease: int, first: bytes, end: bytes, *, limit: float | None, deadline: Deadline
    ) -> None:
        """Start an etcd watch on a range of keys, without waiting for an answer. Most errors come at a later read.

        Args:
            cluster: The etcd cluster.
            lease: The ID of the job's lease: puts under another lease are ignored.
            first: The first key of the range.
            end: The exclusive end of the range, or empty for `first` alone.
            limit: After how many seconds the watch ends; None: when it is closed.
            deadline: The caller's deadline, not earlier than the end of a `limit`. It bounds only the login, if any.
        """
        self._cluster = cluster
        self._lease = lease
        self._limit = math.inf if limit is None else limit
        self._deadline = deadline
        self._began = deadline.left()
        only_puts = [rpc.WatchCreateRequest.NODELETE]
        create = rpc.WatchCreateRequest(key=first, range_end=end, filters=only_puts)
        self._call, self.member, self._metadata = cluster.stream(
            WATCH, rpc.WatchRequest(create_request=create), limit, deadline
        )
        self._confirmed = self._closed = False

    def revision(self) -> int:
        """Wait until etcd confirms the watch, and return the revision after which the watch sees every put.

        Raises:
            Unanswered: The member failed or did not answer within the watch's `limit`, or the watch was closed.
            Refused: etcd does not allow the watch.
            TimeoutError: No answer came within a `limit` below `PROMPT` seconds, too short to blame the member.
        """
        answer = self._next()
        self._confirmed = True
        revision: int = answer.header.revision
        return revision

    def puts(self) -> list[tuple[bytes, int]]:
        """Wait for the next writes to the watched keys, and return each one's key and revision. Call `revision` first.

        Raises TimeoutError at the watch's time limit, Unanswered if it fails or is closed, Refused if it is forbidden.
        """
        while True:
            # A key under another lease belongs to a later run, which began after ours had lost its lease.
            events = self._next().events
            found = [(event.kv.key, event.kv.mod_revision) for event in events if event.kv.lease == self._lease]
            if found:
                return found

    def close(self) -> None:
        """Cancel the watch. A thread that is blocked in `revision` or `puts` gets Unanswered."""
        self._closed = True
        self._call.cancel()

    def _next(self) -> Any:
        try:
            answer = next(self._call, None)
        except grpc.RpcError as error:
            if self._closed:
                raise Unanswered("the watch was closed") from None  # not the fault of the member
            # Detect the time limit by the clock: the error code depends on whether gRPC's or the server's timer fired.
            over = self._began - self._deadline.left() >= self._limit - 0.01
            if over and (self._confirmed or self._limit < PROMPT):
                raise TimeoutError from None
            raise self._cluster.classify_error(error, self.member, self._metadata, self._limit) from None
        if answer is None or answer.canceled:
            reason = "" if answer is None else answer.cancel_reason
            if "permission denied" in reason:
                raise Refused(grpc.StatusCode.PERMISSION_DENIED, reason)
            self._cluster.move_on(self.member)
            raise Unanswered(reason or "the watch ended")
        if not self._cluster.saw(answer.header):
            self._cluster.move_on(self.member)
            raise Unanswered("another cluster answers")
        return answer
