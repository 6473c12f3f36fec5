"""A machine between two starts. A fetch fills fresh memory, so nothing shows of it before its end."""

from collections.abc import Iterator

from coxless_model.savepoints.mirrors import writes
from coxless_model.savepoints.mirrors.state import (
    COMMIT,
    ENDINGS,
    LOAD,
    NO,
    READY,
    RECOVERING,
    START,
    STOP,
    TRAINING,
    WAIT,
    Candidate,
    Copy,
    Decision,
    Job,
    Machine,
    Move,
    Plan,
    move,
)


def prepare(job: Job, who: int, plan: Plan, missing: str) -> Iterator[Move]:
    own = job.machines[who]
    if job.edition > 1 and not own.has_plan:
        yield move(who, "read_plan", _read(job, who, plan))
        return
    if (plan.action in ENDINGS or plan.completes) and own.writes and missing != "await_write":
        return
    if plan.action == COMMIT and own.candidate and len(own.parts(plan.saved)) < min(own.candidate.saved.ranks, 2):
        yield from _mirror(job, who, own.candidate)
        return
    if plan.saved and plan.action in (START, WAIT):
        copy = (own.copy(plan.saved) or Copy(plan.saved))._replace(committed=True)
        job = job.change(who, copies=own.having(copy))
        lacking = [each for each in plan.parts if who in each.keepers and each.part not in copy.parts]
        if lacking and missing != "fetch_first":
            part, (source, *_), _ = lacking[0]
            found = job.machines[source].copy(plan.saved)
            if found:
                copy = copy._replace(parts=copy.parts | {part}, torn=copy.torn or found.torn)
                yield move(who, "fetch", job.change(who, copies=own.having(copy)), part)
            if not found or job.budgets.failed_votes:
                yield move(who, "fail_fetch", (job.spend("failed_votes") if found else job).vote(who, NO))
            return
    if who in plan.departures and missing == "leave_last":
        job = job.put(who, Machine())
    yield move(who, "vote_ready", job.vote(who, READY))


def _read(job: Job, who: int, plan: Plan) -> Job:
    """The machine drops a candidate that the plan does not take over, and begins its writes."""
    own, saved, ends = job.machines[who]._replace(has_plan=True), plan.saved, plan.action in ENDINGS
    if own.candidate and own.candidate.saved != saved:
        own = own._replace(copies=own.without(own.candidate.saved), candidate=None)
    elif own.candidate and (ends or plan.uploads):
        own = own._replace(uploaded=saved)
    if saved and plan.action in (START, WAIT):
        own = own._replace(copies=own.having((own.copy(saved) or Copy(saved))._replace(committed=True)))
    job = job.put(who, own._replace(ending=plan.action) if ends and plan.action != STOP else own)
    parts = plan.written_by(who) if ends else frozenset(part for part, each in enumerate(plan.uploads) if each == who)
    return writes.order(job, who, saved, parts) if saved else job


def _mirror(job: Job, who: int, candidate: Candidate) -> Iterator[Move]:
    own, found = job.machines[who], job.machines[candidate.before].copy(candidate.saved)
    if found and (copy := own.copy(candidate.saved)):
        part = (candidate.part - 1) % candidate.saved.ranks
        yield move(who, "fetch", job.change(who, copies=own.having(copy._replace(parts=copy.parts | {part}))), part)
    if not found or job.budgets.failed_votes:
        yield move(who, "fail_fetch", (job.spend("failed_votes") if found else job).vote(who, NO))


def learn(job: Job, who: int, decision: Decision, missing: str) -> Job:
    own, plan = job.machines[who], job.plan
    if plan and decision.counts and who in plan.departures:
        return job.put(who, Machine())
    job = job.change(who, informed=True, has_plan=False)
    if not plan or not decision.counts:
        return job
    if plan.action == WAIT:
        is_whole = plan.saved and len(plan.parts) == plan.saved.ranks and job.edition > 1
        return writes.order(job, who, plan.saved, plan.written_by(who)) if plan.saved and is_whole else job
    if plan.action == COMMIT:
        if not own.candidate or not (copy := own.copy(plan.saved)):
            return job
        job = job._replace(progress=job.progress or who == job.members[0])
        return job.change(who, copies=(copy._replace(committed=True, in_free_slots=False),), candidate=None)
    if plan.action == START and job.edition > 1:
        own = own._replace(has_trained=True)
    if plan.saved is None:
        return job.put(who, own.becomes(TRAINING, ()))
    copy = Copy(plan.saved, plan.kept_by(who))
    if plan.action == LOAD:
        return job.put(who, own.becomes(RECOVERING, (copy,)))
    had = own.copy(plan.saved)
    assert had is not None
    copy = had._replace(parts=had.parts & copy.parts, in_free_slots=had.in_free_slots and missing == "detach_slots")
    job = job._replace(progress=job.progress or who == job.members[0])
    return job.put(who, own.becomes(TRAINING, (copy,), passed=plan.saved.tick))
