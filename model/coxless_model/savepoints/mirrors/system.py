"""Mirrored savepoints as a system for the checker.

The crew is taken for what S1 to S8 promise: an iteration is one atomic decision, which each member learns later, or
never. Machines read each other's memory, so all state is shared, and the ring leaves no symmetry to use.
"""

from collections.abc import Hashable, Iterator, Mapping
from itertools import count
from typing import Any, NamedTuple

from coxless_model.checker.system import ENVIRONMENT, Action, Goal, Invariant, Situation, State, Step
from coxless_model.savepoints.mirrors import commits, evidence, planning, properties, recovery, rescue, waits, writes
from coxless_model.savepoints.mirrors.state import (
    ABSENT,
    ADMIT,
    AWAY,
    COMMIT,
    EDITION,
    ENDINGS,
    FAIL,
    FAILED,
    FINISH,
    HALT,
    KILL,
    LOAD,
    NO,
    PULL,
    PULLING,
    RECOVERING,
    SET_UP,
    START,
    TRAINING,
    Budgets,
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
_UNPROMISED = frozenset({*_FAULTS, "stall", "drop_upload", "dismiss", "admit", "archive", "write_manifest"})
_AGAINST = frozenset({NO, HALT, ADMIT})


class Mirrors(NamedTuple):
    """See `coxless_model.checker.system.System`."""

    ranks: int = 2
    """Each has a machine."""
    ticks: int = 2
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
        no_endless_wait = properties.no_endless_wait(self.ticks, self.missing)
        return (*properties.INVARIANTS, no_endless_wait, properties.NO_OLD_MEMORY, properties.ON_EVIDENCE)

    @property
    def situations(self) -> tuple[Situation, ...]:
        return properties.situations(self.ranks, self.ticks, self.budgets)

    @property
    def goals(self) -> tuple[Goal, ...]:
        return (properties.GOAL,)

    @property
    def separable(self) -> tuple[str, ...]:
        """The budgets that only enable their own faults. A random run does not generate those that it will not take."""
        return "crashes", "hangs", "failed_votes", "lost_replies", "leaves", "stalls"

    def initial(self) -> State:
        machines, members = (Machine(RECOVERING),) * self.ranks, tuple(range(self.ranks))
        return State(Job(machines, members, ("",) * self.ranks, self.budgets, edition=self.edition), (None,))

    def fair(self, action: Action) -> Hashable | None:
        is_unpromised = action.name in _UNPROMISED or (action.name == "upload" and self.edition == 1)
        return None if is_unpromised else (action.rank, action.name)

    def local_steps(self, rank: int, shared: Job, local: None) -> tuple[Step, ...]:
        return ()

    def shared_steps(self, shared: Job) -> Iterator[Move]:
        if not shared.ended:
            faults = (*_faults(shared), *waits.stalls(shared, self.ticks))
            for action, after in (*self._steps(shared), *faults, *self._checkpoints(shared)):
                yield action, _tidied(properties.with_newest(after, action) if self.edition > 1 else after)

    def _steps(self, job: Job) -> Iterator[Move]:
        present = job.present
        doomed = present != job.members or (not _AGAINST.isdisjoint(job.votes) and self.missing != "follow_no")
        for who in present:
            own = job.machines[who]
            yield from waits.deadline(job, who, self.ticks, self.missing) if own.stalled else ()
            if own.at == TRAINING:
                yield from commits.rank_steps(job, who, self.ticks)
            if job.decision and not own.informed:
                learn = commits.learn if own.at == TRAINING else recovery.learn
                yield move(who, "learn", learn(job, who, job.decision, self.missing))
            elif not job.votes[who]:
                if doomed and not (own.has_plan and job.plan and job.plan.action in ENDINGS):  # it writes first
                    yield move(who, "vote_no", commits.against(job, who, NO))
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
            yield move(who, "halt", commits.halt(job, who, self.ticks))
        if job.budgets.hangs:
            yield move(who, "fail_rank", commits.halt(job.spend("hangs"), who, self.ticks)._replace(trial=True))
        if who == job.ring[0]:
            if job.present == job.members and any(_joiners(job, job.members)):
                yield move(who, "admit", commits.against(job, who, ADMIT))
            if all(job.machines[each].passed == self.ticks for each in job.ring):
                yield from self._finish(job, who)

    def _finish(self, job: Job, who: int) -> Iterator[Move]:
        """It does not wait for the mirrors of a round that all have written."""
        ring = [job.machines[each] for each in job.ring]
        if self.edition == 1:
            yield from [move(who, "finish", job._replace(ended=True))] * (not any(own.round for own in ring))
        elif len({own.round for own in ring}) == 1 and HALT not in job.votes:
            is_healthy = all(own.phase != FAILED and own.stalled != SET_UP for own in ring)
            yield from [move(who, "finish", commits.halt(job, who, self.ticks).change(who, ending=FINISH))] * is_healthy

    def _plan(self, job: Job) -> Iterator[Move]:
        """A report stays true until the plan, so reading them all is one step."""
        size = len(job.members)
        modes = {planning.PATIENT: job.patient and size < self.ranks, planning.TRIAL: job.trial and size > 1}
        modes[planning.COMPLETING] = bool(job.stored)
        for mode in (planning.AT_ONCE, *filter(modes.get, modes)):
            plan = planning.plan(asked := planning.question(job, mode), self.missing)
            if mode == planning.COMPLETING and not plan.completes:
                continue
            if _are_ready(job, plan, planning.choices(asked.reports, self.missing)):
                after = job._replace(plan=plan, ghost=properties.after_planning(job, plan))
                after = after if plan.action == COMMIT else after._replace(patient=False, trial=False)
                yield move(job.members[0], "plan", after, mode)

    # -- the crew

    def _decide(self, job: Job) -> Iterator[Move]:
        """A member that is gone may stay on the list, if it has voted."""
        present = job.present
        unnoticed = present and present != job.members and all(job.votes[who] for who in job.members)
        if unnoticed and job.members[0] not in present and rescue.is_needed(job):
            unnoticed = False  # the others wait for its vote after the rescue, and then plan again
        for stayers in (present, job.members) if unnoticed else (present,):
            choices = list(_joiners(job, stayers))
            for joiners in (choices[1:] or choices) if ADMIT in job.votes else choices:
                if stayers or joiners:
                    yield move(ENVIRONMENT, "decide", self._decided(job, stayers, joiners), (stayers, joiners))

    def _decided(self, job: Job, stayers: tuple[int, ...], joiners: tuple[int, ...]) -> Job:
        same = stayers == job.members and not joiners
        counts = stayers == job.members and _AGAINST.isdisjoint(job.votes) and (same or not job.plan)
        if counts:
            job = (
                _followed(job, job.plan, self.missing) if job.plan else job._replace(ghost=properties.after_commit(job))
            )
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
        """No periodic one is promised. It takes two losses to need one (M4), or a stop or a stall to meet one."""
        is_needed = self.budgets.crashes + self.budgets.suspicions >= 2
        if self.edition == 1:
            yield from writes.of_the_first_edition(job, self.missing) if is_needed else ()
            return
        yield from writes.uploads(job, self.missing)
        yield from evidence.dropped_uploads(job, self.missing)
        yield from evidence.dismissals(job, self.missing)
        yield from writes.periodic(job) if is_needed or self.budgets.leaves or self.budgets.stalls else ()

    def permute_shared(self, shared: Job, perm: tuple[int, ...]) -> Job:
        return shared

    def permute_local(self, local: None, perm: tuple[int, ...]) -> None:
        return local

    def permute_action(self, action: Action, perm: tuple[int, ...]) -> Action:
        return action


def _are_ready(job: Job, plan: Plan, choices: planning.Choices) -> bool:
    """Whether all have reported, and the first member can look into the folder if it has to."""
    for own in (job.machines[who] for who in job.members):
        is_left_to_the_folder = own.uploaded != choices.candidate and not any(
            each.committed and each.saved == own.uploaded for each in own.copies
        )
        if own.stalled == KILL or (is_left_to_the_folder and any(each.saved == own.uploaded for each in own.writes)):
            return False
    looks = choices.in_doubt and (plan.action in (START, LOAD, FAIL) or plan.completes)
    return not (looks and job.machines[job.members[0]].writes)


def _joiners(job: Job, stayers: tuple[int, ...]) -> Iterator[tuple[int, ...]]:
    for some in commits.subsets([who for who, own in enumerate(job.machines) if who not in stayers and not own.writes]):
        if sum(job.machines[who].at == ABSENT for who in some) <= job.budgets.restarts:
            yield some


def _followed(job: Job, plan: Plan, missing: str) -> Job:
    job = job._replace(ghost=properties.after_plan(job, plan))
    if plan.action in ENDINGS:
        rescued = rescue.rescued(job, plan, missing) if rescue.is_needed(job) else None
        return job._replace(
            ended=True, outcome=plan.action, rescued=rescued, success=evidence.success(job, plan, missing)
        )
    if plan.action != START:
        return job
    # A start's number is used again when nothing refers to it, which merges states.
    copies = (
        job.upload,
        job.checkpoint,
        *job.stored,
        *(each for own in job.machines for each in own.copies + own.writes),
    )
    used = {each.saved.start for each in copies if each} | {each.start for each in job.ghost.commits}
    used |= {own.uploaded.start for own in job.machines if own.uploaded}
    return job._replace(ring=plan.machines, start=next(each for each in count() if each not in used))


def _faults(job: Job) -> Iterator[Move]:
    for who, own in enumerate(job.machines):
        if own.at != ABSENT and job.budgets.crashes:
            yield move(who, "crash", _lost(job.spend("crashes"), who, Machine()))
        if own.at in (RECOVERING, TRAINING):
            if job.budgets.suspicions and not own.stalled:
                away = own.becomes(AWAY, own.copies, was_away=True, uploaded=own.uploaded)
                yield move(who, "suspect", _lost(job.spend("suspicions"), who, away))
            if job.budgets.leaves and not own.leaving:
                yield move(who, "leave", job.spend("leaves").change(who, leaving=True))


def _lost(job: Job, who: int, rest: Machine) -> Job:
    return job.put(who, rest)._replace(ghost=properties.after_loss(job.ghost, who))


def _tidied(job: Job) -> Job:
    """Without what nothing will read again."""
    for who, own in enumerate(job.machines):
        if own.has_trained and not (job.budgets.suspicions or any(each.was_away for each in job.machines)):
            job = job.change(who, has_trained=False)
        if (own.stalled == PULL and own.phase != PULLING) or (
            own.stalled == SET_UP and (own.at != TRAINING or job.votes[who] in (HALT, ADMIT))
        ):
            job = job.change(who, stalled="")
    if job.decision and all(own.informed for own in job.machines):
        held = {each.saved for own in job.machines for each in own.copies + own.writes}
        held.update(each.saved for each in (job.upload, job.checkpoint, *job.stored) if each)
        ghost = job.ghost._replace(commits=tuple(sorted(held.intersection(job.ghost.commits))))
        job = job._replace(decision=None, plan=None, ghost=ghost)
    if job.ring and not job.decision and all(own.at != TRAINING for own in job.machines):
        upload = job.upload if job.upload and len(job.upload.parts) == job.upload.saved.ranks else None
        job = job._replace(ring=(), start=0, upload=upload)
    return job
