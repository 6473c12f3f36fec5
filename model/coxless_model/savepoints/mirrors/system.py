"""Mirrored savepoints as a system for the checker.

The crew is taken for what S1 to S8 promise: an iteration is one atomic decision, which each member learns later, or
never. Machines read each other's memory, so all state is shared, and the ring leaves no symmetry to use.
"""

from collections.abc import Hashable, Iterator, Mapping
from itertools import count
from typing import Any, NamedTuple

from coxless_model.checker.system import ENVIRONMENT, Action, Goal, Invariant, Situation, State, Step
from coxless_model.savepoints.mirrors import commits, planning, properties, recovery
from coxless_model.savepoints.mirrors.state import (
    ABSENT,
    ADMIT,
    AWAY,
    FAIL,
    HALT,
    NO,
    PULLING,
    RECOVERING,
    START,
    STOP,
    TRAINING,
    WHOLE,
    Budgets,
    Copy,
    Decision,
    Job,
    Machine,
    Move,
    Plan,
    move,
)

PROTOCOL = "mirrors"
USUAL_FAULTS = Budgets(crashes=2, restarts=1)
_FAULTS = ("crash", "suspect", "leave", "fail_rank", "fail_write", "fail_pull", "fail_fetch", "pass_by", "lose_abort")
_UNPROMISED = frozenset({*_FAULTS, "admit", "upload", "write_manifest"})
_AGAINST = frozenset({NO, HALT, ADMIT})


class Mirrors(NamedTuple):
    """See `coxless_model.checker.system.System`."""

    ranks: int = 2
    """Each has a machine."""
    ticks: int = 2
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
    def invariants(self) -> tuple[Invariant, ...]:
        return properties.INVARIANTS

    @property
    def situations(self) -> tuple[Situation, ...]:
        return properties.situations(self.ranks, self.ticks, self.budgets)

    @property
    def goals(self) -> tuple[Goal, ...]:
        return (properties.GOAL,)

    def initial(self) -> State:
        size = self.ranks
        return State(Job((Machine(RECOVERING),) * size, tuple(range(size)), ("",) * size, self.budgets), (None,))

    def fair(self, action: Action) -> Hashable | None:
        return None if action.name in _UNPROMISED else (action.rank, action.name)

    def local_steps(self, rank: int, shared: Job, local: None) -> tuple[Step, ...]:
        return ()

    def shared_steps(self, shared: Job) -> Iterator[Move]:
        if not shared.ended:
            for action, after in (*self._steps(shared), *_faults(shared), *self._checkpoints(shared)):
                yield action, _tidied(after)

    def _steps(self, job: Job) -> Iterator[Move]:
        present = job.present
        doomed = present != job.members or (not _AGAINST.isdisjoint(job.votes) and self.missing != "follow_no")
        for who in present:
            own = job.machines[who]
            if own.at == TRAINING:
                yield from commits.rank_steps(job, who, self.ticks)
            if job.decision and not own.informed:
                learn = commits.learn if own.at == TRAINING else recovery.learn
                yield move(who, "learn", learn(job, who, job.decision, self.missing))
            elif not job.votes[who]:
                if doomed:
                    yield move(who, "vote_no", _against(job, who, NO))
                if own.at == TRAINING:
                    yield from self._train(job, who)
                elif job.plan and not job.decision:
                    yield from recovery.prepare(job, who, job.plan, self.missing)
        if all(job.votes[who] for who in present):
            yield from self._decide(job)
        elif not (doomed or job.decision or job.plan or job.ring):
            yield from self._plan(job)

    def _train(self, job: Job, who: int) -> Iterator[Move]:
        yield from commits.launcher_steps(job, who, self.missing)
        if job.machines[who].leaving:
            yield move(who, "halt", _against(job, who, HALT))
        if job.budgets.hangs:
            yield move(who, "fail_rank", _against(job.spend("hangs"), who, HALT)._replace(trial=True))
        if who == job.ring[0]:
            if job.present == job.members and any(_joiners(job, job.members)):
                yield move(who, "admit", _against(job, who, ADMIT))
            if all(job.machines[each].passed == self.ticks and not job.machines[each].round for each in job.ring):
                yield move(who, "finish", job._replace(ended=True))

    def _plan(self, job: Job) -> Iterator[Move]:
        """A report stays true until the plan, so reading them all is one step."""
        size = len(job.members)
        modes = {planning.PATIENT: job.patient and size < self.ranks, planning.TRIAL: job.trial and size > 1}
        for mode in (planning.AT_ONCE, *filter(modes.get, modes)):
            plan = planning.plan(planning.question(job, mode), self.missing)
            after = job._replace(plan=plan, patient=False, trial=False, ghost=properties.after_planning(job, plan))
            yield move(job.members[0], "plan", after, mode)

    # -- the crew

    def _decide(self, job: Job) -> Iterator[Move]:
        """A member that is gone may stay on the list, if it has voted."""
        present = job.present
        unnoticed = present and present != job.members and all(job.votes[who] for who in job.members)
        for stayers in (present, job.members) if unnoticed else (present,):
            choices = list(_joiners(job, stayers))
            for joiners in (choices[1:] or choices) if ADMIT in job.votes else choices:
                if stayers or joiners:
                    yield move(ENVIRONMENT, "decide", self._decided(job, stayers, joiners), (stayers, joiners))

    def _decided(self, job: Job, stayers: tuple[int, ...], joiners: tuple[int, ...]) -> Job:
        same = stayers == job.members and not joiners
        counts = stayers == job.members and _AGAINST.isdisjoint(job.votes) and (same or not job.plan)
        if counts:
            job = _followed(job, job.plan) if job.plan else job._replace(ghost=properties.after_commit(job))
        for who in job.present:
            job = job.change(who, informed=False)
        for who in joiners:
            job = (job.spend("restarts") if job.machines[who].at == ABSENT else job).change(who, at=RECOVERING)
        return job._replace(
            members=tuple(sorted(stayers + joiners)),
            votes=("",) * self.ranks,
            decision=Decision(counts, same and HALT not in job.votes and ADMIT not in job.votes),
            plan=job.plan if counts else None,
            patient=(job.patient or not same) and len(stayers + joiners) < self.ranks,
            trial=job.trial and same,
        )

    def _checkpoints(self, job: Job) -> Iterator[Move]:
        """No step here is promised, which covers a job without a folder. By M4 it takes two losses to need one."""
        if self.budgets.crashes + self.budgets.suspicions < 2:
            return
        upload, last = job.upload, job.checkpoint
        for rank, who in enumerate(job.ring):
            for copy in job.machines[who].copies if job.machines[who].at == TRAINING else ():
                is_new = all(each is None or each.saved < copy.saved for each in (upload, last))
                begun = Copy(copy.saved) if is_new and copy.saved.start == job.start else upload
                if copy.committed and begun and begun.saved == copy.saved and rank in copy.parts - begun.parts:
                    after = job._replace(upload=begun._replace(parts=begun.parts | {rank}))
                    yield move(who, "upload", after, copy.saved.tick)
        if upload and (len(upload.parts) == upload.saved.ranks or self.missing == "manifest_last"):
            yield move(ENVIRONMENT, "write_manifest", job._replace(upload=None, checkpoint=upload))

    def permute_shared(self, shared: Job, perm: tuple[int, ...]) -> Job:
        return shared

    def permute_local(self, local: None, perm: tuple[int, ...]) -> None:
        return local

    def permute_action(self, action: Action, perm: tuple[int, ...]) -> Action:
        return action


def _against(job: Job, who: int, vote: str) -> Job:
    """The vote interrupts a pull, which begins anew."""
    own = job.machines[who]
    if own.phase == PULLING and (copy := own.copy(job.saved_at(own.round))):
        job = job.change(who, phase=WHOLE, copies=own.having(copy._replace(torn=False)))
    return job.vote(who, vote)


def _joiners(job: Job, stayers: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
    for some in commits.subsets([who for who in range(len(job.machines)) if who not in stayers]):
        if sum(job.machines[who].at == ABSENT for who in some) <= job.budgets.restarts:
            yield some


def _followed(job: Job, plan: Plan) -> Job:
    job = job._replace(ghost=properties.after_plan(job, plan), ended=plan.action in (STOP, FAIL))
    if plan.action != START:
        return job
    # A start's number is used again when nothing refers to it, which merges states.
    copies = (job.upload, job.checkpoint, *(each for own in job.machines for each in own.copies))
    used = {each.saved.start for each in copies if each} | {each.start for each in job.ghost.commits}
    return job._replace(ring=plan.machines, start=next(each for each in count() if each not in used))


def _faults(job: Job) -> Iterator[Move]:
    for who, own in enumerate(job.machines):
        if own.at != ABSENT and job.budgets.crashes:
            yield move(who, "crash", _lost(job.spend("crashes"), who, Machine()))
        if own.at in (RECOVERING, TRAINING):
            if job.budgets.suspicions:
                away = Machine(AWAY, own.copies, own.leaving, was_away=True)
                yield move(who, "suspect", _lost(job.spend("suspicions"), who, away))
            if job.budgets.leaves and not own.leaving:
                yield move(who, "leave", job.spend("leaves").change(who, leaving=True))


def _lost(job: Job, who: int, rest: Machine) -> Job:
    return job.put(who, rest)._replace(ghost=properties.after_loss(job.ghost, who))


def _tidied(job: Job) -> Job:
    """Without what nothing will read again."""
    if job.decision and all(own.informed for own in job.machines):
        held = {each.saved for own in job.machines for each in own.copies}
        held.update(each.saved for each in (job.upload, job.checkpoint) if each)
        ghost = job.ghost._replace(commits=tuple(sorted(held.intersection(job.ghost.commits))))
        job = job._replace(decision=None, plan=None, ghost=ghost)
    if job.ring and not job.decision and all(own.at != TRAINING for own in job.machines):
        upload = job.upload if job.upload and len(job.upload.parts) == job.upload.saved.ranks else None
        job = job._replace(ring=(), start=0, upload=upload)
    return job
