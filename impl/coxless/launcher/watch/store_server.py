"""The store server of a run. Whenever it dies it is restarted, empty, on the same port."""

import threading

from coxless.errors import CoxlessError
from coxless.launcher.events import Kind, Report
from coxless.stores.server import StoreServer

_RETRY = (0.0, 0.5, 1.0, 2.0, 4.0, 8.0)
"""Seconds before each attempt to restart the server."""


class SupervisedServer:
    """A store server that is restarted when it dies. Its methods must be called by one thread."""

    def __init__(self, host: str, port: int, report: Report, spawned: StoreServer | None = None) -> None:
        """Reserve the address. Raises AddressError.

        Args:
            host: the address to listen on.
            port: the port; 0: any free one.
            report: called with each event of the server, also from other threads.
            spawned: the server at this address, if `spawn_server` has made one.
        """
        self.server = spawned or StoreServer(host, port)
        self.lost = False
        """Whether it died and could not be restarted."""
        self._report = report
        self._restarter: threading.Thread | None = None
        self._closing = threading.Event()

    def start(self) -> None:
        """Start the server. Raises AddressError or StoreUnreachableError."""
        self.server.start()
        self._report(Kind.STORE_STARTED, pid=self.server.pid, detail=self.server.address)

    def check(self) -> None:
        """Begin to restart the server if it has died. Does not block."""
        if self.server.running or self.lost or (self._restarter is not None and self._restarter.is_alive()):
            return
        self._report(Kind.STORE_DIED, pid=self.server.pid)
        # In another thread: a restart takes seconds, and this thread has to watch the ranks.
        self._restarter = threading.Thread(target=self._restart, name="coxless-store", daemon=True)
        self._restarter.start()

    def _restart(self) -> None:
        reason = ""
        for pause in _RETRY:
            if self._closing.wait(pause):
                return
            try:
                self.server.start()
            except (CoxlessError, OSError) as error:
                reason = str(error)
            else:
                self._report(Kind.STORE_RESTARTED, pid=self.server.pid, detail=self.server.address)
                return
        self._report(Kind.STORE_LOST, detail=reason)
        self.lost = True

    def close(self) -> None:
        """Stop the server, and free its port."""
        self._closing.set()
        while self._restarter is not None and self._restarter.is_alive():
            self.server.abort_start()
            self._restarter.join(0.1)
        self.server.close()
