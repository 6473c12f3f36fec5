"""Calls to an etcd cluster. Each attempt asks one member, with a time limit; after a failure the next one asks another.

No answer is older than what this client had seen when it asked. Every answer carries the revision of the store. Even an
answer that etcd calls linearizable can be from the past: after a member was stopped and resumed, and at a change of
leader (etcd-io/etcd#20418 and #21386, fixed in 3.4.42, 3.5.28 and 3.6.9). This client rejects such an answer. There are
two cases:

- One member lags. Then the client asks another one.
- The cluster was rolled back, for example to a backup. Then data that this client saw is lost, and so is the session.

A transaction that may write tells the two apart. It goes through etcd's log, so it happens after everything that was
committed before it was sent. If its revision is lower than one seen before, the cluster was rolled back.
"""

import itertools
import logging
import os
import random
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from aetcd import rpc
from grpc.experimental import ChannelOptions
from torch.distributed import DistError, DistNetworkError

from coxless.stores.etcd.address import EtcdAddress
from coxless.stores.etcd.space import FULL, Space, space_in_metrics

logger = logging.getLogger(__name__)

GRACE = 0.5
"""The least time (s) that a call gets for its round trips. A time limit of 0 means "do not wait", not "do not ask"."""
LONGEST_ATTEMPT = 5.0
"""The time limit (s) of one attempt at one member."""
PROMPT = 0.2
"""If an attempt with a time limit below this many seconds gets no answer, the member is not blamed."""
_FOREVER = 10 * 365 * 86400.0
_QUOTA_LASTS = 600.0
"""For how long (s) a member's quota is remembered. It changes only when the member is restarted."""
_FIRST_PAUSE, _LONGEST_PAUSE = 0.02, 0.2

# Error codes that would be the same if the call were repeated.
_FINAL = {
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.NOT_FOUND,
    grpc.StatusCode.ALREADY_EXISTS,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.OUT_OF_RANGE,
    grpc.StatusCode.UNIMPLEMENTED,
}
# Errors with such a code that are specific to one member, so that another member may succeed.
_OF_THE_MEMBER = ("required revision is a future revision", "not supported for learner")
_STALE_LOGIN = ("invalid auth token", "revision of auth store is old")
_HAS_LEADER = ("hasleader", "true")
_DENIED = "permission denied"
_NO_SPACE = "database space exceeded"
_TOO_LARGE = ("request is too large", "larger than max")

_CHANNEL_OPTIONS = [
    # This module knows which calls may be repeated, and gRPC does not.
    ("grpc.enable_retries", 0),
    # Two sessions must not share a connection, and a store on a private network must not be reached through a proxy.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 2000),  # which is the time limit of one attempt to connect
    ("grpc.max_reconnect_backoff_ms", 1000),
    # A connection whose messages vanish would be used until the kernel gives up on it.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),  # etcd's own error for an oversized request is clearer
    # The thread that waits reads the watch itself, without another thread between.
    (ChannelOptions.SingleThreadedUnaryStream, 1),
]


class Method(NamedTuple):
    """One of etcd's remote procedures."""

    path: str
    request: Any
    response: Any


TXN = Method("/etcdserverpb.KV/Txn", rpc.TxnRequest, rpc.TxnResponse)
RANGE = Method("/etcdserverpb.KV/Range", rpc.RangeRequest, rpc.RangeResponse)
GRANT = Method("/etcdserverpb.Lease/LeaseGrant", rpc.LeaseGrantRequest, rpc.LeaseGrantResponse)
REVOKE = Method("/etcdserverpb.Lease/LeaseRevoke", rpc.LeaseRevokeRequest, rpc.LeaseRevokeResponse)
AUTHENTICATE = Method("/etcdserverpb.Auth/Authenticate", rpc.AuthenticateRequest, rpc.AuthenticateResponse)
STATUS = Method("/etcdserverpb.Maintenance/Status", rpc.StatusRequest, rpc.StatusResponse)
ALARM = Method("/etcdserverpb.Maintenance/Alarm", rpc.AlarmRequest, rpc.AlarmResponse)
# These are streams in both directions. Each is used for one request; the client then half-closes the stream.
KEEP_ALIVE = Method("/etcdserverpb.Lease/LeaseKeepAlive", rpc.LeaseKeepAliveRequest, rpc.LeaseKeepAliveResponse)
WATCH = Method("/etcdserverpb.Watch/Watch", rpc.WatchRequest, rpc.WatchResponse)


class Unanswered(Exception):
    """One attempt at one etcd member got no reliable answer. The request may or may not have taken effect."""


class TurnedAway(Unanswered):
    """The etcd member has rejected the request for now, since etcd is full or overloaded."""


class Behind(Unanswered):
    """The etcd member has answered with a stale revision. A transaction that may write gets a current answer."""


class Replaced(DistNetworkError):  # type: ignore[misc]
    """Another etcd cluster answers, or this one has lost data that this client has seen. The message says which."""


class Refused(DistError):  # type: ignore[misc]  # torch's types are not followed
    """etcd refused the request, and would refuse it again."""

    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        super().__init__(f"etcd refuses: {details.removeprefix('etcdserver: ')}")
        self.code = code
        self.too_large = any(words in details for words in _TOO_LARGE)


class Deadline:
    """The deadline of one operation of the store, for all its attempts together."""

    def __init__(self, limit: timedelta) -> None:
        seconds = limit.total_seconds()
        seconds = _FOREVER if seconds < 0 else seconds  # as in TCPStore
        self.limit = seconds
        self.total = max(seconds, GRACE)
        now = time.monotonic()
        self._at, self._wait_at = now + self.total, now + seconds

    def left(self) -> float:
        """Return the seconds left for requests to etcd. A timeout below `GRACE` seconds counts as `GRACE` here."""
        return max(0.0, self._at - time.monotonic())

    def left_to_wait(self) -> float:
        """Return the seconds left to wait for a key or a barrier. Unlike in `left`, the timeout has no minimum."""
        return max(0.0, self._wait_at - time.monotonic())

    @property
    def attempt(self) -> float:
        """The timeout (s) of the next request to one etcd member: a third of the total, to leave time for others.

        That third is clamped between 0.2 s and `LONGEST_ATTEMPT`, and then cut to the time that is left.
        """
        return min(self.left(), LONGEST_ATTEMPT, max(0.2, self.total / 3))


class Cluster:
    """The gRPC channels to the members of an etcd cluster, shared by all threads. It cannot be used across a fork."""

    def __init__(self, address: EtcdAddress) -> None:
        self.address = address
        credentials = _credentials(address)
        self._channels = [
            grpc.secure_channel(endpoint, credentials, _CHANNEL_OPTIONS)
            if credentials is not None
            else grpc.insecure_channel(endpoint, _CHANNEL_OPTIONS)
            for endpoint in address.endpoints
        ]
        self._stubs: dict[tuple[int, Method], Any] = {}
        # The index of the member that calls go to. Processes start with different members, to spread the load.
        self.current = random.Random(os.getpid()).randrange(len(self._channels))
        self._login = threading.Lock()
        self._token = ""
        self.trouble = ""
        """The reason of the last failed attempt."""
        self.revision = 0
        """The highest revision in any answer so far."""
        self._seeing = threading.Lock()
        self._id = 0
        self._quotas: dict[int, tuple[int | None, float]] = {}
        self._astray: set[int] = set()
        """The members that have failed, lost data or answered for another cluster since the last good answer."""

    # --- calls

    def call(self, method: Method, request: Any, deadline: Deadline) -> Any:
        """Send an idempotent request to etcd and return the response, retrying on other members until the deadline.

        Raises DistNetworkError at the deadline or if etcd has lost data, and Refused if a retry is futile.
        """
        for _ in self.attempts(deadline):
            with suppress(Unanswered):
                return self.once(method, request, deadline)
        raise self.unreachable(deadline)

    def once(self, method: Method, request: Any, deadline: Deadline) -> Any:
        """Send the request to the currently selected etcd member, without a retry, and return the response.

        Raises:
            Unanswered: No reliable response came. If the member is to blame, the next attempt asks another one.
            Refused: etcd refuses the request, and would refuse it again.
            Replaced: The cluster has lost data that this client has seen, or a different cluster answers.
        """
        member = self.current
        metadata = self._metadata(deadline)
        limit = deadline.attempt
        seen = self.revision  # read it now: another thread may see more before the answer comes
        try:
            answer = self._stub(member, method)(request, timeout=limit, metadata=metadata)
        except grpc.RpcError as error:
            raise self.classify_error(error, member, metadata, limit) from None
        except ValueError as error:  # the channel was closed meanwhile
            raise Unanswered(str(error)) from None
        self._check_not_stale(member, method, request, answer.header, seen)
        return answer

    def stream(self, method: Method, request: Any, limit: float | None, deadline: Deadline) -> tuple[Any, int, Any]:
        """Start a streaming call to the selected etcd member, which ends after `limit` seconds (None: no limit).

        `deadline` applies only to the login, if one is needed.

        Returns:
            The iterator of responses, the member's index, and the call's gRPC metadata. Pass the last two to
            `classify_error` if the stream fails.
        """
        member = self.current
        metadata = self._metadata(deadline)
        try:
            return self._stub(member, method)(request, timeout=limit, metadata=metadata), member, metadata
        except ValueError as error:
            raise Unanswered(str(error)) from None

    def space(self, deadline: Deadline, *, everywhere: bool = True) -> Space | None:
        """Return the database size and quota of the fullest etcd member that answers; None if none answers.

        Without `everywhere`, only the member that calls currently go to is asked. A failure here does not switch calls
        to another member, unless it is the login that fails.
        """
        found, members = [], range(len(self._channels)) if everywhere else [self.current]
        for asked, member in enumerate(members):
            limit = deadline.left() / (len(members) - asked) / 2
            try:
                stub = self._stub(member, STATUS)
                space = Space.of(stub(rpc.StatusRequest(), timeout=limit, metadata=self._metadata(deadline)))
            except (grpc.RpcError, Unanswered, Refused, ValueError) as error:
                where = self.address.endpoints[member]
                logger.debug("%s does not tell its status: %s", where, error)
                if _DENIED in str(error) and (shown := space_in_metrics(self.address, where, limit)):
                    found.append(shown._replace(alarm=self._has_alarm(member, limit, deadline)))
            else:
                found.append(space._replace(quota=space.quota or self._quota(member, limit)))
        # One full member stops the writes of all.
        return max(found, key=lambda space: (space.alarm, space.share), default=None)

    def _has_alarm(self, member: int, limit: float, deadline: Deadline) -> bool:
        try:
            answer = self._stub(member, ALARM)(rpc.AlarmRequest(), timeout=limit, metadata=self._metadata(deadline))
        except grpc.RpcError, Unanswered, Refused, ValueError:
            return False
        return any(each.alarm == rpc.AlarmType.NOSPACE for each in answer.alarms)

    def _quota(self, member: int, limit: float) -> int | None:
        quota, until = self._quotas.get(member, (None, 0.0))
        if time.monotonic() >= until:
            shown = space_in_metrics(self.address, self.address.endpoints[member], limit)
            quota = quota if shown is None else shown.quota
            self._quotas[member] = quota, time.monotonic() + _QUOTA_LASTS / (1 if quota else 10)
        return quota

    def saw(self, header: Any) -> bool:
        """Return whether an etcd response header is from the expected cluster, and if so, record its revision as seen.

        The expected cluster is the first that answered. A later header without a cluster ID gives True, but is not
        recorded. `once` rejects a read of current data that comes from a revision below the highest one recorded.
        """
        if header.cluster_id != self._id:
            if not header.cluster_id:
                return True  # etcd's own proxy may invent the header of a watch; its revision means nothing
            if self._id:
                return False
            self._id = header.cluster_id
        if header.revision > self.revision:
            with self._seeing:
                self.revision = max(self.revision, header.revision)
        return True

    def _check_not_stale(self, member: int, method: Method, request: Any, header: Any, seen: int) -> None:
        """Check that the response with this `header` is from the expected cluster, and is not stale.

        `member` is the index of the etcd member that answered. `seen` is the highest revision that this client had seen
        when it sent `request`. Lease calls and reads at a fixed revision cannot be stale.

        Raises:
            Behind: A read was answered from a revision before `seen`.
            Unanswered: The member has lost data or belongs to another cluster, and other members remain to be asked.
            Replaced: The member has lost data or belongs to another cluster, and all other members have failed.
        """
        ours = self.saw(header)
        if ours and header.revision >= seen:
            self._astray.clear()
            return
        where = self.address.endpoints[member]
        if not ours:
            reason = f"another cluster answers at {where}"
        elif method is not TXN and (method is not RANGE or request.revision):
            return  # neither can be stale: the leader answers lease calls, and a read at a fixed revision is immutable
        elif _may_write(request):
            reason = gone_back(seen)
        else:
            past = f"{where} answered with the past, revision {header.revision} after {seen}"
            self.trouble = f"{past}: update etcd to 3.4.42, 3.5.28, 3.6.9 or later"
            self.move_on(member)
            raise Behind(self.trouble)
        # This member alone may have been reinitialized by mistake, so ask the other members. If none of them answers
        # well, believe this member: its data may be all that could be recovered.
        self._astray.add(member)
        if len(self._astray) == len(self._channels):
            raise Replaced(reason)
        self.trouble = reason
        self.move_on(member)
        raise Unanswered(reason)

    def attempts(self, deadline: Deadline) -> Iterator[int]:
        """Yield 0, 1, 2, ... for a retry loop: at least once, and then until the deadline.

        After each round of as many attempts as etcd has endpoints, it sleeps, with exponential backoff.
        """
        pause = _FIRST_PAUSE
        for number in itertools.count():
            yield number
            if deadline.left() <= 0:
                return
            if (number + 1) % len(self._channels) == 0:
                time.sleep(min(pause, deadline.left()))
                pause = min(2 * pause, _LONGEST_PAUSE)

    def classify_error(self, error: Any, member: int, metadata: Any, limit: float) -> Exception:
        """Classify a gRPC error, and return the exception to raise: Refused if a retry is futile, else Unanswered.

        If the etcd member is to blame, select the next member. If the login token is stale, discard it.

        Args:
            error: The error of the failed call.
            member: The index of the member that was called.
            metadata: The call's gRPC metadata, with the login token.
            limit: The call's timeout in seconds.
        """
        code, details = error.code(), error.details() or ""
        if any(words in details for words in _STALE_LOGIN):
            # The token has expired, or its member was restarted. A newer token from another thread is kept.
            if ("token", self._token) in metadata:
                self._token = ""
            return Unanswered(details)
        final = code in _FINAL and not any(words in details for words in _OF_THE_MEMBER)
        if final or any(words in details for words in _TOO_LARGE):
            return Refused(code, details)
        if code is grpc.StatusCode.DEADLINE_EXCEEDED and limit < PROMPT:
            return Unanswered("no answer in time")  # too little time to blame the member
        self.trouble = _reason(code, details)
        self._astray.add(member)
        self.move_on(member)
        return (TurnedAway if code is grpc.StatusCode.RESOURCE_EXHAUSTED else Unanswered)(self.trouble)

    def move_on(self, member: int) -> None:
        """Select the etcd member after the failed one, whose index is `member`, unless another thread has switched."""
        if self.current == member:
            self.current = (member + 1) % len(self._channels)

    def unreachable(self, deadline: Deadline, reason: str = "") -> DistNetworkError:
        """Return the error for a call that failed until `deadline`. `reason` defaults to that of the last attempt."""
        if (reason or self.trouble) == FULL:
            return DistNetworkError(FULL)
        return DistNetworkError(
            f"no member of {self.address} answered within {deadline.total:g} s: "
            f"{reason or self.trouble or 'it had no time to'}"
        )

    def close(self) -> None:
        """Close the gRPC channels to all etcd members."""
        for channel in self._channels:
            channel.close()

    # --- stubs and login

    def _stub(self, member: int, method: Method) -> Any:
        stub = self._stubs.get((member, method))
        if stub is None:
            channel = self._channels[member]
            make = channel.unary_stream if method is WATCH else channel.unary_unary
            stub = self._stubs[member, method] = make(
                method.path,
                request_serializer=method.request.SerializeToString,
                response_deserializer=method.response.FromString,
            )
        return stub

    def _metadata(self, deadline: Deadline) -> tuple[tuple[str, str], ...]:
        """Return the gRPC metadata for a call: `hasleader`, and the login token if there is a user. Log in if needed.

        With `hasleader`, an etcd member that is cut off from its leader fails calls at once, and ends its watches.
        """
        if not self.address.user:
            return (_HAS_LEADER,)
        token = self._token
        if not token:
            if not self._login.acquire(timeout=deadline.attempt):  # another thread is logging in, and gets no answer
                raise Unanswered("no answer in time")
            try:
                token = self._token = self._token or self._authenticate(deadline)
            finally:
                self._login.release()
        return _HAS_LEADER, ("token", token)

    def _authenticate(self, deadline: Deadline) -> str:
        request = rpc.AuthenticateRequest(name=self.address.user, password=self.address.password)
        member, limit = self.current, deadline.attempt
        try:
            stub = self._stub(member, AUTHENTICATE)
            return str(stub(request, timeout=limit, metadata=(_HAS_LEADER,)).token)
        except grpc.RpcError as error:
            raise self.classify_error(error, member, (), limit) from None


def gone_back(revision: int) -> str:
    """Return the error message that says that etcd was rolled back to before `revision`."""
    return f"etcd has lost revision {revision}, as when a backup is restored"


def _may_write(transaction: Any) -> bool:
    """Whether a branch of the transaction has more than plain reads, so that it goes through etcd's Raft log."""
    return any(not each.HasField("request_range") for each in (*transaction.success, *transaction.failure))


def _credentials(address: EtcdAddress) -> grpc.ChannelCredentials | None:
    if not address.tls:
        return None
    ca, key, cert = (_contents(path) for path in (address.ca, address.key, address.cert))
    return grpc.ssl_channel_credentials(ca, key, cert)


def _contents(path: str) -> bytes | None:
    if not path:
        return None
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise ValueError(
            f"the file {path!r}, which the address of the store names, cannot be read: "
            f"{(error.strerror or str(error)).lower()}"
        ) from None


def _reason(code: grpc.StatusCode, details: str) -> str:
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return "no answer in time"
    if _NO_SPACE in details:
        return FULL
    return details.removeprefix("etcdserver: ") or code.name.lower().replace("_", " ")
