"""The end of a job whose last checkpoint has failed. The rescue and the vote on it are part of the last decision."""

from coxless_model.savepoints.mirrors.properties import is_whole
from coxless_model.savepoints.mirrors.state import ENDINGS, Copy, Job, Plan, Saved
from coxless_model.savepoints.mirrors.writes import is_stored


def is_needed(job: Job) -> bool:
    """Whether the plan ends the job with a savepoint that the folder has not taken."""
    if not (job.unwritten and job.plan and job.plan.action in ENDINGS and (saved := job.plan.saved)):
        return False
    return not is_stored(job, Copy(saved, frozenset(range(saved.ranks))))


def rescued(job: Job, plan: Plan, missing: str) -> Saved | None:
    """The savepoint that is certain to be written.

    The first member gathers the plan's. That may fail if a member is lost, and each then writes its last commit.
    """
    if job.present == job.members:
        return plan.saved if plan.saved and is_whole(job, plan.saved) and missing != "rescue" else None
    written: dict[Saved, set[int]] = {}
    for who in job.present if missing != "rescue_held" else ():
        for copy in [each for each in job.machines[who].copies if each.committed and each.parts][-1:]:
            written.setdefault(copy.saved, set()).update(copy.parts)
    return max((saved for saved, parts in written.items() if len(parts) == saved.ranks), default=None)
