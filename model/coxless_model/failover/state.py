"""The state of a job whose store can move. Each machine has one rank."""

from collections.abc import Hashable
from typing import Any, NamedTuple

from coxless_model.checker.system import Action

GUARDS = {
    "await_term": "F1",
    "others_too_few": "F1",
    "fence_writes": "F2",
    "break_ties": "F3",
    "ask_folder": "F3",
    "adopt_accepted": "F3",
    "keep_promises": "F3",
    "stay_to_vote": "F4",
    "take_over": "F4",
}
"""Each guard, and the property that breaks without it."""
DUTIES = ("stay_to_vote",)
"""The guards that the launcher's threads keep, and not the voters of a replay."""
EDITION = 2
"""Edition 1 is the model of 0.5.0, which violates F3: it counts the forced terms, and a forced ballot adopts a value
with its position. It is kept for the stored traces."""
RUNNING, FROZEN, LEAVING, GONE = "running", "frozen", "leaving", "gone"
FOLDER = -1
"""The checkpoint folder, among the numbers of the machines."""

Ballot = tuple[int, int]
"""A round, and its proposer."""
NO_BALLOT = (0, 0)


class Budgets(NamedTuple):
    crashes: int = 0
    hangs: int = 0
    """A machine freezes, and may thaw."""
    link_faults: int = 0
    """A link, a partition or the way to the folder is cut, and may heal."""
    leaves: int = 0
    restarts: int = 0
    """A new machine comes: at the address of the first store, or as a spare on either side of a partition."""


class Term(NamedTuple):
    host: int
    voters: tuple[int, ...]
    forced: int = 0
    number: int = 0
    generation: int = 0
    crew: tuple[int, ...] = ()
    """The voters without the spare. It is empty after a move, until they have met in the new store."""
    parent: Term | None = None
    """Only the properties read this."""

    @property
    def position(self) -> tuple[int, int]:
        return self.forced, self.number

    @property
    def server(self) -> tuple[int, int]:
        return self.host, self.generation

    @property
    def history(self) -> tuple[Term, ...]:
        return (*(self.parent.history if self.parent else ()), self)


class Acceptor(NamedTuple):
    term: Term
    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    value: Term | None = None

    def knowing(self, term: Term) -> Acceptor:
        return Acceptor(term) if term.position > self.term.position else self


class Proposal(NamedTuple):
    ballot: Ballot
    value: Term
    forced_by: frozenset[int] = frozenset()
    accepting: bool = False
    granted: frozenset[int] = frozenset()
    highest: Ballot = NO_BALLOT
    written: bool = False
    """The request of this phase is in the folder, and the proposer has yet to read the others."""
    forced: int = 0
    """`Term.forced` of the proposer's own value, while a forced ballot prepares."""


class Machine(NamedTuple):
    acceptor: Acceptor
    at: str = RUNNING
    proposal: Proposal | None = None
    replaces: bool = False
    """It has the address of the first store."""
    is_spare: bool = False

    @property
    def term(self) -> Term:
        return self.acceptor.term


class Ghost(NamedTuple):
    chosen: tuple[Term, ...]
    committed: Term
    """The term of the last commit, and `written` that of the last checkpoint."""
    written: Term
    wrong: tuple[tuple[str, str], ...] = ()
    presumed_dead: bool = False
    """The replacement clause has applied: see F1."""


class Job(NamedTuple):
    machines: tuple[Machine, ...]
    budgets: Budgets
    ballots: int
    """How many more may begin."""
    ghost: Ghost
    least: int = 0
    """MIN of --nnodes. The first step chooses it, and whether there is a folder."""
    folder: Acceptor | None = None
    cut: frozenset[tuple[int, int]] = frozenset()
    """Links, with the lower end first."""
    edition: int = EDITION

    def change(self, who: int, **fields: Any) -> Job:
        own = self.machines[who]._replace(**fields)
        return self._replace(machines=(*self.machines[:who], own, *self.machines[who + 1 :]))

    def spend(self, fault: str) -> Job:
        return self._replace(budgets=self.budgets._replace(**{fault: getattr(self.budgets, fault) - 1}))

    def noting(self, **fields: Any) -> Job:
        return self._replace(ghost=self.ghost._replace(**fields))

    def acceptor(self, who: int) -> Acceptor:
        return self.folder if who == FOLDER and self.folder else self.machines[who].acceptor

    def with_acceptor(self, who: int, new: Acceptor) -> Job:
        if who == FOLDER:
            return self._replace(folder=new)
        own = self.machines[who]
        return self.change(who, acceptor=new, proposal=own.proposal if new.term == own.term else None)

    def teach(self, who: int, term: Term) -> Job:
        return self.with_acceptor(who, self.acceptor(who).knowing(term))

    def reaches(self, who: int, other: int) -> bool:
        """Whether the other one answers a call."""
        answers = self.folder is not None if other == FOLDER else self.machines[other].at in (RUNNING, LEAVING)
        return answers and ((who, other) if who < other else (other, who)) not in self.cut

    def hears_host(self, who: int) -> bool:
        term = (own := self.machines[who]).term
        host = self.machines[term.host]
        serves = host.at == RUNNING and host.term.server == term.server
        return serves and self.reaches(who, term.host) and not (own.replaces and not term.generation)

    def crew(self, host: int) -> tuple[int, ...]:
        """The machines that meet in this one's store."""
        return tuple(who for who in self._clients(host) if not self.machines[who].is_spare)

    def spares(self, host: int) -> tuple[int, ...]:
        return tuple(who for who in self._clients(host) if self.machines[who].is_spare)

    def electorate(self, host: int) -> tuple[int, ...]:
        """The crew, and a spare if that makes the number odd."""
        crew = self.crew(host)
        return crew + self.spares(host)[: len(crew) % 2 == 0]

    def _clients(self, host: int) -> list[int]:
        there = (who for who, own in enumerate(self.machines) if own.at == RUNNING and own.term.host == host)
        return list(filter(self.hears_host, there))

    def at_endpoint(self, who: int) -> bool:
        return who == 0 or self.machines[who].replaces

    def answering(self, who: int) -> frozenset[int]:
        """The acceptors of this machine's term that it reaches."""
        return frozenset(each for each in (*self.machines[who].term.voters, FOLDER) if self.reaches(who, each))


Move = tuple[Action, Job]


def move(who: int, name: str, after: Job, result: Hashable = None, note: str = "") -> Move:
    return Action(who, name, None, result, note), after
