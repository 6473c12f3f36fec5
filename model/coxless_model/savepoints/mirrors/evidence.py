"""The three decisions that need evidence (M12): announcing a checkpoint, deleting a copy, and exiting with 0.

The faults here end like a stalled write and like a crash. They spend those budgets, and add no states.
"""

from collections.abc import Iterator

from coxless_model.savepoints.mirrors import properties, writes
from coxless_model.savepoints.mirrors.state import AWAY, FINISH, Job, Machine, Move, Plan, Saved, move

KEEPS, DELETES = "keeps", "deletes"


def is_confirmed(job: Job, saved: Saved) -> bool:
    """Whether the folder has a committed checkpoint that is at least as new."""
    return job.checkpoint is not None and job.checkpoint.saved.tick >= saved.tick


def dropped_uploads(job: Job, missing: str) -> Iterator[Move]:
    """The storage acknowledges a machine's writes and keeps no bytes. Only their sizes show that they have failed."""
    for who in job.present if job.budgets.stalls else ():
        own, spent = job.machines[who], job.spend("stalls")
        if own.writes and not own.stalled and not writes.is_stored(job, write := own.writes[0]):
            if missing == "confirm_upload":
                after = writes.stored(spent, write._replace(torn=True), missing)
            else:
                after = spent._replace(unwritten=True)
            yield move(who, "drop_upload", after.change(who, writes=()), write.saved.tick)


def dismissals(job: Job, missing: str) -> Iterator[Move]:
    """A machine that is cut off rescues its last commit, and ends when it is told that it was replaced.

    That word may come from another job at the same address, so it says nothing about the state.
    """
    for who, own in enumerate(job.machines if job.budgets.crashes else ()):
        committed = [each for each in own.copies if each.committed and each.parts] if own.at == AWAY else []
        if committed and not own.writes:
            ghost = properties.after_loss(job.ghost, who)
            deletes = is_confirmed(job, committed[-1].saved) or missing == "keep_rescued"
            if deletes:
                ghost = properties.after_deletion(job._replace(ghost=ghost), committed[-1].saved)
            after = job.spend("crashes").put(who, Machine())._replace(ghost=ghost)
            yield move(who, "dismiss", after, DELETES if deletes else KEEPS)


def success(job: Job, plan: Plan, missing: str) -> Saved | None:
    """The savepoint that the launchers vouch for by exiting with 0; None if they do not."""
    if plan.action != FINISH or plan.saved is None:
        return None
    return plan.saved if is_confirmed(job, plan.saved) or missing == "confirm_exit" else None
