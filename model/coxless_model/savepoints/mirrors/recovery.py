"""A machine between two starts. A fetch fills fresh memory, so nothing shows of it before its end."""

from collections.abc import Iterator

from coxless_model.savepoints.mirrors.state import (
    LOAD,
    NO,
    READY,
    RECOVERING,
    START,
    TRAINING,
    WAIT,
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


def learn(job: Job, who: int, decision: Decision, missing: str) -> Job:
    own, plan = job.machines[who], job.plan
    if plan and decision.counts and who in plan.departures:
        return job.put(who, Machine())
    if not plan or not decision.counts or plan.action == WAIT:
        return job.change(who, informed=True)
    if plan.saved is None:
        return job.put(who, Machine(TRAINING, (), own.leaving))
    copy = Copy(plan.saved, plan.kept_by(who))
    if plan.action == LOAD:
        return job.put(who, Machine(RECOVERING, (copy,), own.leaving))
    had = own.copy(plan.saved)
    assert had is not None
    copy = had._replace(parts=had.parts & copy.parts, in_free_slots=had.in_free_slots and missing == "detach_slots")
    job = job._replace(progress=job.progress or who == job.members[0])
    return job.put(who, Machine(TRAINING, (copy,), own.leaving, passed=plan.saved.tick))
