"""A rank's process that something else than the supervisor has started, for `RankGroup`."""

import time
from collections.abc import Callable

from coxless.launcher.rank_process import RankProcess


class ExternalProcess(RankProcess):
    """Its owner sets `returncode` when it has ended."""

    def __init__(self, pid: int, send: Callable[[int], object]) -> None:
        """send: sends it a signal."""
        self._pid, self._send = pid, send
        self.started, self.origin, self.returncode = time.monotonic(), "", None

    @property
    def pid(self) -> int:
        """The process id."""
        return self._pid

    def poll(self) -> int | None:
        """See `returncode`."""
        return self.returncode

    def signal(self, number: int, *, group: bool = False) -> bool:
        """Send a signal. Returns False if the process has ended."""
        if self.returncode is None:
            self._send(number)
        return self.returncode is None

    def signal_main_thread(self, number: int) -> None:
        """As `signal`."""
        self.signal(number)

    def leftovers(self) -> tuple[int, ...]:
        """None that are known: it need not have a group of its own."""
        return ()

    def tokens(self) -> list[str]:
        """None: its launcher is in the crew for it."""
        return []

    def forget(self) -> None:
        """Nothing is left of it."""
