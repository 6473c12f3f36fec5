"""The model of the fence alone, which is small enough to search with three ranks and two moves.

Each store is taken for what S1 to S8 promise: it decides the next iteration for any ranks that have signed at its
barrier, if the gate lets them. So any rank may be suspected, slow or without a reply, at any time. A restarted rank is
one that has not signed before. To save states, a rank learns a decision and signs in the step that depends on it: a
permit, the next decision, or its departure. A rank that follows a move recovers at once (protocol step 22).

The host may judge by any register that its store has had since the last term, since it reads before its term is chosen.
It writes the permit at once: a later write allows no other runs.
"""

from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from itertools import combinations
from typing import Any, NamedTuple

from coxless_model.checker.system import ENVIRONMENT, Action, Goal, Invariant, Situation, State
from coxless_model.moves import history
from coxless_model.moves.fence import At, Fence, Group, Permit, granted, settled, unanchored
from coxless_model.moves.history import History

PROTOCOL = "fencing"
GUARDS = {
    "permit": "G1",
    "permit_at": "G1",
    "register_at": "G1",
    "present_only": "G1",
    "keep_list": "G1",
    "add_list": "G1",
    "anchor": "G1",
    "each_list": "G1",
    "never_back": "G1",
    "closed_per_list": "G1",
    "settle_late": "G1",
    "settle_own": "G1",
    "settle": "G3",
    "dead_anchor": "G4",
}
"""Each safety measure, and the property that breaks without it."""


class Budgets(NamedTuple):
    store_losses: int = 0
    """Moves."""
    suspicions: int = 0
    """Permits besides the first of each store."""
    crashes: int = 0
    stale_reads: int = 0
    """Terms that are chosen after the register has changed, from which the host has computed them."""


class Decision(NamedTuple):
    generation: int
    iteration: int
    members: Group
    store: int
    """The store that has decided it. Decisions of two stores count as different, even for the same members."""

    @property
    def at(self) -> At:
        return self.generation, self.iteration


class Server(NamedTuple):
    register: Decision
    departed: Group = ()
    """The ranks that have signed at the register's barrier, and have then crashed or followed a move."""
    permits: tuple[Permit, ...] = ()
    """Those for the register's barrier."""
    opened: tuple[Group, ...] = ()
    """Each list that a permit of this store has ever named. A rank may remember it, and go on with it unchanged."""


class Job(NamedTuple):
    budgets: Budgets
    ranks: tuple[tuple[int, Decision] | None, ...]
    """For each rank its store, and the decision that it knows. None before it has signed, and after a crash."""
    stores: tuple[Server, ...]
    """The last one is the present store."""
    fence: Fence = Fence()
    earlier: tuple[tuple[Decision, Group], ...] = ()
    """Each former register of the present store since the last term, and the ranks that could sign at its barrier."""
    dead: Group = ()
    history: History = History()

    def with_store(self, number: int, **changes: Any) -> Job:
        store = self.stores[number]._replace(**changes)
        return self._replace(stores=(*self.stores[:number], store, *self.stores[number + 1 :]))

    def with_register(self, number: int, register: Decision) -> Job:
        earlier = self.earlier
        if number == len(self.stores) - 1 and self.budgets.stale_reads:
            earlier = (*earlier, (self.stores[number].register, self.within_reach(number)))
        return self.with_store(number, register=register, departed=(), permits=())._replace(earlier=earlier)

    def with_signers(self, number: int, signers: Group, seen: Decision) -> Job:
        """The job in which these ranks are in a store, and have learned at least the decision `seen` there."""
        ranks = [*self.ranks]
        for who in {*signers} - {*self.dead}:
            rank = ranks[who]
            if rank is None or rank[0] != number or rank[1].iteration < seen.iteration:
                ranks[who] = number, seen
        return self._replace(ranks=tuple(ranks))

    def within_reach(self, number: int) -> Group:
        """The ranks that have signed at the barrier of a store, or could do so now."""
        here = (who for who, each in enumerate(self.ranks) if (each[0] == number if each else who not in self.dead))
        return _with(self.stores[number].departed, *here)

    def groups(self, ranks: Collection[int]) -> Iterator[Group]:
        """Each group of these ranks. New ranks are alike, so they come in order."""
        new = [who for who in ranks if self.ranks[who] is None and who not in self.dead]
        known = [who for who in ranks if who not in new]
        return (_with(some, *new[:more]) for some in _subsets(known) for more in range(len(new) + 1))

    def paying(self, budget: str) -> Job:
        return self._replace(budgets=self.budgets._replace(**{budget: getattr(self.budgets, budget) - 1}))


Steps = Iterator[tuple[Action, Job]]


def _subsets(members: Sequence[int]) -> Iterator[Group]:
    return (each for size in range(len(members) + 1) for each in combinations(members, size))


def _with(group: Group, *more: Any) -> Group:
    return tuple(sorted({*group, *more}))


def _empty(number: int) -> Server:
    return Server(Decision(number, 0, (), number))


def _host(name: str, said: str, note: str = "") -> Action:
    return Action(ENVIRONMENT, name, None, said, note)


def _said(fence: Fence) -> str:
    return f"the fence has {', '.join(map(_text, fence.lists))}"


def _text(group: Group) -> str:
    return f"{{{' '.join(map(str, group))}}}"


class Fencing(NamedTuple):
    """The fence as a system for the checker. See `coxless_model.checker.system.System`."""

    ranks: int = 3
    ticks: int = 3
    """The last iteration."""
    budgets: Budgets = Budgets(store_losses=1, suspicions=1)
    missing: str = ""
    goals: tuple[Goal, ...] = ()

    def shared_steps(self, job: Job) -> Steps:
        present = len(job.stores) - 1
        for who, rank in enumerate(job.ranks):
            if rank is not None:
                yield from self._departures(job, who, *rank)
        for number, store in enumerate(job.stores):
            if store.register.iteration < self.ticks:
                yield from self._decisions(job, number, store)
            if number == present or self.missing == "present_only":
                yield from self._terms(job, number, store.register, job.within_reach(number))
        for seen, ranks in job.earlier:
            here = [who for who in ranks if (job.ranks[who] or (present,))[0] == present]
            yield from self._terms(job.paying("stale_reads"), present, seen, here)
        if job.budgets.store_losses:
            moved = job.paying("store_losses")._replace(stores=(*job.stores, _empty(present + 1)), earlier=())
            yield _host("move_store", f"store {present + 1}"), moved

    def _departures(self, job: Job, who: int, here: int, knows: Decision) -> Steps:
        store = job.stores[here]
        signed = job.with_store(here, departed=_with(store.departed, who))
        for there in range(0 if self.missing == "never_back" else here, len(job.stores)):
            for known in dict.fromkeys((knows, store.register)) if there != here else ():
                after = _recovered(signed if known == store.register else job, who, known, there)
                yield Action(who, "follow", None, f"to store {there}, knowing iteration {known.iteration}"), after
        if job.budgets.crashes:
            ranks = (*job.ranks[:who], None, *job.ranks[who + 1 :])
            after = signed.paying("crashes")._replace(ranks=ranks, dead=_with(job.dead, who))
            yield Action(who, "crash", None, None), after

    def _decisions(self, job: Job, number: int, store: Server) -> Steps:
        was = store.register
        for members in self._passable(store):
            past = job.history.deciding(number, job.fence.server > number, was.iteration, was)
            now = Decision(was.generation, was.iteration + 1, members, number)
            # Nothing is restored in the first store, so its former lists never come back.
            opened = store.opened if number or self.missing == "permit_at" else (members,)
            for signers in job.groups([who for who in job.within_reach(number) if who not in store.departed]):
                if {*members} <= {*signers, *store.departed}:
                    said = f"iteration {now.iteration} for {_text(members)} in store {number}"
                    action = _host("decide", said, f"{_text(signers)} sign now" if signers else "")
                    after = job.with_signers(number, signers, was).with_register(number, now)
                    yield action, after.with_store(number, opened=opened)._replace(history=past)

    def _passable(self, store: Server) -> Iterator[Group]:
        """The lists that the gate lets a rank propose."""
        listed = store.register.members
        is_open = self.missing == "closed_per_list" and bool(store.opened)
        for members in filter(None, _subsets(range(self.ranks))):
            if members == listed:
                passes = is_open or members in store.opened
            elif self.missing == "permit":
                passes = bool(store.opened) or Permit(store.register.at, members) in store.permits
            elif self.missing == "permit_at":
                passes = members in store.opened
            else:
                passes = Permit(store.register.at, members) in store.permits
            if passes:
                yield members

    def _terms(self, job: Job, number: int, seen: Decision, ranks: Collection[int]) -> Steps:
        """The terms that the host of a store may have chosen, after it has `seen` this register there."""
        store, is_present = job.stores[number], number == len(job.stores) - 1
        note = "" if seen is store.register else f"it has read iteration {seen.iteration}"

        def chosen(after: Job, fence: Fence) -> Job:
            after = after.with_store(number, opened=_with(store.opened, *fence.lists))
            return after._replace(fence=fence, earlier=()) if is_present else after

        fence = settled(job.fence, number, seen.at, seen.members, self.missing)
        if is_present and fence not in (None, job.fence):
            assert fence is not None
            yield _host("settle", _said(fence), note), chosen(job, fence)
        if seen.iteration >= self.ticks or (store.opened and not job.budgets.suspicions):
            return
        paid = job.paying("suspicions") if store.opened else job
        late = self.missing == "register_at" and seen.iteration > 0
        for at in (seen.at, (seen.generation, seen.iteration - 1))[: 1 + late]:
            for wanted in (Permit(at, each) for each in job.groups(ranks) if each):
                known = job.fence if is_present else Fence(number)
                fence = granted(known, number, wanted, seen.members, job.dead, self.missing)
                if fence is None or wanted in store.permits:
                    continue
                after = chosen(paid, fence).with_signers(number, wanted.members, seen)
                if at == store.register.at:
                    permits = _with(store.permits, *(Permit(at, each) for each in fence.lists))
                    after = after.with_store(number, permits=permits)
                if job.fence.server < number and unanchored(job.fence, wanted.members):
                    after = after._replace(history=job.history.beyond_the_clause())
                said = f"{_text(wanted.members)} after iteration {at[1]} in store {number}; {_said(fence)}"
                yield _host("permit", said, note), after

    @property
    def invariants(self) -> tuple[Invariant, ...]:
        def one_is_enough(state: State) -> str | None:
            """Once a store has decided and its host has caught up, any one participant can take the job to a new store.

            Otherwise a job waits for a lost machine that it had already gone on without.
            """
            job: Job = state.shared
            number, register = len(job.stores) - 1, job.stores[-1].register
            if job.fence.server != number or job.fence.at == register.at:
                return None
            fence = settled(job.fence, number, register.at, register.members, self.missing) or job.fence
            needy = [each for each in register.members if unanchored(fence, (each,))]
            return f"rank {needy[0]} takes part, and could not go on alone" if needy else None

        def the_dead_block_nothing(state: State) -> str | None:
            """A new store gets a permit if every rank has signed in it or is marked dead in it.

            Otherwise a job whose ranks have all restarted waits for ever.
            """
            job: Job = state.shared
            number, register = len(job.stores) - 1, job.stores[-1].register
            if any(each is not None and each[0] != number for each in job.ranks):
                return None
            wanted = Permit(register.at, tuple(who for who in range(self.ranks) if who not in job.dead))
            fence = granted(job.fence, number, wanted, register.members, job.dead, self.missing)
            return "all live ranks have followed, and get no permit" if fence is None else None

        return (*history.INVARIANTS, Invariant("G3", one_is_enough), Invariant("G4", the_dead_block_nothing))

    @property
    def situations(self) -> tuple[Situation, ...]:
        late = Situation("a decision of an old store", lambda _, __, after: bool(after.shared.history.late))
        return (late,) if self.budgets.store_losses else ()

    @property
    def name(self) -> str:
        return f"{PROTOCOL} without {self.missing}" if self.missing else PROTOCOL

    @property
    def configuration(self) -> Mapping[str, Any]:
        sizes = {"ranks": self.ranks, "iterations": self.ticks}
        return {"protocol": PROTOCOL, "mutant": self.missing, **sizes, "budgets": self.budgets._asdict()}

    def initial(self) -> State:
        return State(Job(self.budgets, (None,) * self.ranks, (_empty(0),)), (None,))

    def fair(self, action: Action) -> Hashable | None:
        return None if action.name in ("crash", "move_store") else action.rank

    def local_steps(self, rank: int, shared: Job, local: None) -> tuple[()]:
        return ()

    def permute_shared(self, shared: Job, perm: tuple[int, ...]) -> Job:
        return shared

    def permute_local(self, local: None, perm: tuple[int, ...]) -> None:
        return local

    def permute_action(self, action: Action, perm: tuple[int, ...]) -> Action:
        return action


def _recovered(job: Job, who: int, knows: Decision, number: int) -> Job:
    """The job after a rank that `knows` a decision has come to another store."""
    found = job.stores[number].register
    if knows.iteration > found.iteration:
        job = job.with_register(number, knows)
    elif knows.iteration == found.iteration > 0 and found.store < knows.store:
        job = job._replace(history=job.history.beyond_the_clause())
    return job.with_signers(number, (who,), job.stores[number].register)
