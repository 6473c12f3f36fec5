"""The socket on which a process tells the launcher that it trains.

The launcher prints the warning, since a parent may capture its child's output. Only the first report counts: so eight
workers give one warning, and the children of a protected training give none.
"""

import logging
import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from coxless.protocol.text import printable
from coxless.protocol.variables import path_variable, variable
from coxless.savepoints.messages import is_own_user

logger = logging.getLogger(__name__)

ADDRESS = "COXLESS_CHILD_REPORTS"
"""The variable with the socket's name in the abstract namespace."""
_TIMEOUT = 5.0
_LONGEST = 1 << 14
_LATE = b"late"
_STOPS = "The job ends for that reason. To let the child train all the same, add --allow-inexact."


def report(warning: str = "") -> bool:
    """Tell the launcher that this process trains. Returns False if another process has reported before."""
    if name := variable(ADDRESS, os.environ):
        with suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_TIMEOUT)
            connection.connect(f"\0{name}")
            if is_own_user(connection):
                connection.sendall(warning.encode(errors="backslashreplace"))
                connection.shutdown(socket.SHUT_WR)
                return connection.recv(len(_LATE)) != _LATE
    if warning:
        logger.warning("%s", warning)
    return True


@contextmanager
def watched_children(instead: str = "", stop: Callable[[], None] | None = None) -> Iterator[dict[str, str]]:
    """Receive reports within the block. Yields the environment variables for the ranks.

    instead: what to print in place of a reported warning. stop: ends the job after a warning.
    """
    name = f"coxless-children-{os.urandom(12).hex()}"
    search = [str(Path(__file__).with_name("startup")), path_variable("PYTHONPATH", os.environ)]
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0{name}")
        listener.listen()
        thread = threading.Thread(target=_serve, args=(listener, instead, stop), name="coxless-children", daemon=True)
        thread.start()
        try:
            yield {ADDRESS: name, "PYTHONPATH": os.pathsep.join(filter(None, search))}
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join(_TIMEOUT)


def _serve(listener: socket.socket, instead: str, stop: Callable[[], None] | None) -> None:
    is_first = True
    with suppress(OSError):  # the listener is shut down
        while True:
            with listener.accept()[0] as connection, connection.makefile("rb") as stream, suppress(OSError):
                if not is_own_user(connection):
                    continue
                connection.settimeout(_TIMEOUT)
                warning = stream.read(_LONGEST).decode(errors="replace")
                if not is_first:
                    connection.sendall(_LATE)
                elif warning:
                    logger.warning("%s", printable(instead or warning, lines=True))
                    if stop is not None:
                        logger.error(_STOPS)
                        stop()
                is_first = False
