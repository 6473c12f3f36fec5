"""Checks whether an iteration can still complete, while this rank waits for the others in a collective."""

from coxless._internal.reasons import Elsewhere, FailedVote, death_of
from coxless.protocol import keys
from coxless.protocol.values import parse_record, parse_signatures
from coxless.runtime.driver import Driver
from coxless.runtime.iteration import Iteration
from coxless.stores.connection import Connection

_AT_ONCE = 8
"""One check reads the heartbeats of at most this many participants, so that it does not take longer in a larger
crew."""


class ProgressCheck:
    """Checks the store for reasons why an iteration cannot complete. Uses the training thread's connection."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._next_to_ask = 0

    def trouble(self, iteration: Iteration) -> str | None:
        """Return why this iteration cannot complete, such as a dead rank, or None. Raises StoreUnreachableError."""
        return self._driver.ask(lambda connection: self._reason(connection, iteration))

    def _reason(self, connection: Connection, iteration: Iteration) -> str | None:
        reason = moved_on(connection, iteration)
        if reason is None or isinstance(reason, FailedVote):  # a death says more than the vote that it has caused
            return self._gone(iteration) or reason
        return reason

    def _gone(self, iteration: Iteration) -> str | None:
        others = [member for member in iteration.participants if member != iteration.me]
        for _ in range(min(_AT_ONCE, len(others))):
            self._next_to_ask = (self._next_to_ask + 1) % len(others)
            member = others[self._next_to_ask]
            if self._driver.peers.suspects(member):
                evicted = self._driver.peers.evictions.has_marked(member)
                return Elsewhere(f"rank {member.rank} has stepped aside") if evicted else death_of(member.rank)
        return None


def moved_on(connection: Connection, iteration: Iteration) -> str | None:
    """Return why this iteration cannot complete, according to the store, or None if the store shows no reason.

    The reasons are: the others are at another iteration, a rank has reported a failed step, or a rank was restarted.
    """
    text = connection.read(keys.REGISTER)
    if text is None:  # the store has lost its data, and nobody has restored it yet: each rank does so when it advances
        return None
    record = parse_record(text)
    if record.iteration > iteration.number:
        return Elsewhere(f"the crew is at iteration {record.iteration}")
    if record.iteration < iteration.number or record.epoch != iteration.epoch:
        # Whoever restored this record never learned of our iteration. It waits at the barrier before, not in the
        # collective, until somebody who knows better advances and restores the newer record.
        return Elsewhere(f"the store was lost and is back at iteration {record.iteration}")
    if not record.attention:
        return None
    arrived = connection.read(keys.arrived(iteration.number))
    participants = {participant.rank: participant for participant in iteration.participants}
    for member, flag in parse_signatures(iteration.number, arrived or ""):
        participant = participants.get(member.rank)
        if participant is None:
            continue
        if member == participant and flag != "o":
            return FailedVote(f"the step failed on rank {member.rank}")
        if member.replaces(participant):
            return Elsewhere(f"rank {member.rank} was restarted")
    return None
