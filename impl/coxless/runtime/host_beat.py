"""The heartbeat of the launcher that runs a store which can move. Ranks and launchers tell their store by it."""

from typing import NamedTuple

BEAT = "coxless_failover:beat"
"""Its key, without the prefix of a run."""


class Beat(NamedTuple):
    """The heartbeat of the launcher that runs this store."""

    member: str
    job: str
    position: tuple[int, int]
    """Of the term that it has published."""
    resigned: bool
    obstacle: str
    """Why it cannot choose the term that its crew waits for."""
    serial: int
