"""The ranks' health reports and evictions in the store. A read that fails raises StoreUnreachableError in seconds."""

from coxless.protocol import keys
from coxless.protocol.notes import TRANSFER, Eviction, HealthReport, encode_note, health_of, parse_as
from coxless.protocol.values import Listed, Member, parse_members, parse_record, parse_signatures
from coxless.runtime.crew import Crew, driver_of
from coxless.runtime.iteration import Iteration
from coxless.stores.connection import Connection


class Evidence:
    """Reads and writes the ranks' health reports and eviction records in the store.

    It uses the training thread's connection, so call it only between calls of `Crew.advance`.
    """

    def __init__(self, crew: Crew) -> None:
        self._crew, self._driver = crew, driver_of(crew)
        self.published = HealthReport()

    @property
    def me(self) -> Member:
        """This rank and its incarnation."""
        return self._crew.member

    def publish(self, report: HealthReport) -> None:
        """Write this rank's report of unreachable peers and own errors to the store in the background, if it is new."""
        if report != self.published:
            self.published = report
            self._crew.publish(health_of(self.me.rank), encode_note(report))

    def report_of(self, member: Member) -> HealthReport | None:
        """Return the latest health report of this member; None if the store has none, or one of another incarnation."""
        report = parse_as(HealthReport, self._read(keys.published(health_of(member.rank))))
        return report if report is not None and report.member == str(member) else None

    def reports(self, iteration: Iteration) -> dict[int, HealthReport]:
        """Return the participants' latest health reports by rank, without those older than the previous iteration.

        A report names a rank's unreachable peers and own errors. If this rank has just joined, reports from the
        previous iteration are left out too, since they are about its previous process.
        """
        found = {m.rank: self.published if m == self.me else self.report_of(m) for m in iteration.participants}
        # For a rank that has just joined, older reports are about its previous process.
        oldest = max(1, iteration.number - (not iteration.rejoined))
        return {rank: each for rank, each in found.items() if each is not None and each.iteration >= oldest}

    def eviction_of(self, rank: int) -> Eviction | None:
        """Return the store's record of the last eviction of `rank`, in any of its processes; None if there is none."""
        return parse_as(Eviction, self._read(keys.eviction(rank)))

    def eviction_at(self, member: Member, barrier: int) -> Eviction | None:
        """Return the record that evicted `member` at the end of the past iteration `barrier`; None if there is none."""
        return self._driver.ask(lambda _: self._driver.peers.evictions.mark_at(member, barrier))

    def step_aside(self, mark: Eviction) -> None:
        """Evict this rank: write the record `mark` to the store, so that no rank waits for its present vote."""

        def write(connection: Connection) -> None:
            connection.set(keys.eviction(self.me.rank), encode_note(mark))
            connection.ping()

        self._driver.ask(write)

    def is_past(self, iteration: Iteration) -> bool:
        """Return whether the store shows that the crew has moved on to a later iteration than `iteration`."""
        text = self._read(keys.REGISTER)
        return text is not None and parse_record(text).iteration > iteration.number

    def membership_will_change(self, iteration: Iteration) -> bool:
        """Return whether a participant of `iteration` is dead, evicted or restarted, so the membership will change."""
        peers, participants = self._driver.peers, {member.rank: member for member in iteration.participants}
        signatures = parse_signatures(iteration.number, self._read(keys.arrived(iteration.number)) or "")
        if any(member.replaces(participants.get(member.rank, member)) for member, _ in signatures):
            return True
        return self._driver.ask(lambda _: any(peers.suspects(m) for m in participants.values() if m != self.me))

    def transfer(self) -> str | None:
        """Read the progress marker of a training-state transfer between other ranks; it changes while that advances.

        Returns None if there is none for the latest iteration that this rank knows of. A short transfer writes none.
        """
        number, _, progress = (self._read(keys.published(TRANSFER)) or "").partition(" ")
        return f"{number} {progress}" if number == str(self._driver.state.record.iteration) else None

    def living(self) -> list[Listed] | None:
        """Return the crew's present members that are not suspected dead.

        Returns None if the store lacks the member list, as when the membership changes during this call.
        """
        register = self._read(keys.REGISTER)
        epoch = "" if register is None else parse_record(register).epoch
        if (text := self._read(keys.members(epoch))) is None:
            return None
        peers, listed = self._driver.peers, parse_members(epoch, text)
        return self._driver.ask(lambda _: [each for each in listed if not peers.is_dead(each.member)])

    def _read(self, key: str) -> str | None:
        return self._driver.ask(lambda connection: connection.read(key))
