"""Commits the savepoints of a job that has several machines, and decides with their launchers what runs where."""

import logging
import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import timedelta

import xxhash

from coxless.errors import CoxlessError, SupersededError
from coxless.protocol.text import printable
from coxless.runtime.config import REJOIN_TIMEOUT
from coxless.runtime.peers.links import Listener
from coxless.savepoints import machine
from coxless.savepoints.cluster import peers, transfer
from coxless.savepoints.cluster.commits import Commits
from coxless.savepoints.cluster.context import Contact, Context, Halt, Ranks
from coxless.savepoints.cluster.ending import end_alone
from coxless.savepoints.cluster.membership import FINISHED, PROGRESS, SCRIPT, Membership, MissedTheEndError
from coxless.savepoints.cluster.planning import Limits, parts_of
from coxless.savepoints.cluster.records import Action, Ending, Machine, Outcome, Plan, Report
from coxless.savepoints.cluster.recovery import Recovery
from coxless.savepoints.cluster.rounds import ClusterRounds
from coxless.savepoints.cluster.wire import Answer, Wire
from coxless.savepoints.launcher.holdings import Holdings, Job
from coxless.savepoints.messages import NEVER, Message

logger = logging.getLogger(__name__)

_TIMING = {
    "heartbeat_interval": timedelta(seconds=1),
    "heartbeat_timeout": timedelta(seconds=10),
    "patience": timedelta(milliseconds=250),
    "join_timeout": timedelta(minutes=5),
    "timeout": timedelta(minutes=10),
}
_REJOIN = timedelta(minutes=1)
_FOUNDING = timedelta(milliseconds=200)
"""The crew need not wait for anybody, since the plans do."""
_WITHOUT_STATE = 5.0
"""Seconds that a launcher which has no savepoint takes to leave."""


class Node:
    """The keeper's `Driver` on one of several machines."""

    def __init__(self, job: Job) -> None:
        self.holdings = Holdings(job, ClusterRounds)
        self.context = Context(self.holdings)
        self.result: Ending | None = None
        """How this launcher ends, once it has left the crew."""
        self.vacates = False
        """It has left, and the job goes on."""
        self._thread = threading.Thread(target=self._run, name="coxless-commits", daemon=True)
        self._contact: Contact | None = None
        self._commits: Commits | None = None

    def begin(self) -> None:
        """Join the crew."""
        self._thread.start()

    def has_chosen(self) -> bool:
        """Whether the ranks run under a plan."""
        return self.context.ranks is Ranks.UP

    def fill(self, rank: int, offset: int, buffer: memoryview) -> None:
        """Copy bytes of the savepoint that the ranks resume, from one of its keepers. Raises OSError."""
        context, plan, contact = self.context, self.context.start, self._contact
        assert plan is not None and plan.saved is not None and contact is not None

        def check() -> None:
            if context.halt is not None or context.start is not plan:
                raise ConnectionError("the start is over")

        keepers = next(each.keepers for each in plan.parts if rank in range(*each.part))
        transfer.fill(contact.wire, plan.machines[keepers[0]], check, plan.saved.number, rank, offset, buffer)

    def check(self) -> None:
        """A machine that leaves cannot wait for the upload of an earlier savepoint."""
        rounds, archiver = self.holdings.rounds, self.holdings.archiver
        urgent = rounds.last_from != NEVER and not rounds.last_taken
        if urgent and archiver is not None and machine.free_slot(rounds.ledger) == rounds.ledger.pinned:
            archiver.give_up("a later savepoint needs its memory")

    def halt(self, halt: Halt) -> None:
        """End the present start, on all machines."""
        with self.holdings.lock:
            if self._commits is not None:
                self._commits.halt(halt)
            self.context.halted(Halt())

    def leave(self) -> None:
        """Hand the savepoint over, or end the job if no machine stays. No rank may write any more."""
        with self.holdings.lock:
            self.context.leaving = True
            if self.holdings.archiver is not None:
                self.holdings.archiver.hurried = True
            self.halt(Halt())
            self.context.move(Ranks.DOWN)

    def close(self, cancelled: Callable[[], bool], *, finished: bool) -> None:
        """Leave, and wait for that."""
        self.leave()
        deadline = time.monotonic() + _WITHOUT_STATE
        while self._thread.is_alive() and not cancelled() and (self.context.copies or time.monotonic() < deadline):
            self._thread.join(0.02)
        if self.holdings.archiver is not None:  # a spare waits for this place, and the others have these parts
            self.holdings.archiver.wait(lambda: cancelled() or time.monotonic() > deadline, 0)

    def _run(self) -> None:
        context, result = self.context, Ending(Outcome.FAILED, "the launcher has a fault of its own: see above")
        try:
            with ExitStack() as opened:
                result = self._take_part(opened)
        except SupersededError:
            result = Ending(Outcome.FAILED, "this machine was taken for lost, and another launcher runs its ranks")
            self.vacates = True
        except MissedTheEndError:
            reason = "this machine was taken for lost, and the others have finished without it"
            result = context.ending or Ending(Outcome.FAILED, reason)
        except Exception as error:  # whatever it is, the savepoint must not go with it
            if isinstance(error, CoxlessError | OSError | ValueError):
                result = context.ending or Ending(Outcome.FAILED, str(error))
            else:
                logger.exception("the launcher cannot keep the savepoints")
            end_alone(context)
        finally:
            context.halted(Halt())
            context.copies, self.result = {}, result

    def _take_part(self, opened: ExitStack) -> Ending:
        context, job = self.context, self.holdings.job
        timing, rejoin = job.settings.timing(**_TIMING), job.settings.duration(REJOIN_TIMEOUT, zero=True)
        elastic, least = self.holdings.elastic, self.holdings.least_ranks
        if elastic is not None:
            job = job._replace(script="")  # a new launcher has to learn the options from its own ranks
            rejoin = rejoin if elastic.wait is None else timedelta(seconds=elastic.wait)
        times = timing.join_timeout, _REJOIN if rejoin is None else rejoin, timing.timeout
        self.holdings.may_shrink = least < job.world_size
        first, later, longer = (each.total_seconds() for each in times)
        limits = Limits(job.world_size, least, first, later, longer, elastic is not None and elastic.start_over)
        address, silence = peers.own_address(job.store), timing.heartbeat_timeout.total_seconds()
        wire = opened.enter_context(closing(Wire(address, self._answer, max(silence, _WITHOUT_STATE))))
        probes = opened.enter_context(closing(Listener(address)))
        host, arguments = printable(socket.gethostname()), xxhash.xxh3_64_hexdigest(ascii(job.arguments).encode())
        ports = wire.port, probes.address.port
        me = Machine("", job.ranks.start, len(job.ranks), host, address, *ports, wire.secret, arguments)
        timing = replace(timing, join_timeout=_FOUNDING, stall_timeout=None)
        crew = Membership(job, timing, lambda: context.leaving or context.ending is not None)
        opened.callback(crew.leave, Report, Plan)
        contact = self._contact = Contact(context, crew, wire, me)
        recovery = opened.enter_context(closing(Recovery(context, contact, limits, silence)))
        while (plan := recovery.run()).action is Action.START:
            crew.job = plan.past.job
            self._start(plan, contact, silence).run()
        if plan.ending is None:
            self.vacates, reason = True, dict(plan.departures)[contact.me.member]
            return Ending(Outcome.FAILED, f"this machine is left out: {reason}") if reason else Ending(Outcome.STOPPED)
        contact.publish(ended=True)
        crew.crew.publish(SCRIPT, "")
        if plan.ending.outcome is Outcome.FINISHED:
            crew.crew.publish(PROGRESS, "")
            crew.crew.publish(FINISHED, plan.past.job)
        if crew.iteration.index == 0:  # it may run the store
            crew.await_the_others()
        return plan.ending

    def _start(self, plan: Plan, contact: Contact, silence: float) -> Commits:
        context, ranks = self.context, parts_of(plan.machines)[plan.machines.index(contact.me)]
        name = f"{plan.past.job} {plan.past.plans} {contact.crew.iteration.epoch}"
        with self.holdings.lock:
            before_error = plan.cause.boundary if plan.cause and plan.cause.identity else None
            self.holdings.rounds.begin(name, range(*ranks), plan.past.size, before_error)
            self.holdings.launch, self.holdings.restarted = plan.past.job, plan.pause is not None
            context.start, self._commits = plan, Commits(context, contact, plan, silence)
            if plan.rendezvous_port and not context.leaving:
                context.halt = None
                context.move(Ranks.DUE)
            elif context.ranks is Ranks.UNPLANNED:
                context.move(Ranks.UP)
            return self._commits

    def _answer(self, message: Message) -> Answer:
        if message["kind"] == "fingerprints":  # a mirror is given them, and hands them on
            with self.holdings.lock:
                fingerprints, number = self.holdings.fingerprints, message["number"]
                fingerprints.adopt(number, message.get("encoded", ""))
                return {"encoded": fingerprints.encoded(number, range(*message.get("part", [0])))}, ()
        if "start" not in message:
            with self.holdings.lock:
                held = self.context.copies.get(message["number"])
                held = held and held._replace(parts=dict(held.parts))
            return self.context.transfers.answer(held, message)
        if self._commits is None:
            raise ConnectionError("its ranks have not started")
        return self._commits.answer(message), ()
