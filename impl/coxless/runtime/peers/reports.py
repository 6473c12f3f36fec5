"""Writes and reads the store's reports that a member's connection was closed (see deaths.py).

A report names the member and its heartbeat. So it says nothing of a newer process, or of one with a later heartbeat.
Each call of the store may raise ConnectionBroken.
"""

from coxless.protocol import keys
from coxless.protocol.values import DEAD, LEFT, Member
from coxless.stores.connection import Connection


def report_closed(connection: Connection, member: Member) -> None:
    """Write to the store that the member's TCP connection has closed, so that the other ranks suspect it is dead.

    Nothing is written if the store already says that the member has left or is dead.
    """
    heartbeat = connection.read(keys.heartbeat(member))
    if heartbeat not in (DEAD, LEFT):
        connection.set(report_key(member.rank), f"{member} {heartbeat}")
        connection.ping()


def is_reported(connection: Connection, member: Member) -> bool:
    """Return whether a rank has reported the member's connection as closed, and no heartbeat has come since."""
    name, _, heartbeat = (connection.read(report_key(member.rank)) or "").partition(" ")
    return name == str(member) and heartbeat == str(connection.read(keys.heartbeat(member)))


def report_key(rank: int) -> str:
    """Return the store key under which other ranks report that this rank's TCP connection has closed."""
    return keys.published(f"closed_of_rank_{rank}")
