"""Detects an iteration that was decided twice on the real store.

That is the damage done by faults that go beyond what the protocol promises for a loss of the store.
"""

from coxless.protocol import keys
from coxless.protocol.values import Listed, Member, Record, parse_record
from coxless_traces.conformance.protocol.lockstep import Lockstep

DECIDED_TWICE = ("S1", "S2")
"""The properties whose violation `Decisions.twice` shows."""


class Decisions:
    """Detects split brain in a replay: two different decisions (members and outcome) for the same iteration."""

    def __init__(self, lockstep: Lockstep) -> None:
        self._lockstep = lockstep
        self._registers: list[Record] = []
        """Each decision that the real store has held, without its attention bit, which may change later."""
        self._held: dict[Record, dict[Member, tuple[Listed, ...]]] = {}
        """For each decision, the members that took part in its iteration, each with the member list that it used."""

    def look(self) -> None:
        """Record the decision (iteration, members, outcome) that the store and each rank hold after a replayed step."""
        text = self._lockstep.target.contents().get(keys.REGISTER)
        if text is not None and (record := _settled(parse_record(text))) not in self._registers:
            self._registers.append(record)
        for replicas in self._lockstep.ranks:
            for state in (replica.state for replica in replicas):
                if state.is_member and state.members is not None:
                    self._held.setdefault(_settled(state.record), {})[state.me] = state.members

    def twice(self) -> list[str]:
        """Return a message for each iteration for which the store has held two or more different decisions."""
        return [
            f"iteration {iteration} was decided {len(records)} times: {'; and '.join(map(self._told, records))}"
            for iteration in sorted({record.iteration for record in self._registers if record.iteration > 0})
            if len(records := [record for record in self._registers if record.iteration == iteration]) > 1
        ]

    def _told(self, record: Record) -> str:
        holders = self._held.get(record, {})
        if not holders:
            return f"the register held {str(record)!r}, but no rank followed it"
        (members,) = set(holders.values())
        listed = ", ".join(str(member) for member, _ in members)
        return f"{' and '.join(map(str, sorted(holders)))} followed {str(record)!r}, with the members {listed}"


def _settled(record: Record) -> Record:
    return record._replace(attention=False)
