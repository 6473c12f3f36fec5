"""The failover of the store as a system for the checker.

A store's crew is taken for what S1 to S8 promise: it commits only with a yes of each member. Machine 0 has the first
store, so there is no symmetry to use.
"""

from collections.abc import Hashable, Iterator, Mapping
from functools import lru_cache
from itertools import combinations, product
from typing import Any, NamedTuple

from coxless_model.checker.system import ENVIRONMENT, Action, Goal, Invariant, Situation, State, Step
from coxless_model.failover import ballots, properties
from coxless_model.failover.state import (
    EDITION,
    FOLDER,
    FROZEN,
    GONE,
    LEAVING,
    RUNNING,
    Acceptor,
    Budgets,
    Ghost,
    Job,
    Machine,
    Move,
    Term,
    move,
)

PROTOCOL = "failover"
USUAL_FAULTS = Budgets(link_faults=1)
FAULTS = frozenset({"crash", "freeze", "thaw", "cut", "heal", "leave", "replace", "add_spare"})


class Failover(NamedTuple):
    """See `coxless_model.checker.system.System`."""

    ranks: int = 3
    """Each has a machine."""
    ticks: int = 2
    """The ballots. A move takes two: one for the store, and one for the crew in it."""
    budgets: Budgets = USUAL_FAULTS
    missing: str = ""
    """The guard that a mutant lacks."""
    edition: int = EDITION

    @property
    def name(self) -> str:
        return f"{PROTOCOL} without {self.missing}" if self.missing else PROTOCOL

    @property
    def configuration(self) -> Mapping[str, Any]:
        bounds = {"ranks": self.ranks, "iterations": self.ticks, "budgets": self.budgets._asdict()}
        return {"protocol": PROTOCOL, "mutant": self.missing, "edition": self.edition, **bounds}

    @property
    def invariants(self) -> tuple[Invariant, ...]:
        return (*properties.SAFETY, properties.progress(self.budgets, self._elections))

    @property
    def situations(self) -> tuple[Situation, ...]:
        return properties.situations(self.ranks, self.ticks, self.budgets)

    @property
    def goals(self) -> tuple[Goal, ...]:
        return ()

    @property
    def _first(self) -> Term:
        return Term(0, tuple(range(self.ranks)), crew=tuple(range(self.ranks)))

    @property
    def separable(self) -> tuple[str, ...]:
        """The budgets that only enable their own faults. A random run does not generate those that it will not take."""
        return Budgets._fields

    def initial(self) -> State:
        first = self._first
        machines = (Machine(Acceptor(first)),) * self.ranks
        job = Job(machines, self.budgets, self.ticks, Ghost((first,), first, first), edition=self.edition)
        return State(job, (None,))

    def fair(self, action: Action) -> Hashable | None:
        return None if action.name in FAULTS else (action.rank, action.name)

    def local_steps(self, rank: int, shared: Job, local: None) -> tuple[Step, ...]:
        return ()

    def shared_steps(self, shared: Job) -> Iterator[Move]:
        if not shared.least:
            for least, has_folder in product(range(1, self.ranks + 1), (False, True)):
                job = shared._replace(least=least, folder=Acceptor(self._first) if has_folder else None)
                yield move(ENVIRONMENT, "start", job, (least, has_folder))
                if self.ranks % 2 and least < self.ranks and not has_folder:
                    yield move(ENVIRONMENT, "start_with_spare", _with_spare(job), least)
        elif not shared.ghost.wrong:
            yield from (each for each in self._elections(shared) if each[1].ballots >= 0)
            yield from (each for each in self._training(shared) if each[1] != shared)
            yield from self._faults(shared)

    def _elections(self, job: Job) -> Iterator[Move]:
        for who, own in enumerate(job.machines):
            if own.at in (RUNNING, LEAVING):
                yield from ballots.steps(job, who, self.missing)

    def _training(self, job: Job) -> Iterator[Move]:
        for who, own in enumerate(job.machines):
            term = own.term
            if own.at == RUNNING and who == term.host and len(crew := job.crew(who)) >= job.least:
                is_admitted = crew == term.crew and {job.machines[e].term for e in crew} == {term}
                if is_admitted or self.missing == "await_term":
                    yield move(who, "commit", properties.after_commit(job, term), crew)
            if own.is_spare and who in job.spares(term.host) and len(job.crew(term.host)) < self.ranks - 1:
                yield move(who, "step_in", job.change(who, is_spare=False))
            may_write = own.at in (RUNNING, LEAVING) and who in term.voters and job.reaches(who, FOLDER)
            if may_write and (job.acceptor(FOLDER).term == term or self.missing == "fence_writes"):
                yield move(who, "checkpoint", properties.after_checkpoint(job, who, term))

    def _faults(self, job: Job) -> Iterator[Move]:
        left, gone = job.budgets, {"at": GONE, "acceptor": Acceptor(self._first), "proposal": None}
        for who, own in enumerate(job.machines):
            if own.at != GONE and left.crashes:
                yield move(who, "crash", job.spend("crashes").change(who, **gone))
            if own.at == FROZEN:
                yield move(who, "thaw", job.change(who, at=RUNNING))
            if own.at == RUNNING and left.hangs:
                yield move(who, "freeze", job.spend("hangs").change(who, at=FROZEN))
            if own.at == RUNNING and left.leaves:
                fields = gone if self.missing == "stay_to_vote" else {"at": LEAVING}
                yield move(who, "leave", job.spend("leaves").change(who, **fields))
            if own.at == RUNNING and left.restarts and not own.proposal:
                yield from _newcomers(job.spend("restarts"), who, self.ranks)
        if job.cut:
            yield move(ENVIRONMENT, "heal", job._replace(cut=frozenset()))
        if left.link_faults:
            spent, alive = job.spend("link_faults"), (who for who, own in enumerate(job.machines) if own.at != GONE)
            for cut in _cuts(frozenset(alive), has_folder=job.folder is not None):
                if (links := frozenset(cut)) != job.cut:
                    yield move(ENVIRONMENT, "cut", spent._replace(cut=links), cut)

    def permute_shared(self, shared: Job, perm: tuple[int, ...]) -> Job:
        return shared

    def permute_local(self, local: None, perm: tuple[int, ...]) -> None:
        return local

    def permute_action(self, action: Action, perm: tuple[int, ...]) -> Action:
        return action


def _with_spare(job: Job) -> Job:
    """The same job, in which the last machine is a spare that votes."""
    first = job.machines[0].term
    first = first._replace(crew=first.crew[:-1])
    machines = tuple(Machine(Acceptor(first), is_spare=who not in first.crew) for who in first.voters)
    return job._replace(machines=machines, ghost=Ghost((first,), first, first))


def _newcomers(job: Job, who: int, size: int) -> Iterator[Move]:
    """A machine that learns of the job from this one, and has its links. The one that it replaces may be alive."""
    new, term = len(job.machines), job.machines[who].term
    cut = job.cut | {(sum(link) - who, new) for link in job.cut if who in link}
    kinds = {
        "replace": not any(job.at_endpoint(each) and job.reaches(who, each) for each in range(new)),
        "add_spare": len(job.crew(who)) < size if who == term.host else job.folder and not job.hears_host(who),
    }
    for name in filter(kinds.get, kinds):
        machines = (*job.machines, Machine(Acceptor(term), replaces=name == "replace"))
        yield move(new, name, job._replace(machines=machines, cut=cut), who)


@lru_cache(maxsize=256)
def _cuts(everybody: frozenset[int], *, has_folder: bool) -> list[tuple[tuple[int, int], ...]]:
    """Each single link, and each partition, with the folder on one side, on both or on none."""
    cuts: set[tuple[tuple[int, int], ...]] = {(link,) for link in combinations(sorted(everybody), 2)}
    for side in (set(each) for size in range(len(everybody)) for each in combinations(everybody, size)):
        across = [(min(link), max(link)) for link in product(side, everybody - side)]
        for blind in ((), side, everybody) if has_folder else ((),):
            cuts.add(tuple(sorted([*across, *((FOLDER, who) for who in blind)])))
    return sorted(cuts - {()})
