"""A store of your own: this one keeps its keys in an SQLite file, for the ranks of one machine.

To add a store, write a `Store`, and a `StoreKind` that connects to it. The docstring of `coxless.stores.kinds` has the
contract that the store must keep. Register the kind under its address scheme in your package's `pyproject.toml`:

    [project.entry-points."coxless.stores"]
    sqlite = "sqlite_store:SqliteStoreKind"

Once the package is installed, `--store`, `COXLESS_STORE` and `coxless.join` accept `sqlite:///tmp/job-17`.

Run the conformance tests in a checkout of coxless. They replace `{new}` by a fresh name for each test:

    cd tests/impl/stores
    COXLESS_TEST_STORE='sqlite:///tmp/{new}' pytest test_behaviour.py test_waiting.py
"""

# mypy: ignore-errors

import sqlite3
import threading
import time
from dataclasses import dataclass
from datetime import timedelta

from coxless.stores.address import not_an_address
from coxless.stores.kinds import StoreKind

from torch.distributed import DistStoreError, Store

_open = set()  # torch keeps only the C++ half of a store alive, so keep the Python half here


class SqliteStore(Store):
    def __init__(self, path, timeout=timedelta(minutes=5)):
        super().__init__()
        self.set_timeout(timeout)
        self.path = path
        self._lock = threading.Lock()
        self._file = sqlite3.connect(path, timeout=60, isolation_level=None, check_same_thread=False)
        self._file.execute("PRAGMA synchronous = OFF")
        self._file.execute("CREATE TABLE IF NOT EXISTS store (key BLOB PRIMARY KEY, value BLOB)")
        _open.add(self)

    def clone(self):
        return SqliteStore(self.path, self.timeout)

    def close(self):
        _open.discard(self)
        self._file.close()

    def _rows(self, query, *values):
        with self._lock:
            return self._file.execute(query, values).fetchall()

    def _read(self, key):
        rows = self._rows("SELECT value FROM store WHERE key = ?", _bytes(key))
        return rows[0][0] if rows else None

    def _change(self, key, change):
        """Atomically set the key to `change(old value)`, and return the new value. None stands for a missing key."""
        key = _bytes(key)
        with self._lock, self._file:  # commits at the end of the block
            self._file.execute("BEGIN IMMEDIATE")
            row = self._file.execute("SELECT value FROM store WHERE key = ?", [key]).fetchone()
            value = change(row[0] if row else None)
            if value is not None:
                self._file.execute("REPLACE INTO store VALUES (?, ?)", [key, value])
            return value

    def set(self, key, value):
        new = _bytes(value)
        self._change(key, lambda _: new)

    def append(self, key, value):
        more = _bytes(value)
        self._change(key, lambda held: (held or b"") + more)

    def add(self, key, amount):
        return int(self._change(key, lambda held: str(int(held or 0) + amount).encode()))

    def compare_set(self, key, expected, desired):
        old, new = _bytes(expected), _bytes(desired)
        value = self._change(key, lambda held: new if (held or b"") == old else held)
        return old if value is None else value

    def check(self, keys):
        return all(self._read(key) is not None for key in keys)

    def wait(self, keys, timeout=None):
        limit = self.timeout if timeout is None else timeout
        deadline = time.monotonic() + limit.total_seconds()
        for key in keys:
            while not self.check([key]):
                if time.monotonic() >= deadline:
                    raise DistStoreError(f"wait timeout, key: {key}")
                time.sleep(0.002)

    def get(self, key):
        self.wait([key])
        return self._read(key) or b""

    def delete_key(self, key):
        return bool(self._rows("DELETE FROM store WHERE key = ? RETURNING 1", _bytes(key)))

    def list_keys(self):
        return [key.decode() for (key,) in self._rows("SELECT key FROM store")]

    def num_keys(self):
        return len(self.list_keys())

    def multi_set(self, keys, values):
        for key, value in zip(keys, values, strict=True):
            self.set(key, value)

    def multi_get(self, keys):
        return [self.get(key) for key in keys]

    def has_extended_api(self):
        return True

    deleteKey, getNumKeys = delete_key, num_keys  # the names by which torch's C++ code calls these two


def _bytes(text):
    return text.encode() if isinstance(text, str) else bytes(memoryview(text))


@dataclass(frozen=True)
class SqliteAddress:
    path: str
    is_local = True

    def __str__(self):
        return f"sqlite://{self.path}"


class SqliteStoreKind(StoreKind):
    address_form = "sqlite:///path"

    def owns(self, store_class):
        return issubclass(store_class, SqliteStore)

    def parse(self, address):
        path = address.removeprefix("sqlite://")
        if not path.startswith("/"):
            raise not_an_address(address, "it has the form sqlite:///path")
        return SqliteAddress(path)

    def connect(self, address, timeout):
        return SqliteStore(self.parse(address).path, timeout)
