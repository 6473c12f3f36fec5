"""Checkpoints. A write begins in one step and ends in another, so anything can happen during an upload."""

from collections.abc import Iterator

from coxless_model.checker.system import ENVIRONMENT
from coxless_model.savepoints.mirrors.state import TRAINING, WRITE, Copy, Job, Move, Saved, move


def is_stored(job: Job, write: Copy) -> bool:
    """Whether the folder has these parts, or a later checkpoint."""
    if job.checkpoint and write.saved <= job.checkpoint.saved:
        return True
    return write.parts <= next((each.parts for each in job.stored if each.saved == write.saved), frozenset())


def order(job: Job, who: int, saved: Saved, parts: frozenset[int]) -> Job:
    """Have a machine write some parts. That cancels its write of an older savepoint, and waits for any other."""
    own = job.machines[who]
    if not parts:
        return job
    if own.writes and own.writes[0].saved.tick >= saved.tick:
        return job.change(who, writes=(own.writes[0], Copy(saved, parts)))
    return _begin(job.change(who, stalled="" if own.stalled == WRITE else own.stalled), who, (Copy(saved, parts),))


def _begin(job: Job, who: int, queued: tuple[Copy, ...]) -> Job:
    own = job.machines[who]
    needed = (each for each in queued if each.parts <= own.parts(each.saved) and not is_stored(job, each))
    return job.change(who, writes=tuple(needed))


def periodic(job: Job) -> Iterator[Move]:
    """The first machine has all write the last commit, once none is busy and all know of it."""
    saved, ring = job.ghost.last, [job.machines[each] for each in job.ring]
    if not ring or saved is None or saved.start != job.start or is_stored(job, Copy(saved, frozenset({0}))):
        return
    if saved not in job.ghost.commits:  # it is lost, and this start has the same number
        return
    if job.votes[job.ring[0]] or any(
        own.at != TRAINING or own.writes or own.stalled or not own.informed for own in ring
    ):
        return
    for part, who in enumerate(job.ring):
        job = order(job, who, saved, frozenset({part}))
    yield move(job.ring[0], "archive", job, saved.tick)


def uploads(job: Job, missing: str) -> Iterator[Move]:
    """A write ends. The machine with the last part commits the checkpoint, and prunes older parts."""
    for who, own in enumerate(job.machines):
        if not own.writes or own.stalled == WRITE:
            continue
        write, *queued = own.writes
        yield move(who, "upload", _begin(stored(job, write, missing), who, tuple(queued)), write.saved.tick)


def stored(job: Job, write: Copy, missing: str) -> Job:
    """The job after the folder has taken these parts."""
    if is_stored(job, write):
        return job
    others = [each for each in job.stored if each.saved != write.saved]
    same = next((each for each in job.stored if each.saved == write.saved), write)
    merged = Copy(write.saved, write.parts | same.parts, torn=write.torn or same.torn)
    if len(merged.parts) == write.saved.ranks or missing == "manifest_last":
        return job._replace(stored=tuple(each for each in others if each.saved > write.saved), checkpoint=merged)
    return job._replace(stored=tuple(sorted((*others, merged))))


def of_the_first_edition(job: Job, missing: str) -> Iterator[Move]:
    """There a part is written in one step."""
    upload, last = job.upload, job.checkpoint
    for rank, who in enumerate(job.ring):
        for copy in job.machines[who].copies if job.machines[who].at == TRAINING else ():
            is_new = all(each is None or each.saved < copy.saved for each in (upload, last))
            begun = Copy(copy.saved) if is_new and copy.saved.start == job.start else upload
            if copy.committed and begun and begun.saved == copy.saved and rank in copy.parts - begun.parts:
                after = job._replace(upload=begun._replace(parts=begun.parts | {rank}))
                yield move(who, "upload", after, copy.saved.tick)
    if upload and (len(upload.parts) == upload.saved.ranks or missing == "manifest_last"):
        yield move(ENVIRONMENT, "write_manifest", job._replace(upload=None, checkpoint=upload))
