"""How a key of the store is laid out in etcd: as a *cell*, all etcd keys that begin with its name and a bar.

These etcd keys are the cell's *parts*. The store key's value is their concatenation, in the order of creation.

    /coxless/{run}/key/{name}|          the value that was set
    /coxless/{run}/key/{name}|+{token}  the value of one append; etcd's order of creation is their order
    /coxless/{run}/key/{name}|#         its version, which etcd counts, is the number of callers at this barrier
    /coxless/{run}/open/{name}          exists when that barrier is open

So `append` and `barrier` need not read what they change: each is one transaction, however many clients do it at once.
`set` writes the first key of a cell and deletes the others in one transaction, so the first key is always the oldest.
Names are %-escaped, so none contains a bar.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple
from urllib.parse import quote_from_bytes, unquote_to_bytes

from aetcd import rpc

OPS = 100
"""How many operations go into one transaction. By default etcd allows 128."""
_SAFE = ":/@+,;=?!()[]<> "
_ENTRY = b"\x01"  # as a suffix, it sorts after a cell's first key, and before all its other keys
_END = b"}"  # the next character after the bar


class Cell(NamedTuple):
    """The etcd keys that represent one store key: `base` and the keys with that prefix, and the barrier's `opened`."""

    base: bytes
    opened: bytes

    @property
    def end(self) -> bytes:
        """The exclusive end of the range of etcd keys that hold this store key's value."""
        return self.base[:-1] + _END

    @property
    def counter(self) -> bytes:
        """The etcd key whose version (its number of writes) counts the callers of `barrier` on this store key."""
        return self.base + b"#"

    def appended(self, token: bytes) -> bytes:
        """Return the etcd key that holds the bytes of one `append` call. `token` is unique to that call."""
        return self.base + b"+" + token

    # --- operations of a transaction

    def read(self) -> Any:
        """Return the transaction operation that reads all etcd keys of this store key's value, oldest first."""
        ascending, created = rpc.RangeRequest.ASCEND, rpc.RangeRequest.CREATE
        return read(self.base, self.end, sort_order=ascending, sort_target=created)

    def count_parts(self) -> Any:
        """Return the transaction operation that counts this store key's etcd keys, to test whether it exists."""
        return read(self.base, self.end, count_only=True)

    def delete(self) -> list[Any]:
        """Return the transaction operations that delete this store key.

        The first deletes the value, and its response tells whether there was one. The second deletes `opened`, the etcd
        key that exists once a barrier on this store key has opened.
        """
        return [delete(self.base, self.end), delete(self.opened)]

    def overwrite(self, value: bytes, lease: int) -> list[Any]:
        """Return the transaction operations that replace this store key's whole value, under the lease ID `lease`."""
        return [put(self.base, value, lease), delete(self.base + _ENTRY, self.end)]

    # --- conditions of a transaction

    def is_missing(self) -> list[Any]:
        """Return the transaction conditions that this store key does not exist."""
        return [_nothing_in(self.base, self.end)]

    def holds(self, value: bytes) -> list[Any]:
        """Return the transaction conditions that this store key was set to `value`, and nothing was appended since."""
        same = rpc.Compare(key=self.base, target=rpc.Compare.VALUE, result=rpc.Compare.EQUAL, value=value)
        return [same, _nothing_in(self.base + _ENTRY, self.end)]

    def unchanged(self, parts: Sequence[Any]) -> list[Any]:
        """Return the transaction conditions that this store key has not changed since `parts` were read.

        `parts` are all the etcd key-values that made up its value; none if it was missing. Parts are never deleted one
        by one, so it is enough that the newest is still there and that none is newer.
        """
        if not parts:
            return self.is_missing()
        newest = max(parts, key=lambda part: part.mod_revision)
        none_newer = rpc.Compare(
            key=self.base,
            range_end=self.end,
            target=rpc.Compare.MOD,
            result=rpc.Compare.LESS,
            mod_revision=newest.mod_revision + 1,
        )
        return [revision_is(newest.key, newest.mod_revision), none_newer]

    # --- reading

    def value(self, parts: Iterable[Any]) -> bytes | None:
        """Return this store key's value, concatenated from its etcd key-values `parts`; None if there are none.

        `parts` must be in the order of creation. A barrier's counter contributes its count, in decimal digits.
        """
        value: bytes | None = None
        for part in parts:
            value = (value or b"") + (str(part.version).encode() if part.key == self.counter else part.value)
        return value


class Layout:
    """The names of the etcd keys of one run: a job's namespace, below `/coxless/{run}/`."""

    def __init__(self, run: str) -> None:
        self.root = f"/coxless/{run}/".encode()
        self.lease = self.root + b"lease"
        self.warned = self.root + b"warned"
        """Exists while a process of the run has warned that etcd is nearly full."""
        self.openings = self.root + b"open/"
        self._keys = self.root + b"key/"

    def cell(self, key: str | bytes) -> Cell:
        """Return the `Cell` that names the etcd keys of the store key `key`. Raises TypeError unless str or bytes."""
        if not isinstance(key, str | bytes):
            raise TypeError(f"a key is str or bytes, not {type(key).__name__}")
        name = key.encode() if isinstance(key, str) else key
        escaped = quote_from_bytes(name, _SAFE).encode()
        return Cell(self._keys + escaped + b"|", self.openings + escaped)

    def slot(self, name: str) -> bytes:
        """Return the etcd key in which the writer `name` keeps its last write's number, so no retry applies twice."""
        return self.root + b"slot/" + name.encode()

    def delete_nothing(self) -> Any:
        """Return a no-op write. It forces a transaction through etcd's Raft log, so that its reads cannot be stale."""
        return delete(self.root + b"nothing")

    def list_parts(self) -> Any:
        """Return the transaction operation that lists the etcd keys of all of a job's store keys, without values."""
        return read(self._keys, self._keys[:-1] + b"0", keys_only=True)

    def names(self, parts: Iterable[Any]) -> list[str]:
        """Return the store keys that the etcd key-values `parts` belong to, each once.

        Raises UnicodeDecodeError if a store key is not UTF-8.
        """
        bare = dict.fromkeys(part.key[len(self._keys) :].partition(b"|")[0] for part in parts)
        return [unquote_to_bytes(name).decode() for name in bare]


def put(key: bytes, value: bytes, lease: int) -> Any:
    """Return the transaction operation that sets an etcd key to `value`, attached to the lease with the ID `lease`."""
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease))


def read(key: bytes, end: bytes = b"", **options: object) -> Any:
    """Return the transaction operation that reads one etcd key, or all from it to before `end`."""
    return rpc.RequestOp(request_range=rpc.RangeRequest(key=key, range_end=end, **options))


def delete(key: bytes, end: bytes = b"") -> Any:
    """Return the transaction operation that deletes one etcd key, or all from it to before `end`."""
    return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key, range_end=end))


def revision_is(key: bytes, revision: int) -> Any:
    """Return the transaction condition that the key was last changed at `revision`, or, for 0, that it is missing."""
    return rpc.Compare(key=key, target=rpc.Compare.MOD, result=rpc.Compare.EQUAL, mod_revision=revision)


def created_at(key: bytes, revision: int) -> Any:
    """Return the transaction condition that the etcd key was created at `revision`."""
    return rpc.Compare(key=key, target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=revision)


def written_at_least(key: bytes, times: int) -> Any:
    """Return the transaction condition that the key has been written at least `times` times since it was created."""
    return rpc.Compare(key=key, target=rpc.Compare.VERSION, result=rpc.Compare.GREATER, version=times - 1)


def nested(conditions: list[Any], success: list[Any], failure: list[Any]) -> Any:
    """Return an operation that nests a transaction in another: `success` if all conditions hold, else `failure`."""
    return rpc.RequestOp(request_txn=rpc.TxnRequest(compare=conditions, success=success, failure=failure))


def _nothing_in(key: bytes, end: bytes) -> Any:
    return rpc.Compare(key=key, range_end=end, target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=0)
