"""A simulated etcd of three members, behind the channels of gRPC. The library's own client talks to it.

The members share one history, as Raft makes them. What a client can see of Raft is there: a call without a leader
fails, and may take effect all the same; a member may answer with the past.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc
from aetcd import rpc

from coxless.stores.etcd import session, store
from coxless_traces.simulation.machine.standins import OfEachProcess, Overlay
from coxless_traces.simulation.machine.threads import Event
from coxless_traces.simulation.network.etcd_data import Data, NoLease, read
from coxless_traces.simulation.network.links import Link, Listener, Network

MEMBERS = ("first:2379", "second:2379", "third:2379")
ADDRESS = f"etcd://{','.join(MEMBERS)}/simulated"


class Failure(grpc.RpcError):  # type: ignore[misc]  # gRPC has no types
    """How a call has failed: the name of its status, and the details."""

    def code(self) -> Any:
        return grpc.StatusCode[self.args[0]]

    def details(self) -> Any:
        return self.args[1]


NO_LEADER = ("UNAVAILABLE", "etcdserver: no leader")
NO_LEASE = ("NOT_FOUND", "etcdserver: requested lease not found")


class Etcd(Listener):
    """The cluster."""

    def __init__(self, network: Network, written: Callable[[str, bytes], object] = lambda key, value: None) -> None:
        """written: called with each key that is put, and its value."""
        super().__init__()
        self.data = Data()
        self._network, self._scheduler, self._written = network, network.scheduler, written
        self._id = 1
        self._expires: dict[int, float] = {}
        self._watches: list[Call] = []
        self._elected = 0.0
        """When it has a leader again."""
        self._behind = ("", 0, 0.0)
        """A member, the revision with which it answers reads, and until when."""

    def standins(self) -> list[tuple[object, object]]:
        """What the library's client has to find in place of its own."""
        scheduler = self._scheduler
        return [
            (grpc, Overlay(grpc, scheduler, insecure_channel=partial(Channel, self, self._network))),
            (session._sessions, OfEachProcess(scheduler, dict)),
            (store._alive, {}),
        ]

    def held(self) -> list[str]:
        return [key.decode() for key in self.data.now]

    def kill(self) -> None:
        """All members are lost. Another cluster comes in their place."""
        super().kill()
        self.data, self._id, self._expires, self._behind = Data(), self._id + 1, {}, ("", 0, 0.0)

    def resume(self) -> None:
        self._renew_all()
        super().resume()

    def lose_leader(self, until: float) -> None:
        """There is no leader until then. A new one gives each lease its whole time again."""
        self._elected = max(self._elected, until)
        self._scheduler.call_at(until, self._renew_all)
        for call in self._watches:
            call.link.reply((call, NO_LEADER))
        self._watches = []

    def fall_behind(self, until: float) -> None:
        """One member answers reads with what it holds now, until then."""
        self._behind = (self._scheduler.random.choice(MEMBERS), self.data.revision, until)

    def _renew_all(self) -> None:
        self._expires = {lease: self._scheduler.now + ttl for lease, ttl in self.data.leases.items()}

    def _call(self, link: Link, method: str, call: Call) -> None:
        scheduler = self._scheduler
        if scheduler.now < self._elected:
            link.reply((call, NO_LEADER))
            if scheduler.random.random() < 0.2:  # the old leader had it in its log, and the new one commits it
                scheduler.call_at(self._elected + self._network.latency(), partial(self._late, self._id, method, call))
            return
        for lease in [lease for lease in self.data.leases if self._expires[lease] < scheduler.now]:
            self.data.revoke(lease)
        answer = self._answer(method, call)
        link.reply((call, answer if isinstance(answer, tuple) else self._with_header(answer)))

    def _late(self, cluster: int, method: str, call: Call) -> None:
        if cluster == self._id and method == "Txn":
            self._transaction(call)

    def _with_header(self, answer: Any) -> Any:
        answer.header.cluster_id = self._id
        answer.header.revision = answer.header.revision or self.data.revision
        return answer

    def _answer(self, method: str, call: Call) -> Any:
        data, request = self.data, call.request
        match method:
            case "Txn":
                return self._transaction(call)
            case "Range":
                keys = data.at(request.revision or data.revision)
                return ("OUT_OF_RANGE", "required revision has been compacted") if keys is None else read(request, keys)
            case "Watch":
                self._watches.append(call)
                return rpc.WatchResponse(created=True)
            case "LeaseGrant":
                lease = self._scheduler.random.getrandbits(62)
                data.leases[lease], self._expires[lease] = request.TTL, self._scheduler.now + request.TTL
                return rpc.LeaseGrantResponse(ID=lease, TTL=request.TTL)
            case "LeaseKeepAlive":
                ttl = data.leases.get(request.ID, 0)
                self._expires[request.ID] = self._scheduler.now + ttl
                return rpc.LeaseKeepAliveResponse(ID=request.ID, TTL=ttl)
            case "LeaseRevoke":
                if request.ID not in data.leases:
                    return NO_LEASE
                data.revoke(request.ID)
                return rpc.LeaseRevokeResponse()
        return ("UNIMPLEMENTED", f"the simulated etcd has no {method}")

    def _transaction(self, call: Call) -> Any:
        request, (member, revision, until) = call.request, self._behind
        past = self.data.at(revision) if call.member == member and self._scheduler.now < until else None
        if past is not None and all(each.HasField("request_range") for each in (*request.success, *request.failure)):
            response, _ = self.data.transaction(request, past)
            response.header.revision = revision
            return response
        try:
            response, puts = self.data.transaction(request, self.data.now)
        except NoLease:
            return NO_LEASE
        self._watches = [each for each in self._watches if each in each.link.calls and each.link in self.links]
        for put in puts:
            self._written(put.key.decode().removesuffix("|"), put.value)
            for watch in self._watches:
                watched = watch.request.create_request
                if put.key == watched.key or watched.key <= put.key < watched.range_end:
                    watch.link.reply((watch, self._with_header(rpc.WatchResponse(events=[{"kv": put}]))))
        return response


class Multiplexed(Link):
    """A connection of gRPC, on which many calls are under way at once."""

    def __init__(self, server: Etcd, network: Network) -> None:
        super().__init__(server, network, network.scheduler.running())
        self.calls: dict[Call, None] = {}

    def close(self) -> None:
        super().close()
        for call in list(self.calls):
            call.tell(("UNAVAILABLE", "Connection reset by peer"))

    def keep_alive(self, every: float, limit: float) -> None:
        """Ping while a call is under way, and close the connection if no answer comes within the limit (s)."""
        scheduler = self.network.scheduler
        if self.reset or self.owner.code is not None:
            return
        lost = self.silent or self.network.cut_off.get(self.owner, 0.0) > scheduler.now + limit
        if self.calls and lost:
            scheduler.call_at(scheduler.now + limit, self.close)
        else:
            scheduler.call_at(scheduler.now + every, partial(self.keep_alive, every, limit))

    def _arrived(self, value: Any) -> None:
        call, answer = value
        call.tell(answer)


class Call:
    """One call, and the answers that have come."""

    def __init__(self, link: Multiplexed, member: str, request: Any, timeout: float | None) -> None:
        self.link, self.member = link, member
        self.request = type(request).FromString(request.SerializeToString())  # the caller may change its own
        self._scheduler = link.network.scheduler
        self._until = None if timeout is None else self._scheduler.now + timeout
        self._answers: deque[Any] = deque()
        self._came = Event(self._scheduler)
        link.calls[self] = None

    def tell(self, answer: Any) -> None:
        self._answers.append(answer)
        self._came.set()

    def cancel(self) -> None:
        self.link.calls.pop(self, None)
        self.tell(("CANCELLED", "Locally cancelled"))

    def __next__(self) -> Any:
        if not self._answers:
            self._came.clear()
            if not self._came.wait(None if self._until is None else self._until - self._scheduler.now):
                raise Failure("DEADLINE_EXCEEDED", "Deadline Exceeded")
        if isinstance(self._answers[0], tuple):
            raise Failure(*self._answers[0])
        return self._answers.popleft()


class Channel:
    """`grpc.Channel`, to one member. It connects when it is used."""

    def __init__(self, server: Etcd, network: Network, member: str, options: list[tuple[str, int]]) -> None:
        self._options = dict(options)
        self._server, self._network, self._member = server, network, member
        self._link: Multiplexed | None = None
        self._closed = False

    def unary_stream(self, path: str, **_: object) -> Callable[..., Call]:
        return partial(self._start, path.rpartition("/")[2])

    def unary_unary(self, path: str, **_: object) -> Callable[..., Any]:
        return partial(self._ask, path.rpartition("/")[2])

    def close(self) -> None:
        self._closed = True
        if self._link is not None:
            self._link.close()

    def _start(self, method: str, request: Any, *, timeout: float | None, metadata: object) -> Call:
        if self._closed:
            raise ValueError("Cannot invoke RPC on closed channel!")
        if self._link is None or self._link.reset:
            self._link = Multiplexed(self._server, self._network)
            if every := self._options.get("grpc.keepalive_time_ms"):
                self._link.keep_alive(every / 1000, self._options["grpc.keepalive_timeout_ms"] / 1000)
        call = Call(self._link, self._member, request, timeout)
        self._link.send("call", method, call)
        return call

    def _ask(self, method: str, request: Any, **options: Any) -> Any:
        call = self._start(method, request, **options)
        try:
            return next(call)
        finally:
            del call.link.calls[call]
