"""Writes and reads the store's reports that a member's process or machine is gone (see deaths.py).

A report names the member and its heartbeat. So it says nothing of a newer process, or of one with a later heartbeat.
Each call of the store may raise ConnectionBroken.
"""

import enum

from coxless.protocol import keys
from coxless.protocol.values import DEAD, LEFT, Member
from coxless.stores.connection import Connection

_SILENT = " silent"


class Report(enum.Enum):
    """What a rank has seen of a member. The value is the cause in the log."""

    CLOSED = "connection closed"
    SILENT = "its machine does not answer, and its heartbeat is overdue"


def report_closed(connection: Connection, member: Member) -> None:
    """Write to the store that the member's TCP connection has closed, so that the other ranks suspect it is dead."""
    write_report(connection, member, connection.read(keys.heartbeat(member)), Report.CLOSED)


def write_report(connection: Connection, member: Member, heartbeat: str | None, report: Report) -> None:
    """Write a report that holds until the member's `heartbeat` changes, unless that says it has left or is dead."""
    if heartbeat not in (DEAD, LEFT):
        connection.set(report_key(member.rank), f"{member} {heartbeat}{_SILENT * (report is Report.SILENT)}")
        connection.ping()


def report_on(connection: Connection, member: Member, heartbeat: str | None) -> Report | None:
    """Read from the store whether another rank has seen this member's connection close, or its machine go silent.

    Returns None if none has, or if the member's `heartbeat`, which the caller has just read, is newer than the report.
    """
    text = connection.read(report_key(member.rank)) or ""
    if text.removesuffix(_SILENT) != f"{member} {heartbeat}":
        return None
    return Report.SILENT if text.endswith(_SILENT) else Report.CLOSED


def report_key(rank: int) -> str:
    """Return the store key under which other ranks report that this rank's process or machine is gone."""
    return keys.published(f"closed_of_rank_{rank}")


def error_key(rank: int) -> str:
    """Return the store key for the last member of this rank that an exception has made leave, and for its class."""
    return keys.published(f"error_of_rank_{rank}")
