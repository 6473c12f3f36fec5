"""Finds a job through any of its machines. Each answers datagrams on the port number of the job's first store.

UDP leaves that TCP port to other jobs on the same machine.
"""

import json
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from coxless.launcher.failover.board import parsed
from coxless.launcher.failover.terms import Peer
from coxless.launcher.wire import ANY_LAUNCHER
from coxless.stores.address import TcpAddress

_QUESTION = b"coxless: where is the store?".ljust(1200)
"""As long as any answer, so that a forged sender gains nothing."""
LONGEST_OBSTACLE = 600
_PATIENCE = 0.5
"""Seconds."""


class Directions(NamedTuple):
    """A machine's answer."""

    store: str
    peer: Peer
    obstacle: str
    """Why the job has no quorum; "" if it has one."""


def without_secret(peer: Peer) -> Peer:
    """What a launcher with a token tells of itself: only where a caller can take the challenge."""
    return Peer(peer.member, peer.host, peer.address, peer.port, ANY_LAUNCHER)


def ask_member(where: TcpAddress) -> Directions | None:
    """The answer of the machine at this address, if it is a member of a job."""
    with suppress(OSError, ValueError):
        for family, kind, _, _, address in socket.getaddrinfo(where.host, where.port, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as asking:
                asking.settimeout(_PATIENCE)
                asking.connect(address)
                asking.send(_QUESTION)
                return parsed(Directions, asking.recv(len(_QUESTION)))
    return None


def answer_until(closed: threading.Event, where: TcpAddress, directions: Callable[[], Directions | None]) -> None:
    """Answer questions while there are directions. Of several launchers on one machine, one gets the port."""
    family = socket.AF_INET6 if ":" in where.host else socket.AF_INET
    while not closed.wait(_PATIENCE):
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as listener:
            if directions() is None:
                continue
            listener.bind((where.host, where.port))
            listener.settimeout(_PATIENCE)
            while not closed.is_set() and directions() is not None:
                with suppress(TimeoutError):
                    question, sender = listener.recvfrom(len(_QUESTION))
                    if question == _QUESTION:
                        listener.sendto(json.dumps(directions()).encode(), sender)
