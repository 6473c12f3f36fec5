"""Follows one launcher's journal with the model's ledger. A step counts as wrong even if no fault has met it."""

from collections import Counter
from types import SimpleNamespace as Line
from typing import NamedTuple

from coxless.savepoints.machine import Saved
from coxless_model.savepoints.machine.ledger import WRITE, Ledger, Rules, Savepoint
from coxless_model.savepoints.mirrors import planning
from coxless_model.savepoints.mirrors import state as model
from coxless_traces.savepoints.validate.lines import ranks_in


class ViolationError(Exception):
    """The model cannot take this step. The text begins with the property."""


def require(holds: object, name: str, otherwise: str) -> None:
    """Raises ViolationError."""
    if not holds:
        raise ViolationError(f"{name}: {otherwise}")


def identity(saved: Saved) -> model.Saved:
    """A savepoint in the model's terms, in which each rank is a part. Its step can change until the commit."""
    return model.Saved(saved.tick, saved.number, saved.ranks)


class Followed(NamedTuple):
    """A plan that a launcher has read, and what it had when it reported."""

    line: int
    plan: Line
    report: planning.Report
    place: str
    """Where the script was in its candidate."""


class Journal:
    """Each kind of line has the method of its name, which raises ViolationError."""

    def __init__(self, file: str, first: Line) -> None:
        self.file, self.job, self.line = file, first, 0
        self.counts = Counter[str]()
        self.votes: list[Line] = []
        self.commits: list[tuple[int, Line, tuple[str, ...]]] = []
        """The line and the vote of each, with the members of its start."""
        self.named: list[tuple[int, Saved]] = []
        """The lines that name a savepoint with its final step, which is that of the first machine."""
        self.terms: list[tuple[int, Line]] = []
        """Those under which it has voted, each with its line."""
        self.plans: list[Followed] = []
        self.kept: dict[int, frozenset[int]] = {}
        """By the line of a plan that counts: the ranks of its savepoint that were here at the vote."""
        self.checkpoints: set[int] = set()
        """The numbers of the savepoints that are known to be whole in a folder."""
        self.unwritten: set[int] = set()
        """Those whose write has failed with an error in the log."""
        self.is_alone = False
        """It has not ended the job with the others."""
        self.has_left = False
        self._rules, self._ledger, self._own, self._ring = Rules(0), Ledger(), frozenset[int](), tuple[str, ...]()
        self._number, self._places = 0, set[str]()
        """Of the open round."""
        self._saved: dict[int, model.Saved] = {}
        self._held: dict[int, frozenset[int]] = {}
        self._loaded: dict[int, frozenset[int]] = {}
        self._committed: set[int] = set()
        self._latest: model.Saved | None = None
        self._slots: dict[int, int] = {}
        """By number: the slot of each savepoint that lies in memory which rounds write."""
        self._writes: dict[int, int] = {}
        self._pins: dict[int, int] = {}
        self._reported: tuple[planning.Report, str] | None = None
        self._read: Followed | None = None
        """The plan of this iteration; `_accepted`: of the last, if that counts."""
        self._accepted: Line | None = None
        self._won: Line | None = None
        """The last vote, if its iteration is committed."""

    def follow(self, number: int, line: Line) -> None:
        """Take the next line."""
        self.line = number
        self.counts[line.what] += 1
        getattr(self, f"_on_{line.what}")(line)
        is_final = line.what in ("commit", "load", "start", "resume") or (line.what == "whole" and 0 in self._own)
        if is_final and line.saved is not None:
            self.named.append((number, line.saved))

    def _on_term(self, line: Line) -> None:
        if self.terms and (last := self.terms[-1][1]).job == line.job:
            require(line.position >= last.position, "F3", "the launcher returns to an earlier term")
        elif self.terms:
            require(not self.counts["start"], "F1", "a launcher that has trained joins another job")
        self.terms.append((self.line, line))

    def _on_launcher(self, line: Line) -> None:
        self.job = line

    # --- Rounds

    def _require_free(self, slot: int, who: str, name: str, number: int) -> None:
        latest, pinned = self._latest, [each for write, each in self._pins.items() if self._writes[write] != number]
        is_committed = latest is not None and self._slots.get(latest.start) == slot
        require(not is_committed, name, f"{who} writes slot {slot}, which holds the last committed savepoint")
        require(slot not in pinned, "P2", f"{who} writes slot {slot}, from which a checkpoint is being written")

    def _on_grant(self, line: Line) -> None:
        who, before = f"rank {line.rank} of this machine", self._ledger.round
        self._require_free(line.slot, who, "P3", line.number)
        self._ledger, answer = self._rules.ask(self._ledger, line.rank, line.tick)
        require(0 <= line.rank < self._rules.ranks, "P1", f"{who} writes, and takes no part in the start")
        require(
            answer == WRITE,
            "P1" if before else "P4",
            f"{who} writes at tick {line.tick}, where the model has it {answer}",
        )
        if before is None:
            self._slots = {number: slot for number, slot in self._slots.items() if slot != line.slot}
            self._number, self._slots[line.number], self._places = line.number, line.slot, set()
        require(
            self._slots.get(line.number) == line.slot, "P1", f"{who} writes another savepoint or slot than the others"
        )

    def _on_copied(self, line: Line) -> None:
        current = self._ledger.round
        require(current and line.rank in current.writing, "P3", f"rank {line.rank} has written outside of a round")
        self._places |= {line.place} if line.whole else set()
        self._ledger = self._rules.written(self._ledger, line.rank, line.whole and len(self._places) == 1)

    def _require_whole(self, number: int, what: str) -> None:
        written = len(self._ledger.round.whole) if self._ledger.round and number == self._number else 0
        otherwise = f"the launcher {what} a savepoint that {written} of its {self._rules.ranks} ranks have written"
        require(written and self._rules.vote(self._ledger)[1], "P1", otherwise)

    def _on_whole(self, line: Line) -> None:
        self._require_whole(line.saved.number, "offers")
        self._saved[self._number], self._held[self._number] = identity(line.saved), self._own

    def _on_drop(self, _: Line) -> None:
        require(self._ledger.round and not self._ledger.round.writing, "P3", "a round is closed while a rank writes")
        self._ledger = self._rules.decided(self._ledger, False)

    def _on_ended(self, _: Line) -> None:
        self._ledger = self._rules.ranks_ended(self._ledger)

    # --- Mirrors and votes

    def _on_pull(self, line: Line) -> None:
        if line.slot is not None:
            self._require_free(line.slot, "a mirror", "M6", line.number)

    def _on_pulled(self, line: Line) -> None:
        require(line.number in self._held, "M5", "a part of another savepoint is copied than the round's or the plan's")
        self._held[line.number] |= ranks_in(line.part)

    def _on_vote(self, line: Line) -> None:
        line.term = self.terms[-1][1] if self.terms else None
        self.votes.append(line)
        joins = self._read is not None and self._ledger.round is None  # it has had no part in the candidate
        if line.ok and (self._read is None or line.number is not None) and not joins and not self._ends:
            self._require_whole(line.number, "votes for")
            before = (min(self._own) - 1) % self._saved[line.number].ranks
            require(
                before in self._held.get(line.number, ()), "M4", f"the launcher votes without a mirror of rank {before}"
            )

    @property
    def _ends(self) -> bool:
        return self._accepted is not None and self._accepted.action in model.ENDINGS

    def _on_decision(self, line: Line) -> None:
        vote, read, self._read = self.votes[-1], self._read, None
        require(vote.ok or not line.committed, "M5", "an iteration is committed against this launcher's vote")
        self._won = vote if line.committed and (line.same or read is None) else None
        if read is not None or not line.same:
            self._accepted = read.plan if read and self._won else None
        if read is None or self._won is None:
            return
        saved = read.plan.saved
        if read.plan.action == model.LOAD:
            self._held |= self._loaded
            self._committed.add(saved.number)
        if read.plan.action in (model.START, model.LOAD):
            self._latest = saved and identity(saved)
        self.kept[read.line] = self._held.get(saved and saved.number, frozenset())

    def _on_commit(self, line: Line) -> None:
        self._require_whole(number := line.saved.number, "commits")
        if self._ends:  # it is in a folder, which `together` checks
            return
        won, self._won = self._won, None
        require(won and won.number == number, "P1", "a savepoint is committed that the crew has not decided")
        assert won is not None
        self.commits.append((self.line, won, self._ring))
        self._ledger, self._latest = self._rules.decided(self._ledger, True), identity(line.saved)
        self._committed.add(number)

    def _on_holds(self, line: Line) -> None:
        held, latest = {number: ranks_in(*parts) for number, parts in line.copies}, self._latest
        is_had = all(number in self._held and ranks <= self._held[number] for number, ranks in held.items())
        require(is_had, "M2", "the launcher counts on a part that it has neither written nor copied")
        require(latest is None or latest.start in held, "M4", "the last committed savepoint is dropped")
        self._held = held

    def _on_detach(self, _: Line) -> None:
        self._slots, self._pins = {}, {}

    # --- Plans and starts

    def _on_report(self, _: Line) -> None:
        copies = tuple((self._saved[number], ranks, number in self._committed) for number, ranks in self._held.items())
        is_whole = self._rules.vote(self._ledger)[1] and self._number in self._held
        candidate = (self._saved[self._number], self._own) if is_whole else None
        self._reported, self._accepted = (
            (planning.Report(0, copies, False, candidate), min(self._places, default="")),
            None,
        )

    def _on_plan(self, line: Line) -> None:
        require(self._reported, "M1", "the launcher follows a plan that lacks its report")
        assert self._reported is not None
        self._read, self._reported = Followed(self.line, line, *self._reported), None
        self.plans.append(self._read)
        if (saved := line.saved) is not None:
            self._saved[saved.number] = identity(saved)
            if line.action in (model.START, model.WAIT):  # `together` checks that some machine knows of its commit
                self._committed.add(saved.number)
                self._held.setdefault(saved.number, frozenset())

    def _on_load(self, line: Line) -> None:
        self._loaded = {line.saved.number: ranks_in(*line.parts)}
        self.checkpoints.add(line.saved.number)

    def _on_start(self, line: Line) -> None:
        plan, self._accepted, saved = self._accepted, None, line.saved
        require(
            plan and (plan.action, plan.saved) == (model.START, saved), "M1", "ranks start as no committed plan says"
        )
        require(self._ledger.round is None, "P1", "ranks start before the last round is decided")
        assert plan is not None
        self._own, self._ring = ranks_in(line.part), plan.machines
        self._rules, self._ledger = Rules(len(self._own)), Ledger(saved and Savepoint(0, 0, saved.tick))

    def _on_resume(self, line: Line) -> None:
        require(0 <= line.rank < len(self._own), "P1", f"rank {line.rank} resumes, and takes no part in the start")
        resumed = f"the savepoint of step {line.saved.step}" if line.saved else "nothing"
        is_latest = (line.saved and identity(line.saved)) == self._latest
        require(is_latest, "P1", f"rank {line.rank} of this machine resumes {resumed}, and not the last committed one")

    # --- Checkpoints, and the end

    def _on_write(self, line: Line) -> None:
        number, is_planned = line.saved.number, self.plans and self.plans[-1].plan.saved == line.saved
        if number not in self._committed and not is_planned:
            self._require_whole(number, "writes to a folder")
        self._writes[line.write] = number
        if line.parts and number in self._slots:
            self._pins[line.write] = self._slots[number]

    def _on_release(self, line: Line) -> None:
        self._pins.pop(line.write, None)

    def _on_wrote(self, line: Line) -> None:
        self._on_release(line)
        self.checkpoints |= {self._writes[line.write]} if line.complete else set()

    def _on_unwritten(self, line: Line) -> None:
        self.unwritten.add(line.saved.number)

    def _on_lost(self, _: Line) -> None:
        self.is_alone = True

    def _on_left(self, line: Line) -> None:
        self.has_left = True
        handed_over = self._accepted is not None and self._accepted.me in self._accepted.departures
        is_excused = line.cancelled or self.is_alone or not any(self._held.values())
        require(
            self._ends or handed_over or is_excused, "M9", "the launcher ends with state that no plan has taken over"
        )
        self.is_alone |= not self._ends or line.cancelled
