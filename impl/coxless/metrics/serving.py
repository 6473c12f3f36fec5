"""The numbers as a page that Prometheus reads."""

import errno
import logging
import shutil
import socket
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from coxless.errors import AddressError, CoxlessError
from coxless.metrics.sharing import FOLDER, Collected
from coxless.stores.address import TcpAddress
from coxless.stores.listening import reason, resolve

logger = logging.getLogger(__name__)

_SLOWEST = 10.0
"""How long (s) a scraper may say nothing, or take nothing of the page."""
_AGAIN = 2.0
"""How often (s) the server tries to get its port, while another process has it."""


def serve(port: int, host: str = "127.0.0.1") -> str:
    """Serve the metrics of this process, until it ends.

    Ranks of `coxless run --metrics-port` need no call: their supervisor serves the metrics of all of them.

    A port that another process has is no error, but a warning in the log: the training goes on, and the metrics are
    served as soon as the port is free. So a rank can be restarted while its old process still hangs.

    Args:
        port: The port to listen on, another one for each rank of a machine; 0: any free one.
        host: The address to listen on. 0.0.0.0: all addresses of this machine.

    Returns:
        The address for Prometheus, such as "http://127.0.0.1:9400/metrics".

    Raises:
        AddressError: The address is not one of this machine, or this user may not use the port.
        CoxlessError: The extra `metrics` is not installed.
    """
    return _start(port, host, None, threading.Event())[0]


@contextmanager
def served_run(port: int, host: str) -> Iterator[tuple[str | None, dict[str, str]]]:
    """Serve the metrics of ranks that are started in the block.

    Yields:
        The address for Prometheus, and what has to be in the environment of the ranks. The address is None as long as
        another process has the port: there are the metrics of another run, perhaps.

    Raises:
        AddressError, CoxlessError: As `serve`.
    """
    folder = Path(tempfile.mkdtemp(prefix="coxless-metrics-"))
    over = threading.Event()
    try:
        url, served = _start(port, host, Collected(folder), over)
        yield url if served else None, {FOLDER: str(folder)}
    finally:
        over.set()
        shutil.rmtree(folder, ignore_errors=True)


def _start(port: int, host: str, ranks: Collected | None, over: threading.Event) -> tuple[str, bool]:
    """Start a thread that serves until `over`. Return the address, and whether the port was free."""
    try:
        from prometheus_client import CollectorRegistry, MetricsHandler

        from coxless.metrics.collector import CrewCollector
    except ModuleNotFoundError:
        raise CoxlessError("metrics need the extra 'metrics': pip install 'coxless[metrics]'") from None
    registry = CollectorRegistry()
    registry.register(CrewCollector(ranks))
    handler = type("Handler", (MetricsHandler,), {"registry": registry, "timeout": _SLOWEST})
    address = (resolve(host), port)
    server: _Server | None = None
    try:
        server = _Server(address, handler)
        port = server.server_address[1]
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise AddressError(f"no metrics: {reason(host, port, error)}") from None
        message = "port %d of %s is taken by another process: the metrics come when it is free. Or give another port"
        logger.warning(message, port, host)

    def run() -> None:
        serving = server
        while serving is None:
            if over.wait(_AGAIN):
                return
            try:
                serving = _Server(address, handler)
            except OSError:
                continue
            logger.info("port %d of %s is free: the metrics are there", port, host)
        with serving:
            while not over.is_set():
                serving.handle_request()

    threading.Thread(target=run, name="coxless-metrics", daemon=True).start()
    return f"http://{TcpAddress(host, port)}/metrics", server is not None


class _Server(ThreadingTCPServer):
    """Answers each scraper in a thread of its own, so that none can keep the others waiting.

    Not an HTTPServer: that one looks up the name of its host, which can take many seconds.
    """

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 64
    timeout = 1.0

    def __init__(self, address: tuple[str, int], handler: Any) -> None:
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, handler)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log what went wrong here. A scraper that has gone is not worth a word."""
        if not isinstance(sys.exception(), OSError):
            logger.exception("the metrics could not be shown")
