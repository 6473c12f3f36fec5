"""Marks in the store the ranks that `coxless run` will not restart (abandoned ranks), so that nobody waits for them.

The mark holds how many processes the rank has had. So it is void as soon as another process of the rank has joined,
whoever started it. A launcher that starts the rank again removes the mark.
"""

import logging
from collections.abc import Iterable

from torch.distributed import Store

from coxless.errors import CrewEndedError
from coxless.protocol import RankState, keys
from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.values import DEAD, LEFT, parse_record, parse_signatures
from coxless.runtime.failure_detector import ALL_MONITOR, is_monitor
from coxless.stores.connection import Connection

logger = logging.getLogger(__name__)


def restart_key(rank: int) -> str:
    """Return the key for the last member of this rank that its launcher restarts. Only `coxless status` reads it."""
    return keys.published(f"restart_of_rank_{rank}")


def mark_abandoned(connection: Connection, prefix: str, rank: int) -> None:
    """Write to the store that this rank will not be restarted, so that the others stop waiting for it.

    Args:
        connection: Any connection to the store.
        prefix: The prefix of the job's store keys.
        rank: The rank that will not be started again.

    Raises:
        ConnectionBroken: The connection broke, so the write may or may not have taken effect.
    """
    with connection.within(prefix):
        connection.set(keys.abandoned(rank), connection.read(keys.incarnation(rank)) or "0")
        connection.ping()


def unmark_abandoned(store: Store, prefix: str, ranks: Iterable[int]) -> None:
    """Delete the store keys that say that these ranks will not be restarted, because they are being started."""
    for rank in ranks:
        store.delete_key(prefix + keys.abandoned(rank))


def nobody_will_come(connection: Connection, state: RankState) -> bool:
    """Return whether the launcher has given up restarting every rank that is missing at the job's start.

    True means that the job starts without them, which is logged. In a large job only a few ranks ask the store, and the
    others get False.

    Raises:
        CrewEndedError: Nobody else will come, and those who are here are fewer than min_ranks.
    """
    if state.world_size > ALL_MONITOR and not is_monitor(state.me, state.seen):
        return False
    present = {member.rank for member in state.seen} | {state.rank}
    missing = [rank for rank in range(state.world_size) if rank not in present]
    try:
        if not missing or not all(_is_abandoned(connection, rank) for rank in missing):
            return False
    except ConnectionBroken:  # the next operation notices it
        return False
    names = f"rank{'s' * (len(missing) > 1)} {', '.join(map(str, missing))}"
    if len(present) < state.min_ranks:
        raise CrewEndedError(
            f"founding: {names} never joined and will not be started again, and min_ranks is {state.min_ranks}: "
            "the job cannot begin. See why they ended, and start the job again"
        )
    logger.warning("founding without %s: never joined, and will not be started again", names)
    return True


def still_away(connection: Connection, iteration: int, ranks: frozenset[int]) -> tuple[frozenset[int], bool]:
    """Return those of `ranks` that have not yet asked to rejoin the job, and whether any of them may still come.

    The result is (empty set, False) if the store's latest iteration is no longer `iteration`, because the others have
    moved on or the store has lost its data. Waiting would not help then.

    Raises:
        ConnectionBroken: The store did not answer.
    """
    signatures = parse_signatures(iteration, connection.read(keys.arrived(iteration)) or "")
    signed = {member for member, _ in signatures if member.rank in ranks}
    # A process may have signed and died since.
    away = ranks - {member.rank for member in signed if connection.read(keys.heartbeat(member)) not in (DEAD, LEFT)}
    expected = not all(_is_abandoned(connection, rank) for rank in away)
    register = connection.read(keys.REGISTER)  # last: the signatures are deleted when the crew has moved on
    if register is None or parse_record(register).iteration != iteration:
        return frozenset(), False
    return away, expected


def _is_abandoned(connection: Connection, rank: int) -> bool:
    processes = connection.read(keys.abandoned(rank))
    return processes is not None and processes == (connection.read(keys.incarnation(rank)) or "0")
