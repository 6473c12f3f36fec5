"""Surveys the acceptors while a new term is due, and proposes what `election.decide` says."""

import logging
import random
import time
from typing import Any

from coxless.errors import CoxlessError
from coxless.launcher.failover import election
from coxless.launcher.failover.election import CALL_TIMEOUT, GiveUp, Propose, Role, Survey, Wait
from coxless.launcher.failover.paxos import Request
from coxless.launcher.failover.terms import Replacement, Term
from coxless.launcher.failover.voter import Reply, Voter
from coxless.launcher.failover.witness import LeaseWatch
from coxless.stores.address import TcpAddress
from coxless.stores.listening import bind, listen
from coxless.stores.server import allow_many_clients

logger = logging.getLogger(__name__)

_CALLS_A_SECOND = 32
_SHORTEST_INTERVAL, _LONGEST_INTERVAL = 0.3, 2.0
"""Seconds between two calls of one acceptor, at first and after a long wait."""
_SETTLED_AFTER = CALL_TIMEOUT + 1.0
"""Seconds after which a survey no longer waits for the first answer of the folder."""
_NONCES = 1 << 40
_random = random.SystemRandom()


class Poll:
    """The latest answer of each acceptor of one term. A call that hangs delays no other."""

    def __init__(self, voter: Voter, term: Term) -> None:
        self.term, self.began = term, time.monotonic()
        self._voter = voter
        self._roles: dict[str, Role | OSError] = {}
        self._due = dict.fromkeys(term.acceptors, 0.0)

    def refresh(self) -> None:
        """Call those who are due. Does not block."""
        for acceptor, due in list(self._due.items()):
            if due <= time.monotonic():
                del self._due[acceptor]
                self._voter.call_later(acceptor, Request(self.term), self._answered)

    def _answered(self, acceptor: str, reply: Reply | OSError) -> None:
        self._roles[acceptor] = reply.standing.role if isinstance(reply, Reply) else reply
        backoff = min(_SHORTEST_INTERVAL + (time.monotonic() - self.began) / 60, _LONGEST_INTERVAL)
        self._due[acceptor] = time.monotonic() + max(backoff, len(self.term.voters) / _CALLS_A_SECOND)

    @property
    def answers(self) -> dict[str, Role]:
        """Those whose last call has succeeded."""
        return {acceptor: role for acceptor, role in self._roles.copy().items() if isinstance(role, Role)}

    @property
    def refusing(self) -> frozenset[str]:
        """Those whose host says that nothing listens at their port."""
        return frozenset(who for who, role in self._roles.copy().items() if isinstance(role, ConnectionRefusedError))

    @property
    def is_settled(self) -> bool:
        """Whether each acceptor has had the time to answer."""
        return len(self._roles) == len(self.term.acceptors) or time.monotonic() - self.began >= _SETTLED_AFTER

    @property
    def is_deserted(self) -> bool:
        """Whether no member of the crew answers."""
        return self.is_settled and all(each is Role.BYSTANDER for each in self.answers.values())


class Candidate:
    """One thread calls its methods."""

    def __init__(self, voter: Voter) -> None:
        self._poll: Poll | None = None
        self.obstacle = ""
        """See `election.Wait`."""
        self.leases = LeaseWatch()
        self._voter, self._not_before = voter, 0.0
        self._servers: dict[int, tuple[str, Any]] = {}
        """The stores that this launcher has proposed, by generation. Another proposer may complete its ballot."""

    def rest(self) -> None:
        """No term is due."""
        self._poll, self.obstacle = None, ""

    def survey(self, term: Term) -> Poll:
        """Go on asking the acceptors. The voter learns any later term from their answers."""
        if self._poll is None or self._poll.term != term:
            self._poll, self.obstacle = Poll(self._voter, term), ""
        self._poll.refresh()
        return self._poll

    def campaign(self, due: Survey) -> None:
        """Complete the survey with the answers, and act on it. It blocks during a ballot."""
        poll, (replacement, at) = self.survey(due.term), self._voter.replacement
        is_recent = time.monotonic() - at < 2 * CALL_TIMEOUT + len(due.term.voters) / _CALLS_A_SECOND
        is_settled = poll.is_settled
        answers = poll.answers | {due.me: Role.CANDIDATE}
        step = election.decide(
            due._replace(
                answers=answers,
                refusing=poll.refusing,
                replacement=replacement if is_recent else Replacement.NONE,
                has_offer=time.monotonic() - self._voter.offered_at < 2 * CALL_TIMEOUT,
                leases_expired=self.leases.expired == due.term,
                own=self._voter.me,
                nonce=_random.randrange(1, _NONCES),
            )
        )
        self.obstacle = step.obstacle if is_settled and isinstance(step, Wait) else ""
        if is_settled and isinstance(step, GiveUp):
            self._voter.dismissal = CoxlessError(step.reason)
        if isinstance(step, Propose) and time.monotonic() >= self._not_before:
            if due.crew is not None and (is_settled or not step.forced_by):
                self._propose(due.term, step, list(answers))
            elif is_settled and (store := self._start_store(step.value.generation)):
                self._propose(due.term, step._replace(value=step.value._replace(store=store)), list(answers))

    def _propose(self, term: Term, step: Propose, acceptors: list[str]) -> None:
        self._voter.propose(term, step, acceptors)
        if self._voter.term == term:  # so that two proposers do not outbid each other for ever
            self._not_before = time.monotonic() + _random.uniform(0.2, 1.0)

    def _start_store(self, generation: int) -> str:
        """In this process, since a new one would need seconds to import torch."""
        if generation not in self._servers:
            host = self._voter.me.address
            try:
                allow_many_clients()
                bound = bind(host, 0)
                self._servers[generation] = str(TcpAddress(host, bound.getsockname()[1])), listen(bound, host)
            except (CoxlessError, OSError, RuntimeError) as error:
                logger.error("this machine cannot take the store over: %s", error)
                self._not_before = time.monotonic() + 10.0
                return ""
        return self._servers[generation][0]

    def stop_unused_stores(self, term: Term | None) -> None:
        """Stop those that neither this term nor its successor can name."""
        self._servers = {
            generation: server
            for generation, server in self._servers.items()
            if term is not None and (generation > term.generation or server[0] == term.store)
        }
