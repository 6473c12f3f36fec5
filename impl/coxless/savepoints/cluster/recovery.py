"""A launcher between two starts. In each iteration of the crew all report, prepare one plan, and vote on it."""

import logging
import socket
import time
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from coxless.errors import CheckpointError, CorruptStateError
from coxless.protocol.text import printable
from coxless.savepoints.cluster import peers, planning
from coxless.savepoints.cluster.context import Contact, Context, Halt, Ranks
from coxless.savepoints.cluster.ending import end_together
from coxless.savepoints.cluster.membership import VoteNeededError
from coxless.savepoints.cluster.news import News
from coxless.savepoints.cluster.planning import Fallback, Limits
from coxless.savepoints.cluster.records import Action, Copy, Ending, Machine, Outcome, Part, Past, Pause, Plan, Report
from coxless.savepoints.launcher.holdings import Held
from coxless.stores.listening import bind, listen

logger = logging.getLogger(__name__)

T = TypeVar("T")

_ATTEMPTS = 10
"""So many plans in a row may fail on this machine, before it ends the job."""


class Recovery:
    """The node's thread calls its methods."""

    def __init__(self, context: Context, contact: Contact, limits: Limits, silence: float) -> None:
        """silence: the seconds after which a link counts as cut."""
        self._context, self._contact, self._limits, self._silence = context, contact, limits, silence
        self._holdings, self._lock, self._crew = context.holdings, context.holdings.lock, contact.crew
        self._news = News(context)
        self._past = Past(self._holdings.launch)
        self._ran, self._failures, self._since = False, 0, 0.0
        self._known: tuple[Machine, ...] = ()
        self._damaged: dict[str, str] = {}
        self._bound: socket.socket | None = None
        self._rendezvous: Any = None
        """The store at which the ranks of a start meet, on its first machine."""

    def run(self) -> Plan:
        """Return the next plan that starts the ranks, ends the job, or lets this machine go."""
        self._since = time.monotonic()
        self._contact.wire.forget()
        while True:
            try:
                if (plan := self._iteration()) is not None:
                    return plan
            except VoteNeededError:
                self._crew.vote(ok=False)

    def _iteration(self) -> Plan | None:
        context, crew = self._context, self._crew
        report = self._report()
        crew.put(report)
        if crew.iteration.index == 0:
            crew.put(self._plan([self._record(Report, member) for member in crew.members]))
        plan = self._record(Plan, crew.members[0])
        self._known = plan.machines
        if self._holdings.archiver is not None:
            self._holdings.archiver.folder.job = plan.past.job
        if plan.action is Action.END:
            self._news.tell(plan)
            return plan if end_together(context, self._contact, plan) else None
        loaded = self._prepare(plan)
        decision = crew.vote(ok=True)
        if not (decision.committed and decision.same_members):
            return None
        with self._lock:
            self._accept(plan, report, loaded)
        if plan.action is Action.START or report.machine.member in dict(plan.departures):
            return plan
        if plan.action is Action.WAIT:
            self._wait(plan)
            raise VoteNeededError
        return None

    def _wait(self, plan: Plan) -> None:
        """Meanwhile the savepoint goes to the checkpoint folder, since more machines may go."""
        context, archiver, until = self._context, self._holdings.archiver, time.monotonic() + plan.delay

        def is_over() -> bool:
            return context.leaving or self._crew.has_joiner or time.monotonic() >= until

        if archiver and plan.saved and planning.is_whole(plan.saved, [each.part for each in plan.parts]):
            self._until(lambda: not archiver.busy or is_over())
            own = {ranks: context.copies[plan.saved.number].parts[ranks] for ranks in plan.written_by(self._contact.me)}
            if not archiver.busy and not archiver.has(plan.saved, own):
                self._holdings.archive(archiver, plan.saved, own)
        self._until(is_over)

    def _until(self, found: Callable[[], T | None]) -> T:
        pause = 0.002
        while not (value := found()):
            self._contact.look()
            time.sleep(pause)
            pause = min(1.3 * pause, self._crew.interval / 2)
        return value

    def _record(self, kind: type[T], member: str) -> T:
        return self._until(lambda: self._crew.get(kind, member))

    def _report(self) -> Report:
        context, holdings, me = self._context, self._holdings, self._contact.me
        self._until(lambda: context.ranks is Ranks.DOWN or (context.ranks is Ranks.UNPLANNED and not context.halt))
        self._rendezvous, self._bound = None, self._bound or bind(me.address, 0)
        present, deadline = set(self._crew.members), time.monotonic() + self._silence / 2
        cut = peers.probe(peers.near([each for each in self._known if each.member in present], me.member))
        while cut and time.monotonic() < deadline:
            self._contact.look()
            time.sleep(0.2)
            cut = peers.probe(list(cut))
        with self._lock:
            if holdings.rounds.ledger.round is not None:
                holdings.rounds.decided(committed=False, reason="the ranks have ended")
            every = f"--savepoint-every {holdings.rounds.every}" if holdings.rounds.every else "no --savepoint-every"
            size = f"a world size of {self._limits.full} (--nnodes times --nproc-per-node)"
            return Report(
                me,
                self._past,
                tuple(Copy(saved, _parts(parts), committed) for saved, parts, committed in context.copies.values()),
                f"{size}, {every} and {'a' if holdings.archiver else 'no'} --checkpoint",
                ran=self._ran,
                unplanned=context.ranks is Ranks.UNPLANNED,
                leaving=context.leaving,
                waited=time.monotonic() - self._since,
                failure=context.failure and context.failure._replace(member=me.member),
                refusal=context.refusal,
                ending=context.ending or (Ending(Outcome.FAILED, holdings.fatal) if holdings.fatal else None),
                unreachable=tuple((each.member, how) for each, how in cut.items()),
                damaged=tuple(self._damaged.items()),
                rendezvous_port=self._bound.getsockname()[1],
                pause=context.start and Pause(*holdings.history.standstill(context.step, context.since)),
            )

    def _plan(self, reports: list[Report]) -> Plan:
        plan = planning.plan(reports, self._limits) or planning.plan(reports, self._limits, self._fallback(reports))
        assert plan is not None
        return plan._replace(pause=max((each.pause for each in reports if each.pause), default=None))

    def _fallback(self, reports: list[Report]) -> Fallback:
        archiver, past = self._holdings.archiver, planning.past_of(reports)
        fallback = Fallback(progress=self._crew.progress())
        if archiver is None:
            return fallback
        archiver.wait(lambda: False, 0)
        archiver.folder.job = past.job
        try:
            found = archiver.folder.take(dict(past.damaged))
        except (CheckpointError, OSError) as error:
            return fallback._replace(error=str(error))
        return fallback._replace(saved=found.saved, name=found.name, parts=_parts(found.parts)) if found else fallback

    def _prepare(self, plan: Plan) -> Held | None:
        """Returns what was read from a checkpoint. Raises VoteNeededError if the plan cannot be followed here."""
        context, holdings, me = self._context, self._holdings, self._contact.me
        try:
            if holdings.archiver and (plan.checkpoint or (plan.action is Action.START and plan.saved is None)):
                holdings.archiver.folder.check_shared()
            if plan.action is Action.LOAD:
                return self._load(plan)
            if plan.action is Action.START and (cut := peers.probe(peers.near(plan.machines, me.member))):
                raise ConnectionError(f"{next(iter(cut))} cannot be reached")
            self._fetch(plan)
            if plan.rendezvous_port and context.ranks is not Ranks.DOWN:
                context.halted(Halt())
                self._until(lambda: context.ranks is Ranks.DOWN)
            if plan.rendezvous_port and plan.machines[0] == me and self._bound is not None:
                bound, self._bound = self._bound, None
                self._rendezvous = listen(bound, me.address)
        except CheckpointError as error:
            holdings.fatal = str(error)
        except (OSError, RuntimeError, CorruptStateError) as error:
            self._failures += 1
            logger.warning("this machine cannot get ready: %s", printable(str(error)))
            if self._failures >= _ATTEMPTS:
                holdings.fatal = f"{me} has failed {_ATTEMPTS} times to get ready: {error}"
            else:
                time.sleep(0.5 * min(self._failures - 1, 4) ** 2)
        else:
            return None
        raise VoteNeededError

    def _load(self, plan: Plan) -> Held:
        assert plan.saved is not None
        with self._lock:
            self._holdings.memory.close()
        try:
            return self._holdings.load(plan.checkpoint, plan.saved, plan.kept_by(self._contact.me))
        except ValueError as error:
            self._damaged[plan.checkpoint] = printable(str(error))
            raise VoteNeededError from None

    def _fetch(self, plan: Plan) -> None:
        if (saved := plan.saved) is None:
            return
        context, contact = self._context, self._contact
        place = plan.machines.index(contact.me)
        with self._lock:
            had = context.copies.get(saved.number)
            held = context.copies[saved.number] = Held(saved, had.parts if had else {})

        def allocate(nth: int, size: int) -> int:
            return self._holdings.allocate(size)

        for part, sources, keepers in plan.parts:
            if place in keepers and (ranks := range(*part)) not in held.parts:
                with self._lock:
                    self._holdings.memory.close()  # the slots for the next savepoint make room
                peer = plan.machines[sources[self._failures % len(sources)]]
                images = context.transfers.pull(contact.wire, peer, held, ranks, allocate, contact.look)
                asked = {"kind": "fingerprints", "number": saved.number, "part": part}
                encoded = contact.wire.call(peer, asked, contact.look)["encoded"]
                with self._lock:
                    held.parts[ranks] = images
                    self._holdings.fingerprints.adopt(saved.number, encoded)

    def _accept(self, plan: Plan, report: Report, loaded: Held | None) -> None:
        context, holdings, me = self._context, self._holdings, report.machine
        self._past, self._ran, self._failures = plan.past, plan.action is Action.START, 0
        if plan.cause is not None and plan.cause.member == me.member:
            context.charged = plan.cause.rank - holdings.rounds.start.ranks.start
        if plan.rendezvous_port or not report.unplanned:  # else the failure has come after the report
            context.failure, context.refusal = None, ""
        self._news.tell(plan)
        if plan.action is Action.WAIT:
            return
        held = loaded or (plan.saved and context.copies[plan.saved.number])
        held = held and Held(held.saved, {ranks: held.parts[ranks] for ranks in plan.kept_by(me)})
        context.copies = {held.saved.number: held} if held else {}
        if loaded is not None and held is not None:
            holdings.resume_checkpoint(held)
        elif held != holdings.latest:
            holdings.resume(held)
        holdings.latest = held
        if plan.pause is not None and context.start is None:
            holdings.history.inherit(*plan.pause)

    def close(self) -> None:
        """Free the port of the rendezvous."""
        self._rendezvous = None
        if self._bound is not None:
            self._bound.close()


def _parts(parts: Iterable[range]) -> tuple[Part, ...]:
    return tuple(Part(each.start, each.stop) for each in parts)
