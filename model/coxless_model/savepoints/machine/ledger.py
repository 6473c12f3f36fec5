"""What the launcher knows of the slots, and what it decides from that."""

from typing import NamedTuple

GUARDS = {
    "other_slot": "P3",
    "await_unpin": "P2",
    "skip_committed": "P4",
    "wait_if_ahead": "P1",
    "skip_if_behind": "P1",
    "skip_if_closed": "P3",
    "fail_if_passed": "L1",
    "pass_if_whole": "P5",
    "count_only_whole": "P1",
    "await_writers": "P3",
    "await_all": "P1",
    "vote_no": "P1",
    "vote_once": "P1",
    "obey_crew": "P1",
    "forget_dead_writers": "L1",
    "fail_if_ended": "L1",
    "keep_if_whole": "P5",
    "await_decision": "P1",
    "choose_once": "L1",
    "read_first": "P2",
    "await_final": "P6",
}
"""Each guard, and the property that breaks without it."""
DUTIES = ("choose_once", "read_first", "await_final")
"""The guards that are up to the callers. The launcher makes one plan for all ranks of a start, a rank reads
before it asks, and it waits for its final savepoint."""
OPEN, FAILED, VOTED = "open", "failed", "voted"
WRITE, WAIT, SKIP = "write", "wait", "skip"


class Savepoint(NamedTuple):
    number: int
    slot: int
    tick: int


class Round(NamedTuple):
    savepoint: Savepoint
    phase: str = OPEN
    writing: frozenset[int] = frozenset()
    whole: frozenset[int] = frozenset()


class Ledger(NamedTuple):
    committed: Savepoint | None = None
    round: Round | None = None
    rounds: int = 0
    pinned: int | None = None
    aborted: int = -1
    slots: int = 2


class Rules(NamedTuple):
    """The launcher's decisions for so many ranks."""

    ranks: int
    missing: str = ""
    """The guard that a mutant lacks."""

    def has(self, guard: str) -> bool:
        assert guard in GUARDS
        return guard != self.missing

    def free_slot(self, ledger: Ledger) -> int:
        last = ledger.committed.slot if ledger.committed and self.has("other_slot") else None
        usual = int(last == 0)
        return min({0, 1, 2} - {last, ledger.pinned}) if ledger.slots > 2 else usual

    def ask(self, ledger: Ledger, rank: int, tick: int) -> tuple[Ledger, str]:
        last, now = ledger.committed, ledger.round
        if tick <= ledger.aborted:
            return ledger, SKIP
        if now is None:
            slot = self.free_slot(ledger)
            if slot == ledger.pinned and self.has("await_unpin"):
                return ledger, WAIT
            if last and tick <= last.tick and self.has("skip_committed"):
                return ledger, SKIP
            now = Round(Savepoint(ledger.rounds + 1, slot, tick))
        elif tick > now.savepoint.tick and self.has("wait_if_ahead"):
            return self.passed(ledger, rank, tick), WAIT
        elif (tick < now.savepoint.tick and self.has("skip_if_behind")) or (
            now.phase != OPEN and self.has("skip_if_closed")
        ):
            return ledger, SKIP
        return ledger._replace(round=now._replace(writing=now.writing | {rank}), rounds=now.savepoint.number), WRITE

    def passed(self, ledger: Ledger, rank: int, tick: int) -> Ledger:
        now = ledger.round
        if now is None or (rank in now.whole and self.has("pass_if_whole")):
            return ledger
        return self.fail(ledger) if tick > now.savepoint.tick and self.has("fail_if_passed") else ledger

    def written(self, ledger: Ledger, rank: int, whole: bool) -> Ledger:
        now = ledger.round
        if now is None:  # only in a mutant
            return ledger
        now = now._replace(writing=now.writing - {rank})
        if whole or not self.has("count_only_whole"):
            return ledger._replace(round=now._replace(whole=now.whole | {rank}))
        return self.fail(ledger._replace(round=now))  # no guard: `passed` would fail it later

    def fail(self, ledger: Ledger) -> Ledger:
        now = ledger.round
        return ledger._replace(round=now._replace(phase=FAILED)) if now and now.phase == OPEN else ledger

    def vote(self, ledger: Ledger) -> tuple[Ledger, bool | None]:
        now = ledger.round
        if (
            now is None
            or (now.phase == VOTED and self.has("vote_once"))
            or (now.writing and self.has("await_writers"))
            or (now.phase == OPEN and len(now.whole) < self.ranks and self.has("await_all"))
        ):
            return ledger, None
        return ledger._replace(round=now._replace(phase=VOTED)), now.phase != FAILED or not self.has("vote_no")

    def decided(self, ledger: Ledger, committed: bool) -> Ledger:
        if ledger.round and (committed or not self.has("obey_crew")):
            ledger = ledger._replace(committed=ledger.round.savepoint)
        return ledger._replace(round=None)

    def abort(self, ledger: Ledger, tick: int) -> Ledger:
        now, ledger = ledger.round, ledger._replace(aborted=max(tick, ledger.aborted))
        return self.fail(ledger) if now and now.savepoint.tick <= tick else ledger

    def outvoted(self, ledger: Ledger) -> Ledger:
        now = ledger.round
        assert now is not None
        return ledger._replace(round=now._replace(phase=OPEN if now.savepoint.tick > ledger.aborted else FAILED))

    def ranks_ended(self, ledger: Ledger) -> Ledger:
        now = ledger.round
        if now is None or (len(now.whole) == self.ranks and self.has("keep_if_whole")):
            return ledger
        if self.has("forget_dead_writers"):
            ledger = ledger._replace(round=now._replace(writing=frozenset()))
        return self.fail(ledger) if self.has("fail_if_ended") else ledger

    def may_start(self, ledger: Ledger) -> bool:
        """Whether a plan starts the ranks. Until then the launcher commits or drops its round."""
        return ledger.round is None or not self.has("await_decision")
