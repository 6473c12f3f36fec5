"""A virtual clock and a virtual store. Waiting takes no time, and the test decides what happens meanwhile."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import torch.distributed as dist

from coxless.protocol import RankState
from coxless.protocol.values import Member
from coxless.runtime.driver import Driver
from coxless.runtime.failure_detector import FailureDetector
from coxless.stores.connection import Connection


class Clock:
    """Replaces the module `time` in the modules in which it is `installed`."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now

    def time(self) -> float:
        return 0.0  # the time of day stands still: nothing may depend on it

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def installed(self, monkeypatch: pytest.MonkeyPatch, *modules: str) -> Clock:
        for module in modules:
            monkeypatch.setattr(f"coxless.{module}.time", self)
        return self


class VirtualStore:
    """Behaves as torch's stores without a barrier command. A wait that times out advances the clock by its patience."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.data: dict[str, str] = {}
        self.calls: list[tuple[str, str]] = []
        """The name and the key of each call."""
        self.meanwhile: Callable[[], None] = lambda: None
        """What the other ranks do during a wait."""
        self.breaks: list[tuple[str, str]] = []
        """Calls at which the connection breaks, each with the end of its key. The operation is not performed."""

    def clone(self) -> VirtualStore:
        return self

    def set_timeout(self, timeout: timedelta) -> None:
        pass

    def _called(self, name: str, key: str) -> None:
        self.calls.append((name, key))
        for point in self.breaks:
            if point[0] == name and key.endswith(point[1]):
                self.breaks.remove(point)
                raise dist.DistNetworkError("cut")

    def add(self, key: str, amount: int) -> int:
        self._called("add", key)
        self.data[key] = str(int(self.data.get(key, "0")) + amount)
        return int(self.data[key])

    def set(self, key: str, value: str) -> None:
        self._called("set", key)
        self.data[key] = value

    def append(self, key: str, value: str) -> None:
        self._called("append", key)
        self.data[key] = self.data.get(key, "") + value

    def get(self, key: str) -> bytes:
        self._called("get", key)
        return self.data[key].encode()

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        self._called("compare_set", key)
        if self.data.get(key, "") == expected and (key in self.data or not expected):
            self.data[key] = desired
        return self.data.get(key, expected).encode()

    def check(self, keys: list[str]) -> bool:
        self._called("check", keys[0])
        return all(key in self.data for key in keys)

    def wait(self, keys: list[str], patience: timedelta) -> None:
        self._called("wait", keys[0])
        self.meanwhile()
        if not all(key in self.data for key in keys):
            self.clock.now += patience.total_seconds()
            raise dist.DistStoreError("wait timeout")

    def delete_key(self, key: str) -> bool:
        self._called("delete_key", key)
        return self.data.pop(key, None) is not None

    def list_keys(self) -> list[str]:
        self._called("list_keys", "")
        return list(self.data)

    def asked(self, name: str, ending: str) -> int:
        """The number of calls with this name and a key that ends so."""
        return sum(call == name and key.endswith(ending) for call, key in self.calls)


def driver_on(store: Any, rank: int = 0, size: int = 1, **options: Any) -> Driver:
    """A rank's driver. `options` are min_ranks, heartbeat_timeout, and the arguments of Driver."""
    announced: list[Member] = options.pop("announced", [])
    return Driver(
        connection=Connection(store),
        state=RankState(rank, size, options.pop("min_ranks", 1), nonce=f"{rank}a", generation="f"),
        failure_detector=FailureDetector(timeout=options.pop("heartbeat_timeout", 30.0), longest_gap=1.5),
        **{
            "patience": timedelta(seconds=0.25),
            "join_timeout": 10.0,
            "announce": announced.append,
            **options,
        },
    )
