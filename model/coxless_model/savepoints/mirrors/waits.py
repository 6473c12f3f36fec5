"""Waits that see no progress, and the deadlines that end them."""

from collections.abc import Iterator

from coxless_model.savepoints.mirrors.commits import halt
from coxless_model.savepoints.mirrors.state import (
    ABSENT,
    FAIL,
    FAILED,
    FINISH,
    HALT,
    KILL,
    PULL,
    PULLING,
    SET_UP,
    TRAINING,
    WRITE,
    Job,
    Move,
    move,
)

GUARD_OF = {PULL: "pull_deadline", WRITE: "write_deadline", KILL: "kill_deadline", SET_UP: "setup_deadline"}


def stalls(job: Job, ticks: int) -> Iterator[Move]:
    """A transfer stands still, a set-up hangs, or a rank fails and survives SIGKILL."""
    for who in job.present if job.budgets.stalls else ():
        own, spent = job.machines[who], job.spend("stalls")
        if own.stalled:
            continue
        if own.writes:
            yield move(who, "stall", spent.change(who, stalled=WRITE), WRITE)
        if own.at != TRAINING or job.votes[who] or not own.informed:
            continue
        if own.phase == PULLING:
            yield move(who, "stall", spent.change(who, stalled=PULL), PULL)
        resumed = max((each.saved.tick for each in own.copies if each.saved.start != job.start), default=0)
        if own.passed == resumed and not (resumed == ticks and _may_have_finished(job)):
            yield move(who, "stall", spent.change(who, stalled=SET_UP), SET_UP)
        yield move(who, "stall", halt(spent, who, ticks).change(who, stalled=KILL), KILL)


def _may_have_finished(job: Job) -> bool:
    """Whether the first machine has seen all ranks exit. Once it is lost, only its vote is left to tell."""
    first = job.machines[job.ring[0]]
    return job.votes[job.ring[0]] == HALT and (first.ending == FINISH or first.at == ABSENT)


def deadline(job: Job, who: int, ticks: int, missing: str) -> Iterator[Move]:
    """The step that ends a machine's stalled wait. Its result names the wait."""
    own, after = job.machines[who], job.change(who, stalled="")
    if not own.stalled or missing == GUARD_OF[own.stalled]:
        return
    if own.stalled == PULL:
        after = after.change(who, phase=FAILED)
    elif own.stalled == WRITE:
        after = after.change(who, writes=())._replace(unwritten=True)
    elif own.stalled == KILL:
        after = after.change(who, broken=True, ending=own.ending or FAIL * (len(job.machines) == 1))
    elif is_in_vote(job, who):
        return
    else:
        after = halt(after, who, ticks)
    yield move(who, "deadline", after, own.stalled)


def is_in_vote(job: Job, who: int) -> bool:
    """Whether it waits for the crew's decision, which the protocol promises."""
    return bool(job.votes[who]) or not job.machines[who].informed
