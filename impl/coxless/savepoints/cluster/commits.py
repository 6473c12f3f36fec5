"""A launcher during one start: it mirrors the machine before it, and votes on each savepoint.

A yes means: my slots are whole, and I have those of the machine before me, of the same tick. Ticks only grow, so if all
machines of the ring vote yes in one iteration, they mean the same savepoint, and each part of it is on two of them.
"""

import logging
import os
import threading
import time
from contextlib import suppress

from coxless.errors import CorruptStateError
from coxless.savepoints import machine
from coxless.savepoints.checkpoints import Saved
from coxless.savepoints.cluster import peers
from coxless.savepoints.cluster.context import Contact, Context, Halt, Ranks
from coxless.savepoints.cluster.membership import Decision, VoteNeededError
from coxless.savepoints.cluster.planning import parts_of
from coxless.savepoints.cluster.records import Ending, Outcome, Plan
from coxless.savepoints.interval import mirror_cost
from coxless.savepoints.launcher.faults import Raised
from coxless.savepoints.launcher.holdings import Held
from coxless.savepoints.launcher.rounds import APART, PASSED
from coxless.savepoints.messages import NEVER, Message

logger = logging.getLogger(__name__)

_ANSWER = 3.0
"""Seconds that all machines have for an answer that takes no work."""
_POLL = 0.1


class Commits:
    """The node's thread calls `run`, and any thread `answer` and `halt`."""

    def __init__(self, context: Context, contact: Contact, plan: Plan, silence: float) -> None:
        """silence: the seconds after which a link counts as cut."""
        self._context, self._contact, self._machines, self._silence = context, contact, plan.machines, silence
        self._holdings, self._rounds, self._lock = context.holdings, context.holdings.rounds, context.holdings.lock
        self._place, self._name = plan.machines.index(contact.me), self._rounds.name
        self._mirrored = range(*parts_of(plan.machines)[self._place - 1])
        self._pending: Held | None = None
        """The slots of the round, once they are whole here."""
        self._announced: Message = {}
        self._plan = plan
        self._archive_asked: tuple[Saved | None, float] = None, 0.0
        self._checkpoint = self._holdings.archiver and self._holdings.archiver.complete
        self._last_asked = self._abort_is_untold = False
        self._unanswered_since: float | None = None
        self._fingerprinted: Saved | None = None
        self._halting: threading.Thread | None = None
        self._over = threading.Event()

    def run(self) -> None:
        """Return when the crew has decided that the start is over."""
        crew = self._contact.crew
        if len(self._machines) > 1:
            threading.Thread(target=self._watch_link, name="coxless-link", daemon=True).start()
        try:
            decision = None
            while decision is None or (decision.same_members and decision.all_run):
                try:
                    decision = self._step()
                except VoteNeededError:
                    if self._halting is not None:
                        self._halting.join(1.0)  # its message says more than the vote
                    decision = crew.vote(ok=False, runs=self._context.halt is None)
            if not decision.missed:
                if crew.iteration.joined and self._context.halt is None:
                    logger.warning("a machine has joined, so all ranks restart")
                self._drop_pending()
        finally:
            self._over.set()
            self._pending = None
            self._context.halted(Halt())

    def _look(self) -> None:
        if self._context.halt is not None:
            raise VoteNeededError
        self._contact.look()

    def _step(self) -> Decision | None:
        rounds = self._rounds
        with self._lock:
            wanted = rounds.last_wanted, self._last_asked, self._context.ranks
            self._lock.wait_for(
                lambda: (
                    self._context.halt
                    or machine.vote(rounds.ledger)[1] is not None
                    or wanted != (rounds.last_wanted, self._last_asked, self._context.ranks)
                ),
                _POLL,
            )
        self._look()
        try:
            self._lead() if self._place == 0 else self._follow()
            self._archive_if_due()
            self._mirror_fingerprints()
        except OSError:  # the vote shows whether that machine is gone, and else it is tried again
            time.sleep(_POLL)
            raise VoteNeededError from None
        with self._lock:
            current, whole = rounds.ledger.round, machine.vote(rounds.ledger)[1]
        if current is None or whole is None:
            return None
        return self._commit(current.savepoint) if whole else self._abort(current.savepoint.tick)

    def _mirror_fingerprints(self) -> None:
        """Give the next machine those of the last savepoint, so that a replacement of this one can check its resume."""
        with self._lock:
            latest, ranks, fingerprints = self._holdings.latest, self._rounds.start.ranks, self._holdings.fingerprints
            if latest is None or latest.saved == self._fingerprinted or len(self._machines) == 1:
                return
            if not fingerprints.are_complete(number := latest.saved.number, ranks):
                return
            message = {"kind": "fingerprints", "number": number, "encoded": fingerprints.encoded(number, ranks)}
        self._fingerprinted = latest.saved
        with suppress(OSError):
            self._contact.wire.call(
                self._machines[(self._place + 1) % len(self._machines)], message, peers.within(_ANSWER)
            )

    # --- Checkpoints. All machines have to write the same savepoint

    def _archive_if_due(self) -> None:
        archiver, latest = self._holdings.archiver, self._holdings.latest
        if archiver is None or latest is None:
            return
        if archiver.complete != self._checkpoint:  # only the machine that has written the last part knows
            self._to_all("checkpoint", saved=archiver.complete)
        asked, at = self._archive_asked
        due = archiver.is_due and (asked != latest.saved or time.monotonic() > at + _ANSWER)
        if self._place == 0 and due and archiver.complete != latest.saved:
            self._archive_asked = latest.saved, time.monotonic()
            if not self._to_all("resting")[0]:
                self._to_all("archive", number=latest.saved.number)

    def _archive(self, number: int) -> None:
        holdings, plan = self._holdings, self._plan
        # No later one is committed without the first machine, but this one may not know of the last commit yet.
        self._lock.wait_for(lambda: holdings.latest and holdings.latest.saved.number == number, _ANSWER / 3)
        archiver, latest = holdings.archiver, holdings.latest
        if archiver and latest and latest.saved.number == number and not (archiver.busy or self._over.is_set()):
            resumed = latest.saved == plan.saved
            own = plan.written_by(plan.machines[self._place]) if resumed else [self._rounds.start.ranks]
            holdings.archive(archiver, latest.saved, {ranks: latest.parts[ranks] for ranks in own})

    # --- When a savepoint is taken

    def _follow(self) -> None:
        if self._rounds.last_wanted and not self._last_asked:
            self._contact.wire.call(self._machines[0], {"kind": "last", "start": self._name}, peers.within(_ANSWER))
            self._last_asked = True

    def _lead(self) -> None:
        rounds = self._rounds
        if self._context.ranks is Ranks.FINISHED:
            if not self._to_all("unfinished")[0]:
                self.halt(Halt(finished=True))
            return
        leaves = rounds.last_wanted or self._last_asked
        if rounds.last_taken and not leaves:
            self.halt(Halt())  # the ranks wait for a machine that has not joined after all
        with self._lock:
            last = (leaves or self._contact.crew.has_joiner) and rounds.last_from == NEVER
            if not (last or rounds.is_due()) or rounds.fence(last=last) == NEVER:
                return
        tick = NEVER
        try:
            (tick,) = self._to_all("fence", last=last)
        finally:
            self._to_all("request", tick=tick, last=last)

    # --- Its vote

    def _commit(self, savepoint: machine.Savepoint) -> Decision | None:
        rounds, holdings, spent = self._rounds, self._holdings, time.process_time()
        try:
            held = self._mirror(savepoint)
            if self._place == 0:
                self._to_all("announce", step=held.saved.step)
        except (OSError, CorruptStateError) as error:
            with self._lock:
                rounds.facts.reason = str(error)
                rounds.move(machine.fail(rounds.ledger))
            return None
        with self._lock:
            ledger, whole = machine.vote(rounds.ledger)
            if not whole:
                return None
            rounds.move(ledger)
        decision = self._contact.crew.vote(ok=True)
        with self._lock:
            if not decision.committed:
                rounds.move(machine.outvoted(rounds.ledger))
                return decision
            rounds.recount(self._announced["step"])
            saved, first = held.saved._replace(step=rounds.facts.step), holdings.latest is None
            holdings.latest, self._pending = Held(saved, held.parts), None
            self._context.copies = {saved.number: holdings.latest}
            rounds.mirroring = time.monotonic() - rounds.facts.at
            cores = len(os.sched_getaffinity(0))
            holdings.history.mirrored(mirror_cost(time.process_time() - spent, len(holdings.job.ranks), cores))
            rounds.decided(committed=True)
        if first:
            self._contact.publish()
        return decision

    def _mirror(self, savepoint: machine.Savepoint) -> Held:
        wire, peer = self._contact.wire, self._machines[self._place - 1]
        with self._lock:
            held = self._pending = self._pending or self._holdings.written()._replace(committed=False)
            self._context.copies[held.saved.number] = held
            self._lock.notify_all()
        if self._mirrored in held.parts:
            return held

        def look() -> None:
            self._look()
            if self._rounds.ledger.aborted >= savepoint.tick:
                raise ConnectionError(self._rounds.facts.reason)

        def allocate(nth: int, size: int) -> int:
            with self._lock:
                return os.dup(
                    self._holdings.memory.reserve(self._rounds.ledger.ranks + nth, savepoint.slot, size).descriptor
                )

        wanted = {"kind": "offer", "start": self._name, "tick": savepoint.tick}
        while not (offer := wire.call(peer, wanted, look)):
            look()
        if offer["place"] != self._rounds.facts.written[0]["place"]:
            raise ConnectionError(APART)
        mirror = self._context.transfers.pull(wire, peer, held, self._mirrored, allocate, look)
        with self._lock:
            held.parts[self._mirrored] = mirror
        return held

    def _abort(self, tick: int) -> Decision | None:
        rounds = self._rounds
        if news := self._abort_is_untold or tick > rounds.ledger.aborted:
            try:
                self._abort_is_untold = True
                self._to_all("abort", tick=tick, reason=rounds.facts.reason)
            except OSError:  # a machine that has missed it would vote for this savepoint again and again
                time.sleep(_POLL)
                raise VoteNeededError from None
            self._abort_is_untold = False
        with self._lock:
            self._drop_pending()
            rounds.decided(committed=False)
        if news:
            raise VoteNeededError
        return None

    def _drop_pending(self) -> None:
        with self._lock:
            if self._pending is not None:
                del self._context.copies[self._pending.saved.number]
            self._pending = None

    # --- The end of the start

    def halt(self, halt: Halt) -> None:
        """End the start on all machines. Does not block. The crew would tell them too, but not during a vote."""

        def tell() -> None:
            with suppress(OSError):
                self._to_all("halt", halt=halt)

        with self._lock:
            if not self._over.is_set() and self._halted(halt._replace(linger=0.0, timeout=None)):
                thread = threading.Thread(target=tell, name="coxless-halt", daemon=True)
                thread.start()
                self._halting = thread

    def _halted(self, halt: Halt) -> bool:
        if halt.finished:
            self._context.ending = Ending(Outcome.FINISHED)
        return self._context.halted(halt)

    def _watch_link(self) -> None:
        """Collectives over a link that drops packets would wait for their whole timeout."""
        failures = 0.0
        while not self._over.wait(1.0):
            began = time.monotonic()
            cut = peers.probe([self._machines[self._place - 1]])
            failures = failures + 1.0 + min(time.monotonic() - began, 2.0) if cut else 0.0
            if failures > self._silence:
                self.halt(Halt())

    # --- For the other machines

    def _to_all(self, kind: str, **fields: object) -> list[int]:
        try:
            values = self.answer({"kind": kind, "start": self._name, "root": self._place, **fields})["values"]
        except OSError:
            self._unanswered_since = self._unanswered_since or time.monotonic()
            if time.monotonic() - self._unanswered_since > 2 * self._silence:
                self.halt(Halt())  # it would train on without savepoints
            raise
        self._unanswered_since = None
        return list(values)

    def answer(self, message: Message) -> Message:
        """Answer a call that belongs to a start. Raises OSError."""
        if message["kind"] == "offer":
            return self._offer(message)
        if "root" not in message:
            return {"values": self._apply(message)}
        wire, check = self._contact.wire, peers.within(_ANSWER)
        return {
            "values": peers.all_reduce(wire, self._machines, self._place, message, lambda: self._apply(message), check)
        }

    def _refuse_other_start(self, message: Message) -> None:
        if message["start"] != self._name or self._over.is_set():
            raise ConnectionError("the ranks have ended")

    def _offer(self, message: Message) -> Message:
        rounds, tick = self._rounds, message["tick"]
        with self._lock:
            self._refuse_other_start(message)
            if not rounds.expect(tick) or (self._context.ranks is Ranks.FINISHED and rounds.ledger.round is None):
                raise ConnectionError(PASSED)
            whole = self._lock.wait_for(lambda: self._pending is not None and self._pending.saved.tick == tick, _POLL)
            return {"place": rounds.facts.written[0]["place"]} if whole else {}

    def _apply(self, message: Message) -> list[int]:
        rounds, archiver = self._rounds, self._holdings.archiver
        with self._lock:
            self._refuse_other_start(message)
            match message["kind"]:
                case "fence":
                    return [rounds.fence(last=message["last"])]
                case "unfinished":
                    return [self._context.ranks is not Ranks.FINISHED or rounds.ledger.round is not None]
                case "resting":
                    return [archiver is not None and not archiver.is_due]
                case "archive":
                    self._archive(message["number"])
                case "request":
                    rounds.request(message["tick"], last=message["last"])
                case "abort":
                    rounds.abort(message["tick"], message["reason"])
                case "announce":
                    self._announced = message
                case "checkpoint" if archiver is not None:
                    archiver.complete = self._checkpoint = Saved(*message["saved"])
                case "last":
                    self._last_asked = True
                    self._lock.notify_all()
                case "halt":
                    halt = Halt(*message["halt"])
                    self._halted(halt._replace(timeout=halt.timeout and Raised(*halt.timeout)))
        return []
