"""The store of the default group, for scripts and libraries that use it directly."""

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch.distributed as dist

from coxless._internal.pytorch.error_texts import reason_of
from coxless.savepoints.decorator.guard.supervisor import Supervisor
from coxless.stores.blocking_calls import Attempt
from coxless.stores.torch_stores import close_store, fresh_clone, is_transient
from coxless.training.group.watch_schedule import WATCH_EVERY

_NAP = 0.01  # seconds between two looks for a key


class EntryStore(dist.Store):  # type: ignore[misc]  # torch's types are not followed
    """Keys that last for one entry, in the crew's store. Its waits end as those of a collective do."""

    def __init__(self, store: dist.Store, prefix: str, supervisor: Supervisor) -> None:
        """The connection is made at first use."""
        super().__init__()
        self._origin, self._prefix, self._supervisor = store, prefix, supervisor
        self._own: dist.Store | None = None

    def set(self, key: str, value: str | bytes) -> None:
        """Writes a value."""
        self._call("set", self._prefix + key, value)

    def get(self, key: str) -> bytes:
        """Waits for a value."""
        self.wait([key])
        return bytes(self._call("get", self._prefix + key))

    def add(self, key: str, amount: int) -> int:
        """Adds to a counter, and returns it."""
        return int(self._call("add", self._prefix + key, amount))

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        """As torch's stores."""
        return bytes(self._call("compare_set", self._prefix + key, expected, desired))

    def delete_key(self, key: str) -> bool:
        """Deletes a key, and says whether it was there."""
        return bool(self._call("delete_key", self._prefix + key))

    def check(self, keys: Sequence[str]) -> bool:
        """Whether all keys are there."""
        return bool(self._call("check", [self._prefix + key for key in keys]))

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        """Waits until all keys are there. Raises DistStoreError after the timeout."""
        watched = began = time.monotonic()
        while not self.check(keys):
            if time.monotonic() - began > (timeout or self.timeout).total_seconds():
                raise dist.DistStoreError(f"wait timeout after {timeout or self.timeout}, keys: {list(keys)}")
            if time.monotonic() - watched > WATCH_EVERY:
                watched = time.monotonic()
                self._watch()
            time.sleep(_NAP)

    def has_extended_api(self) -> bool:
        """No: then multi_get and append are done by get and set."""
        return False

    def close(self) -> None:
        """Closes the connection, if there is one."""
        own, self._own = self._own, None
        if own is not None:
            close_store(own)

    def _call(self, method: str, *arguments: Any) -> Any:
        self._supervisor.check()
        if self._own is None:
            self._own = self._watched(partial(fresh_clone, self._origin))
        return self._watched(partial(getattr(self._own, method), *arguments))

    def _watched(self, call: Callable[[], Any]) -> Any:
        attempt = Attempt(call)  # a server that is stopped blocks it
        while not attempt.ended(WATCH_EVERY):
            self._watch()
            if time.monotonic() - attempt.began > self.timeout.total_seconds():
                self._supervisor.abandon(f"the store has not answered within {self.timeout}")
        try:
            return attempt.result()
        except (OSError, RuntimeError) as error:
            if is_transient(error):
                self._supervisor.abandon(f"the store has failed: {reason_of(error)}")
            raise

    def _watch(self) -> None:
        if (reason := self._supervisor.watch()) is not None:
            self._supervisor.abandon(reason)
