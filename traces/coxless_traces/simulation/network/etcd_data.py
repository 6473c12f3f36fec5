"""What an etcd holds, and what a transaction does to it. A test compares it with a real one."""

import operator
from collections import deque
from typing import Any

from aetcd import rpc

Keys = dict[bytes, Any]
"""Each key with its `KeyValue`."""
KEPT = 200
"""The revisions that are not compacted yet."""
_RESULTS = {rpc.Compare.EQUAL: operator.eq, rpc.Compare.GREATER: operator.gt, rpc.Compare.LESS: operator.lt}
_MISSING = rpc.RangeResponse().kvs.add()
_KeyValue = type(_MISSING)


class NoLease(Exception):
    """A transaction puts a key under a lease that is not there. Nothing of it has happened."""


class Data:
    """The keys at the last revisions, and the leases."""

    def __init__(self) -> None:
        self.revision = 1
        self.leases: dict[int, int] = {}
        """Each with its time to live (s)."""
        self._past: deque[Keys] = deque([{}], KEPT)

    def at(self, revision: int) -> Keys | None:
        """The keys at this revision; None if it is compacted, or yet to come."""
        age = self.revision - revision
        return self._past[-1 - age] if 0 <= age < len(self._past) else None

    @property
    def now(self) -> Keys:
        return self._past[-1]

    def transaction(self, request: Any, before: Keys) -> tuple[Any, list[Any]]:
        """Returns the response, and what was put. `before`: `now`, unless it only reads. Raises NoLease."""
        after, puts = dict(before), list[Any]()
        response = self._apply(request, before, after, puts)
        if puts or len(after) != len(before):
            self._commit(after)
        return response, puts

    def revoke(self, lease: int) -> None:
        """End the lease, and with it its keys."""
        del self.leases[lease]
        rest = {key: each for key, each in self.now.items() if each.lease != lease}
        if len(rest) != len(self.now):
            self._commit(rest)

    def _commit(self, keys: Keys) -> None:
        self.revision += 1
        self._past.append(keys)

    def _apply(self, request: Any, before: Keys, keys: Keys, puts: list[Any]) -> Any:
        # etcd evaluates all conditions first, those of nested transactions too.
        response = rpc.TxnResponse(succeeded=all(_holds(each, before) for each in request.compare))
        for operation in request.success if response.succeeded else request.failure:
            kind = operation.WhichOneof("request")
            asked = getattr(operation, kind)
            if kind == "request_range":
                response.responses.add(response_range=read(asked, keys))
            elif kind == "request_txn":
                response.responses.add(response_txn=self._apply(asked, before, keys, puts))
            elif kind == "request_put":
                puts.append(self._put(asked, keys))
                response.responses.add(response_put={})
            else:
                doomed = [keys.pop(each.key) for each in _within(asked, keys)]
                response.responses.add(response_delete_range={"deleted": len(doomed)})
        return response

    def _put(self, asked: Any, keys: Keys) -> Any:
        if asked.lease not in self.leases:
            raise NoLease
        old, revision = keys.get(asked.key, _MISSING), self.revision + 1
        keys[asked.key] = _KeyValue(
            key=asked.key,
            value=asked.value,
            lease=asked.lease,
            create_revision=old.create_revision or revision,
            mod_revision=revision,
            version=old.version + 1,
        )
        return keys[asked.key]


def read(request: Any, keys: Keys) -> Any:
    """The response to a range request."""
    found = _within(request, keys)
    if request.sort_target == rpc.RangeRequest.CREATE:
        found.sort(key=lambda each: each.create_revision)
    return rpc.RangeResponse(count=len(found), kvs=() if request.count_only else found)


def _within(request: Any, keys: Keys) -> list[Any]:
    first, end = request.key, request.range_end
    if not end:
        return [keys[first]] if first in keys else []
    return [keys[key] for key in sorted([key for key in keys if first <= key < end])]


def _holds(condition: Any, keys: Keys) -> bool:
    """It has to hold for every key of its range. A missing key has zeros for its numbers, and no value."""
    field, found = condition.WhichOneof("target_union"), _within(condition, keys)
    if not found and field == "value":
        return False
    compare = _RESULTS[condition.result]
    return all(compare(getattr(each, field), getattr(condition, field)) for each in found or [_MISSING])
