"""Where the time of a job with savepoints has gone. Each moment counts once, so the parts add up to the run."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from enum import StrEnum
from itertools import pairwise
from typing import NamedTuple

from coxless_traces.savepoints.recordings.jobs import Job, Mark


class Use(StrEnum):
    """What a job spends time on."""

    TRAINING = "training"
    """All ranks run the script, from their first tracked loop on. That includes evaluations."""
    UNPROTECTED = "training without a store"
    """The store does not answer, so several machines commit no savepoint."""
    SAVEPOINTS = "pausing for savepoints"
    """The slowest rank copies its state."""
    REPEATED = "making steps that a fault has undone"
    """From the savepoint that is resumed until the fault."""
    STARTING = "starting"
    RECOVERING = "recovering from faults"
    """From a fault, or the last step before a hang, until the ranks train again."""
    GROWING = "growing"
    """The ranks stand still because a machine joins."""
    DRAINING = "draining"
    """The ranks stand still because a machine was told to stop."""
    NO_STORE = "waiting without a store"
    REGROUPING = "restarting for other reasons"
    """The ranks restart, and no rank or machine is the cause."""
    ENDING = "ending"


class Span(NamedTuple):
    """A part of the run, in ns."""

    began: int
    ended: int
    use: Use


def totals(jobs: Sequence[Job]) -> dict[Use, int]:
    """The time (ns) of each use. Empty if a job was recorded by a release that did not say when its ranks train."""
    found = Counter[Use]()
    for job in jobs:
        if not (parts := spans(job)) and job.ranks:
            return {}
        for began, ended, use in parts:
            found[use] += ended - began
    # Their lengths are recorded, and their places are not.
    found[Use.SAVEPOINTS] = min(sum(each.pause for job in jobs for each in job.committed), found[Use.TRAINING])
    found[Use.TRAINING] -= found[Use.SAVEPOINTS]
    return {use: found[use] for use in Use if found[use]}


def spans(job: Job) -> list[Span]:
    """The run from its first line to its last, without gaps."""
    if all(each.event != "launcher_began" for each in job.marks):
        return []
    phases = list(_phases(job))
    changes: dict[int, Counter[Use]] = {at: Counter() for each in phases for at in each[:2]}
    for began, ended, use in (*_faults(job), *_outages(job)):
        changes.setdefault(max(began, 0), Counter())[use] += 1
        changes.setdefault(max(ended, 0), Counter())[use] -= 1
    found, active = list[Span](), Counter[Use]()
    for began, ended in pairwise(sorted(changes)):
        active.update(changes[began])
        use = phases[bisect_right(phases, began, key=lambda each: each.began) - 1].use
        if use is Use.TRAINING:  # a hang or a lost machine is noticed long after the last step
            use = next((each for each in (Use.RECOVERING, Use.REPEATED) if active[each]), use)
        if active[Use.NO_STORE] and use is not Use.REPEATED:
            use = Use.UNPROTECTED if use is Use.TRAINING else Use.NO_STORE
        found.append(Span(found.pop().began if found and found[-1].use is use else began, ended, use))
    return found


def _phases(job: Job) -> Iterator[Span]:
    """The times of training, and the pauses between them."""
    since, size, trains = 0, None, False
    pause: list[Mark] = []
    for mark in job.marks:
        if trains and mark.event in ("training_paused", "training_stopped", "rank_failed", "job_starting"):
            yield Span(since, mark.at, Use.TRAINING)
            since, trains, pause = mark.at, False, []
        pause.append(mark)
        if not trains and mark.event == "training_began":
            yield Span(since, mark.at, _cause(pause, size) or Use.REGROUPING)
            since, trains, size = mark.at, True, _size_after(pause, size or 0)
    yield Span(since, job.length, Use.TRAINING if trains else _cause(pause, size) or Use.ENDING)


def _cause(pause: Sequence[Mark], size: int | None) -> Use | None:
    """size: the world size before the pause; None if the ranks have not trained yet."""
    events = {each.event for each in pause}
    if size is None:
        return Use.STARTING
    if "rank_failed" in events:
        return Use.RECOVERING
    if events & {"training_stopped", "machine_drained"}:
        return Use.DRAINING
    return Use.GROWING if _size_after(pause, size) > size else None


def _size_after(pause: Sequence[Mark], size: int) -> int:
    return next((each.value for each in reversed(pause) if each.event == "job_starting"), size)


def _faults(job: Job) -> Iterator[Span]:
    first = None
    for fault in job.faults:
        first = first or fault
        if (resume := fault.resume) is not None:
            began = resume.at - resume.pause
            yield Span(began, resume.at, Use.RECOVERING)
            if resume.repeated:
                yield Span(_saved_at(job, resume.position, began, first.savepoint, first.age), began, Use.REPEATED)
            first = None


def _saved_at(job: Job, position: int, fault_at: int, latest: int | None, age: int | None) -> int:
    """When the state was taken that a fault has led back to. That is older than the latest savepoint if it was lost."""
    if position == latest and age is not None:
        return fault_at - age
    return max((each.at for each in job.committed if each.position == position and each.at <= fault_at), default=0)


def _outages(job: Job) -> Iterator[Span]:
    """A launcher that is cut off may never see the store again, while the commits of the others show it to be there."""
    since, answered = None, 0
    for at, event, length in job.marks:
        if event == "store_away" and since is None:
            since = at
        elif event == "store_back":
            yield Span(max(at - length, answered), at, Use.NO_STORE)
            since = None
        elif job.starts and event in ("job_starting", "savepoint_committed"):
            if since is not None:
                yield Span(since, at, Use.NO_STORE)
            since, answered = None, at
    if since is not None:
        yield Span(since, job.length, Use.NO_STORE)
