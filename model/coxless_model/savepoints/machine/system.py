"""Savepoints as a system for the checker. The crew is taken for what S1 to S8 promise: one atomic decision.

A rank's loop has `ticks` boundaries. Nothing keeps the ranks in step, and a rank may pass a boundary without asking.
A read is an interval, in which no slot of its savepoint may change: that covers every order and pace of reading.
"""

from collections.abc import Hashable, Iterator, Mapping
from typing import Any, NamedTuple

from coxless_model.checker.collapse import Component, Layout
from coxless_model.checker.system import ENVIRONMENT, Action, Goal, Invariant, Situation, State, Step
from coxless_model.savepoints.machine import properties
from coxless_model.savepoints.machine.ledger import FAILED, SKIP, WAIT, Ledger, Rules
from coxless_model.savepoints.machine.state import (
    COPYING,
    DOWN,
    FIRST_TICK,
    RUNNING,
    SEALED,
    TOLD,
    WAITING,
    WRITING,
    Budgets,
    Copy,
    Rank,
    Shared,
    Start,
)

PROTOCOL = "savepoints"
USUAL_FAULTS = Budgets(crashes=2, failed_votes=1, store_losses=1)
"""A crash during a resume is a second one."""
NO_CHANGE = "no change"
"""The note of a call that the launcher refuses or ignores. It is a step, so that a replay makes the call too."""
_UNPROMISED = frozenset(
    {"crash", "fail_copy", "give_up", "lose_vote", "pass_by", "pin", "abort", "outvoted", "add_slot", "time_out"}
)
_BITS = 16
"""For the values of each field of the shared part."""

Move = tuple[Action, Shared]


class Savepoints(NamedTuple):
    """See `coxless_model.checker.system.System`."""

    ranks: int = 2
    ticks: int = 3
    """The fewest with which a committed slot is written again."""
    budgets: Budgets = USUAL_FAULTS
    missing: str = ""
    """The guard that a mutant lacks."""

    @property
    def name(self) -> str:
        return f"{PROTOCOL} without {self.missing}" if self.missing else PROTOCOL

    @property
    def configuration(self) -> Mapping[str, Any]:
        bounds = {"ranks": self.ranks, "iterations": self.ticks, "budgets": self.budgets._asdict()}
        return {"protocol": PROTOCOL, "mutant": self.missing, **bounds}

    @property
    def rules(self) -> Rules:
        return Rules(self.ranks, self.missing)

    @property
    def invariants(self) -> tuple[Invariant, ...]:
        return properties.INVARIANTS

    @property
    def situations(self) -> tuple[Situation, ...]:
        return properties.situations(self.ranks, self.ticks, self.budgets)

    @property
    def goals(self) -> tuple[Goal, ...]:
        return (properties.goal(self.ticks),)

    @property
    def layout(self) -> Layout:
        return tuple(Component(field, _BITS) for field in Shared._fields)

    def initial(self) -> State:
        return State(Shared(Ledger(), self._new_start(), self.budgets), (Rank(),) * self.ranks)

    def fair(self, action: Action) -> Hashable | None:
        return None if action.name in _UNPROMISED or action.note == NO_CHANGE else (action.rank, action.name)

    # -- a rank, and what the launcher does with it

    def local_steps(self, rank: int, shared: Shared, local: Rank) -> Iterator[Step]:
        start = shared.start
        if rank not in start.alive:
            return
        yield from self._resume(rank, shared, local) if local.at == DOWN else self._run(rank, shared, local)
        without = start._replace(alive=start.alive - {rank}, unanswered=start.unanswered - {rank})
        if len(start.alive) < self.ranks:  # a further crash would be the same step
            yield Step(_action(rank, "kill"), shared._replace(start=without), Rank(local.slots))
        elif shared.budgets.crashes:
            yield Step(_action(rank, "crash"), _spend(shared, "crashes")._replace(start=without), Rank(local.slots))

    def _resume(self, rank: int, shared: Shared, local: Rank) -> Iterator[Step]:
        start, rules = shared.start, self.rules
        if not start.chosen or not (rules.has("choose_once") or rules.may_start(shared.ledger)):
            return
        savepoint, others = start.savepoint, start.unanswered - {rank}
        after = shared._replace(start=start._replace(unanswered=others, savepoint=savepoint if others else None))
        if savepoint != shared.last_commit:
            after = after._replace(wrong=("P1", f"a rank resumes {savepoint}, not {shared.last_commit}"))
        resumed = Rank(local.slots, RUNNING, savepoint.tick if savepoint else FIRST_TICK, reads=savepoint)
        yield Step(_action(rank, "resume", savepoint and savepoint.number), after, resumed)

    def _run(self, rank: int, shared: Shared, local: Rank) -> Iterator[Step]:
        rules = self.rules
        if local.reads:
            yield Step(_action(rank, "read"), shared, local._replace(reads=None))
            if rules.has("read_first"):
                return
        yield Step(*self._record(shared, _action(rank, "passed"), rules.passed(shared.ledger, rank, local.tick)), local)
        if local.at in WRITING:
            yield from self._write(rank, shared, local)
        elif local.tick <= self.ticks:
            ledger, answer = rules.ask(shared.ledger, rank, local.tick)
            if answer in (WAIT, SKIP):
                told = local._replace(at=WAITING) if answer == WAIT else _next_tick(local)
            else:
                assert ledger.round is not None
                told = local._replace(at=TOLD, writes=ledger.round.savepoint)
            yield Step(*self._record(shared, _action(rank, "ask", answer), ledger, moves=told != local), told)
            if local.at == RUNNING:
                yield Step(_action(rank, "pass_by"), shared, _next_tick(local))
            elif answer == WAIT and ledger.round is None and shared.budgets.stalls:
                yield from self._time_out(rank, _spend(shared, "stalls"), local)

    def _time_out(self, rank: int, shared: Shared, local: Rank) -> Iterator[Step]:
        if local.tick < self.ticks:
            yield Step(_action(rank, "time_out"), shared, _next_tick(local))
        elif not self.rules.has("await_final"):
            wrong = "P6", "a rank ends without its final savepoint, since a checkpoint holds the slot"
            yield Step(_action(rank, "time_out"), shared._replace(wrong=wrong), _next_tick(local))

    def _write(self, rank: int, shared: Shared, local: Rank) -> Iterator[Step]:
        if local.at == SEALED:
            ledger = self.rules.written(shared.ledger, rank, whole=True)
            yield Step(_action(rank, "written"), shared._replace(ledger=ledger), _next_tick(local))
            return
        assert local.writes is not None
        copy = None if local.at == TOLD else Copy(local.writes.number, local.tick)
        slots = (*local.slots[: local.writes.slot], copy, *local.slots[local.writes.slot + 1 :])
        name, at = ("seal", SEALED) if copy else ("void", COPYING)
        yield Step(_action(rank, name), shared, local._replace(slots=slots, at=at))
        if shared.budgets.failed_votes:
            ledger = self.rules.written(shared.ledger, rank, whole=False)
            after = _spend(shared, "failed_votes")._replace(ledger=ledger)
            yield Step(_action(rank, "fail_copy"), after, _next_tick(local))

    # -- the launcher, the crew and the checkpoint writer

    def shared_steps(self, shared: Shared) -> Iterator[Move]:
        yield from self._start(shared)
        yield from self._commit(shared)
        if shared.budgets.vetoes:
            yield from self._veto(_spend(shared, "vetoes"))
        ledger = shared.ledger
        if shared.checkpoint:
            yield _action(ENVIRONMENT, "unpin"), shared._replace(ledger=ledger._replace(pinned=None), checkpoint=None)
            if shared.budgets.stalls and ledger.slots == 2:
                yield (
                    _action(ENVIRONMENT, "add_slot"),
                    _spend(shared, "stalls")._replace(ledger=ledger._replace(slots=3)),
                )
        elif last := ledger.committed:
            yield (
                _action(ENVIRONMENT, "pin"),
                shared._replace(ledger=ledger._replace(pinned=last.slot), checkpoint=last),
            )

    def _new_start(self) -> Start:
        return Start(frozenset(range(self.ranks)), frozenset(range(self.ranks)))

    def _start(self, shared: Shared) -> Iterator[Move]:
        start, ledger = shared.start, shared.ledger
        if not start.alive:
            again = shared._replace(start=self._new_start())
            yield self._record(again, _action(ENVIRONMENT, "ranks_ended"), self.rules.ranks_ended(ledger), moves=True)
        elif not start.chosen and self.rules.may_start(ledger):
            chosen = start._replace(chosen=True, savepoint=ledger.committed)
            yield _action(ENVIRONMENT, "may_start", True), shared._replace(start=chosen)
        elif not start.chosen:
            yield _action(ENVIRONMENT, "may_start", False, NO_CHANGE), shared

    def _commit(self, shared: Shared) -> Iterator[Move]:
        rules, now = self.rules, shared.ledger.round
        ledger, vote = rules.vote(shared.ledger)
        voted = shared if vote is None else shared._replace(ledger=ledger, vote=vote)
        yield _action(ENVIRONMENT, "vote", vote, NO_CHANGE if voted == shared else ""), voted
        if (ledger := rules.fail(shared.ledger)) == shared.ledger:
            yield _action(ENVIRONMENT, "give_up", None, NO_CHANGE), shared
        elif shared.budgets.failed_votes:
            yield _action(ENVIRONMENT, "give_up"), _spend(shared, "failed_votes")._replace(ledger=ledger)
        if now and shared.vote is not None:
            last = now.savepoint if shared.vote else shared.last_commit
            decided = shared._replace(vote=None, decision=shared.vote, last_commit=last)
            yield _action(ENVIRONMENT, "decide", shared.vote), decided
        if shared.vote and shared.budgets.store_losses:
            lost = _spend(shared, "store_losses")._replace(vote=None, decision=False)
            yield _action(ENVIRONMENT, "lose_vote", False), lost
        if shared.decision is not None:
            ledger = rules.decided(shared.ledger, shared.decision)
            yield _action(ENVIRONMENT, "decided"), shared._replace(ledger=ledger, decision=None)

    def _veto(self, shared: Shared) -> Iterator[Move]:
        for tick in range(FIRST_TICK, self.ticks + 1):
            yield _action(ENVIRONMENT, "abort", tick), shared._replace(ledger=self.rules.abort(shared.ledger, tick))
        if shared.vote:
            ledger = self.rules.outvoted(shared.ledger)
            yield _action(ENVIRONMENT, "outvoted"), shared._replace(ledger=ledger, vote=None)

    def _record(self, shared: Shared, action: Action, ledger: Ledger, *, moves: bool = False) -> Move:
        """A call that may fail the round, checked for P5. moves: it changes more than the ledger."""
        if ledger == shared.ledger:
            return action._replace(note="" if moves else NO_CHANGE), shared
        if ledger.round and ledger.round.phase == FAILED and len(ledger.round.whole) == self.ranks:
            shared = shared._replace(wrong=("P5", f"{action.name} fails {ledger.round.savepoint}, which is whole"))
        return action, shared._replace(ledger=ledger)

    # -- symmetry

    def permute_shared(self, shared: Shared, perm: tuple[int, ...]) -> Shared:
        def renamed(ranks: frozenset[int]) -> frozenset[int]:
            return frozenset(perm[rank] for rank in ranks)

        start, now = shared.start, shared.ledger.round
        start = start._replace(alive=renamed(start.alive), unanswered=renamed(start.unanswered))
        now = now and now._replace(writing=renamed(now.writing), whole=renamed(now.whole))
        return shared._replace(start=start, ledger=shared.ledger._replace(round=now))

    def permute_local(self, local: Rank, perm: tuple[int, ...]) -> Rank:
        return local

    def permute_action(self, action: Action, perm: tuple[int, ...]) -> Action:
        return action if action.rank == ENVIRONMENT else action._replace(rank=perm[action.rank])


def _action(rank: int, name: str, result: Hashable = None, note: str = "") -> Action:
    return Action(rank, name, None, result, note)


def _next_tick(local: Rank) -> Rank:
    return local._replace(at=RUNNING, tick=local.tick + 1, writes=None)


def _spend(shared: Shared, budget: str) -> Shared:
    return shared._replace(budgets=shared.budgets._replace(**{budget: getattr(shared.budgets, budget) - 1}))
