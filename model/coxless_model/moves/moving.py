"""The protocol's own steps on a store that can move. Each store is a `Hardened` model, and no step of it changes.

A rank works on the store that its launcher follows. This adds the actions around those steps:

- `move_store` chooses a term with a new, empty store. `follow` lets one rank's launcher learn of a newer store.
- `permit` is an application, its term and its permit in one step; fencing.py has the delays between them. Without a
  permit `propose_new_epoch` cannot change the register, and `await_permit` times out into the recovery.
- `settle` drops the lists that were not decided, and `mark_dead` tells a new store of a member that has ended.

A decision is *overruled* if it is the last one of an old store, and a newer store has decided its iteration otherwise.
S1 to S8 hold in each store and across all, except that S1, S5 and S6 do not count the ranks that take part in an
overruled decision. A run ends where it leaves the move clause (history.py).
"""

from collections.abc import Hashable, Iterator
from functools import partial
from typing import NamedTuple

from coxless_model.checker.collapse import WHOLE, Layout
from coxless_model.checker.system import ENVIRONMENT, Action, Goal, Invariant, Situation, State, Step, StepKind
from coxless_model.moves import history
from coxless_model.moves.fence import At, Fence, Group, Permit, granted, settled, unanchored
from coxless_model.moves.history import History
from coxless_model.spec.environment import GRAY, STALE, Budgets, Hardened, Rank, Shared, pulse, spend, with_pulse
from coxless_model.spec.ghost import Ghost
from coxless_model.spec.process import BROKEN, Process
from coxless_model.spec.properties import INVARIANTS
from coxless_model.spec.recovery import reconnected
from coxless_model.spec.sickness import HEALTHY, Sickness
from coxless_model.spec.store import REGISTER, Store
from coxless_model.spec.values import Perm, Record, names, rename

PROTOCOL = "moving"
FAULTS = tuple(name for name in Budgets._fields if name not in ("clock_skews", *STALE, *GRAY))
"""Here `store_losses` counts the moves: a launcher's store never comes back empty in its place."""
FOR_THE_FENCE = "for the fence"
"""The note of a `mark_dead` that is no fault: each launcher tells a new store which members of the fence have ended."""
_ENDED = ("stopped", "left")


class Server(NamedTuple):
    """One store, with its heartbeats and its history."""

    shared: Shared
    """Its budgets are those of `Stores`."""
    permit: Fence = Fence()
    """The last fence that its host has published."""
    first: Record | None = None
    """The first decision that was made in it."""

    @property
    def register(self) -> Record | None:
        record: Record | None = self.shared.store.get(REGISTER)
        return record

    def allows(self, record: Record, proposed: Group) -> bool:
        """Whether the gate lets a rank propose these members after the iteration of `record`."""
        return self.permit.allows(_at(record), _listed(record), proposed)


class Stores(NamedTuple):
    """The shared part of a state. To the tools it looks like that of the newest store that a rank has followed to."""

    servers: tuple[Server, ...]
    following: tuple[int, ...]
    """For each rank, the store that its launcher knows."""
    budgets: Budgets
    fence: Fence = Fence()
    history: History = History()

    @property
    def store(self) -> Store:
        return self.servers[max(self.following)].shared.store

    @property
    def ghost(self) -> Ghost:
        return self.view(max(self.following)).ghost

    @property
    def sickness(self) -> Sickness:
        return HEALTHY

    def view(self, number: int) -> Shared:
        """One store as the shared part of a `Hardened` model."""
        shared = self.servers[number].shared._replace(budgets=self.budgets)
        return shared._replace(ghost=shared.ghost._replace(void=True)) if self.history.void else shared

    def with_view(self, number: int, shared: Shared) -> Stores:
        server = self.servers[number]._replace(shared=shared._replace(budgets=Budgets(), leaked=()))
        return self.with_server(number, server)._replace(budgets=shared.budgets)

    def with_server(self, number: int, server: Server) -> Stores:
        return self._replace(servers=(*self.servers[:number], server, *self.servers[number + 1 :]))

    def with_fence(self, fence: Fence) -> Stores:
        return self.with_server(fence.server, self.servers[fence.server]._replace(permit=fence))._replace(fence=fence)

    def is_overruled(self, record: Record | None) -> bool:
        return record is not None and any(
            old.register is not None
            and old.register.same(record)
            and new.first is not None
            and new.first.iteration <= record.iteration
            and not new.first.same(record)
            for number, old in enumerate(self.servers)
            for new in self.servers[number + 1 :]
        )


def _at(record: Record) -> At:
    return record.generation, record.iteration


def _listed(record: Record) -> Group:
    return names(record.epoch.members)


def _empty(number: int) -> Server:
    return Server(Shared(Store(number, ()), (), Budgets(), Ghost()))


def _with(local: Rank, place: int, p: Process) -> Rank:
    return local._replace(processes=(*local.processes[:place], p, *local.processes[place + 1 :]))


def _is_held_back(server: Server, p: Process) -> bool:
    """Whether the process waits for a permit. A changed register or a broken connection ends that wait."""
    if p.at != "propose_new_epoch" or p.conn != server.shared.store.instance or p.record != server.register:
        return False
    assert p.record is not None and p.proposal is not None
    return not server.allows(p.record, _listed(p.proposal))


class Moving(Hardened):
    """The library's protocol with moves of the store, as a system for the checker."""

    def initial(self) -> State:
        return State(Stores((_empty(0),), (0,) * self.setting.ranks, self.budgets), self._one.initial().ranks)

    @property
    def _one(self) -> Hardened:
        return Hardened(self.setting, self.budgets)

    @property
    def layout(self) -> Layout:
        return WHOLE

    @property
    def step_kinds(self) -> tuple[StepKind, ...]:
        return self._usual_steps, self._at_the_gate, self._of_the_launcher

    def _usual_steps(self, rank: int, stores: Stores, local: Rank) -> Iterator[Step]:
        number = stores.following[rank]
        server = stores.servers[number]
        for action, shared, after in self._one.local_steps(rank, stores.view(number), _excused(stores, number, local)):
            place = int("second process" in action.note)
            if action.op is None:
                yield Step(action, stores.with_view(number, shared), after)
            elif action.name != "propose_new_epoch" or not _is_held_back(server, local.processes[place]):
                now = _noted(stores.with_view(number, shared), number, server.register, action)
                if len(after.processes) == len(local.processes):
                    now, p = _learned(now, number, local.processes[place], after.processes[place])
                    after = _with(after, place, p)
                yield Step(action, now, after)

    def _at_the_gate(self, rank: int, stores: Stores, local: Rank) -> Iterator[Step]:
        number = stores.following[rank]
        server = stores.servers[number]
        for place, p in enumerate(local.processes):
            if stores.history.void or not _is_held_back(server, p):
                continue
            assert p.record is not None and p.proposal is not None
            second = ("second process",) * place
            wanted = Permit(_at(p.record), _listed(p.proposal))
            dead = [member for member, status in server.shared.pulse if status in ("dead", "left")]
            fence = granted(stores.fence, number, wanted, _listed(p.record), dead)
            if fence is not None and number == len(stores.servers) - 1:
                after = stores.with_fence(fence)
                if stores.fence.server != number and unanchored(stores.fence, wanted.members):
                    after = after._replace(history=after.history.beyond_the_clause())
                yield Step(Action(rank, "permit", None, wanted.members, ", ".join(second)), after, local)
            action = Action(rank, "await_permit", None, None, ", ".join(("patience ran out", *second)))
            yield Step(action, stores, _with(local, place, reconnected(self.setting, p, number)))

    def _of_the_launcher(self, rank: int, stores: Stores, local: Rank) -> Iterator[Step]:
        if stores.history.void:
            return
        here, running = stores.following[rank], [p.me for p in local.processes if p.at not in _ENDED]
        for there in range(here + 1, len(stores.servers)):
            old, new = stores.view(here), stores.view(there)
            for member in running:
                old, new = with_pulse(old, member, "fading"), with_pulse(new, member, "alive")
            following = (*stores.following[:rank], there, *stores.following[rank + 1 :])
            after = stores.with_view(here, old).with_view(there, new)._replace(following=following)
            yield Step(Action(rank, "follow", None, there), after, local)
        shared = stores.view(here)
        for member in sorted({*sum(stores.fence.lists, ())}) if stores.fence.server < here else ():
            if member.rank == rank and member not in running and pulse(shared, member) not in ("dead", "left"):
                action = Action(rank, "mark_dead", ("set", ("heartbeat", member), "dead"), None, FOR_THE_FENCE)
                yield Step(action, stores.with_view(here, with_pulse(shared, member, "dead")), local)

    def shared_steps(self, stores: Stores) -> Iterator[tuple[Action, Stores]]:  # type: ignore[override]
        if stores.history.void:
            return
        present = len(stores.servers) - 1
        for number in sorted({*stores.following}):
            for action, shared in self._one.shared_steps(stores.view(number)):
                # A rank that has only moved is silent in its old store, and no supervisor reports it there.
                if action.name == "go_stale" or (
                    action.name == "mark_dead" and stores.following[action.rank] == number
                ):
                    yield action._replace(note=f"in store {number}"), stores.with_view(number, shared)
        if (register := stores.servers[present].register) is not None:
            fence = settled(stores.fence, present, _at(register), _listed(register))
            if fence is not None and fence != stores.fence:
                yield Action(ENVIRONMENT, "settle", None, None), stores.with_fence(fence)
        if (paid := spend(stores.view(present), "store_losses")) is not None:
            moved = stores._replace(servers=(*stores.servers, _empty(present + 1)), budgets=paid.budgets)
            yield Action(ENVIRONMENT, "move_store", None, None), moved

    def fair(self, action: Action) -> Hashable | None:
        if action.name in ("follow", "settle", "permit") or action.note == FOR_THE_FENCE:
            return action.rank, action.name
        return None if action.name == "move_store" else self._one.fair(action)

    @property
    def invariants(self) -> tuple[Invariant, ...]:
        kept = (_across_stores(each) for each in INVARIANTS if each.id != "L3")  # an old store keeps its keys
        return (*kept, *history.INVARIANTS, *self.own_invariants)

    @property
    def goals(self) -> tuple[Goal, ...]:
        return tuple(each._replace(excused=partial(_is_excused, each)) for each in self._one.goals)

    @property
    def situations(self) -> tuple[Situation, ...]:
        def overruled(before: State, action: Action, after: State) -> bool:
            return any(after.shared.is_overruled(each.register) for each in after.shared.servers)

        several = self.budgets.store_losses and self.setting.ranks > 1 and self.setting.iterations > 1
        return (Situation("an overruled decision", overruled),) if several and self.setting.min_ranks == 1 else ()

    @property
    def expected(self) -> tuple[str, ...]:
        moved = ("move_store", "follow") if self.budgets.store_losses else ()
        return ("permit", "await_permit", "settle", *moved)

    def permute_shared(self, stores: Stores, perm: Perm) -> Stores:  # type: ignore[override]
        def renamed(fence: Fence) -> Fence:
            return fence._replace(lists=tuple(sorted(rename(each, perm) for each in fence.lists)))

        servers = tuple(
            Server(self._one.permute_shared(each.shared, perm), renamed(each.permit), rename(each.first, perm))
            for each in stores.servers
        )
        following = tuple(stores.following[perm.index(rank)] for rank in range(len(perm)))
        return Stores(servers, following, stores.budgets, renamed(stores.fence), rename(stores.history, perm))


def _noted(stores: Stores, number: int, was: Record | None, action: Action) -> Stores:
    """Note in the history if the action has decided an iteration in a store, whose register `was` so before."""
    server = stores.servers[number]
    now = server.register
    if not action.name.startswith("propose_") or was is None or now is None or now.same(was):
        return stores
    past = stores.history.deciding(number, stores.fence.server > number, was.iteration, was.lowered())
    return stores.with_server(number, server._replace(first=server.first or now))._replace(history=past)


def _learned(stores: Stores, number: int, before: Process, after: Process) -> tuple[Stores, Process]:
    """Apply what follows if a step has taken a process to another decision."""
    if before.record is None or after.record is None or after.record.same(before.record):
        return stores, after
    if after.k == before.k > 0 and stores.is_overruled(after.record):
        return stores._replace(history=stores.history.beyond_the_clause()), after
    if after.at == "arrive" and not stores.servers[number].allows(after.record, _listed(after.record)):
        # This list was restored. The next advance begins with the recovery, since the fast path has no gate.
        return stores, after._replace(conn=BROKEN)
    return stores, after


def _excused(stores: Stores, number: int, local: Rank) -> Rank:
    """For S5: let a process take part in the last iteration of an old store, although its predecessor has there."""
    last = [each.register.iteration for each in stores.servers[:number] if each.register is not None]
    floors = (
        floor - (floor in last and (p.record is None or p.k < floor) and floor == local.highest > 0)
        for p, floor in zip(local.processes, local.floors, strict=True)
    )
    return local._replace(floors=tuple(floors))


def _across_stores(invariant: Invariant) -> Invariant:
    def check(state: State) -> str | None:
        stores: Stores = state.shared
        ranks = state.ranks
        if invariant.id in ("S1", "S6"):
            ranks = tuple(_without_overruled(stores, local) for local in ranks)
        for server in stores.servers:
            shared = server.shared
            if invariant.id == "S1" and stores.is_overruled(server.register):
                shared = shared._replace(store=shared.store.drop(REGISTER))
            if (wrong := invariant.check(State(shared, ranks))) is not None:
                return wrong
        return None

    check.__doc__ = invariant.check.__doc__
    return Invariant(invariant.id, check)


def _without_overruled(stores: Stores, local: Rank) -> Rank:
    return local._replace(processes=tuple(p for p in local.processes if not stores.is_overruled(p.record)))


def _is_excused(goal: Goal, state: State) -> bool:
    """A process that has reached the model's last iteration signs no more, so a new store may wait for it."""
    stores: Stores = state.shared
    over = {p.me for local in state.ranks for p in local.processes if p.at == "done"}
    blocked = stores.fence.server != len(stores.servers) - 1 and any({*each} <= over for each in stores.fence.lists)
    return blocked or goal.excused(state)
