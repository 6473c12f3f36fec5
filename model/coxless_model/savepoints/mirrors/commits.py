"""A machine during a start. Its own write is one step, since P1 to P5 cover that. A pull takes two."""

from collections.abc import Iterator, Sequence
from itertools import combinations

from coxless_model.savepoints.mirrors.state import (
    FAILED,
    HALT,
    MIRRORED,
    NO,
    PULL,
    PULLING,
    RECOVERING,
    SET_UP,
    TRAINING,
    WHOLE,
    Candidate,
    Copy,
    Decision,
    Job,
    Machine,
    Move,
    move,
)


def subsets(machines: Sequence[int]) -> Iterator[tuple[int, ...]]:
    return (some for size in range(len(machines) + 1) for some in combinations(machines, size))


def rank_steps(job: Job, who: int, ticks: int) -> Iterator[Move]:
    """The rank goes on while its launcher votes, but waits at a boundary for the round before."""
    own = job.machines[who]
    if (tick := own.passed + 1) > ticks or own.stalled == SET_UP:
        return
    if job.budgets.failed_votes:
        yield move(who, "pass_by", job.spend("failed_votes").change(who, passed=tick), tick)
    if own.round:
        return
    rank = job.ring.index(who)
    torn = tuple(each._replace(torn=each.torn or each.in_free_slots) for each in own.copies)
    job = job.change(who, copies=torn, passed=tick, round=tick, phase=FAILED)
    puller = job.machines[successor := job.ring[(rank + 1) % len(job.ring)]]
    if puller.phase == PULLING and (mirror := puller.copy(job.saved_at(puller.round))):
        job = job.change(successor, copies=puller.having(mirror._replace(torn=True)))
    copies = job.machines[who].having(Copy(job.saved_at(tick), frozenset({rank}), committed=False, in_free_slots=True))
    yield move(who, "write", job.change(who, copies=copies, phase=MIRRORED if successor == who else WHOLE), tick)
    if job.budgets.failed_votes:
        yield move(who, "fail_write", job.spend("failed_votes"), tick)


def launcher_steps(job: Job, who: int, missing: str) -> Iterator[Move]:
    """Those before its vote."""
    own = job.machines[who]
    if own.phase == FAILED:
        yield from _drop(job, who, missing)
    elif own.phase == MIRRORED or (own.phase == WHOLE and missing == "mirror_first"):
        if missing == "keep_older":
            job = job.change(who, copies=own.copies[-1:])
        yield move(who, "vote_yes", job.vote(who, own.round), own.round)
    elif own.phase == WHOLE:
        yield from _ask_for_slots(job, who, missing)
    elif own.phase == PULLING and own.stalled != PULL:
        copy = own.copy(job.saved_at(own.round))
        assert copy is not None
        copy = copy._replace(parts=copy.parts | {(job.ring.index(who) - 1) % len(job.ring)})
        yield move(who, "end_pull", job.change(who, copies=own.having(copy), phase=MIRRORED))
        if job.budgets.failed_votes:
            yield move(who, "fail_pull", job.spend("failed_votes").change(who, phase=FAILED))


def _ask_for_slots(job: Job, who: int, missing: str) -> Iterator[Move]:
    before = job.ring[job.ring.index(who) - 1]
    own, peer = job.machines[who], job.machines[before]
    if peer.at != TRAINING:
        return
    if peer.phase not in ("", FAILED) and (peer.round == own.round or missing == "same_tick"):
        yield move(who, "begin_pull", job.change(who, phase=PULLING))
    elif peer.passed >= own.round:
        yield move(who, "refused", job.change(who, phase=FAILED))


def _abort(job: Job, who: int, tick: int) -> Job:
    own = job.machines[who]
    phase = FAILED if 0 < own.round <= tick else own.phase
    return job.change(who, aborted=max(own.aborted, tick), passed=max(own.passed, tick), phase=phase)


def _drop(job: Job, who: int, missing: str) -> Iterator[Move]:
    """A machine whose round has failed tells the others until all have answered, and then votes no."""
    own = job.machines[who]
    dropped = job.change(who, copies=own.without(job.saved_at(own.round)), round=0, phase="", untold=False)
    if own.round <= own.aborted and not own.untold:
        yield move(who, "drop", dropped)
        return
    others = [each for each in job.ring if each != who and job.machines[each].at == TRAINING]
    for deaf in subsets(others if job.budgets.lost_replies else ()):
        after = job.change(who, untold=True) if deaf and missing != "repeat_abort" else dropped.vote(who, NO)
        after = after.vote(who, NO) if job.edition > 1 else after
        for each in (who, *others):
            after = after if each in deaf else _abort(after, each, own.round)
        yield move(who, "lose_abort", after.spend("lost_replies"), deaf) if deaf else move(who, "abort", after)


def against(job: Job, who: int, vote: str) -> Job:
    """The vote interrupts a pull, which begins anew."""
    own = job.machines[who]
    if own.phase == PULLING and (copy := own.copy(job.saved_at(own.round))):
        job = job.change(who, phase=WHOLE, copies=own.having(copy._replace(torn=False)))
    return job.vote(who, vote)


def halt(job: Job, who: int, ticks: int) -> Job:
    """The machine ends its rank, and with that the start."""
    return against(job.change(who, passed=ticks) if job.edition > 1 else job, who, HALT)


def _recovering(job: Job, who: int, own: Machine, missing: str) -> Machine:
    saved, part = job.saved_at(own.round), job.ring.index(who)
    if own.phase in ("", FAILED) or job.edition == 1 or missing == "keep_candidate":
        return own.becomes(RECOVERING, own.without(saved))
    return own.becomes(RECOVERING, own.copies, candidate=Candidate(saved, part, job.ring[part - 1]))


def learn(job: Job, who: int, decision: Decision, missing: str) -> Job:
    own = job.machines[who]
    if decision.counts and (copy := own.copy(job.saved_at(own.round))):
        copy = copy._replace(committed=True, in_free_slots=missing == "other_slots")
        own = own._replace(copies=own.having(copy) if missing == "drop_older" else (copy,), round=0, phase="")
        job = job._replace(progress=job.progress or who == job.members[0])
    if not decision.goes_on:
        own = _recovering(job, who, own, missing)
    return job.put(who, own._replace(informed=True))
