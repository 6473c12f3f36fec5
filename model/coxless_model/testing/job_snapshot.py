"""What a user's property sees of a state of a job, and how such a property becomes an invariant."""

from collections.abc import Callable
from typing import NamedTuple

from coxless_model.checker.system import Invariant, State, System
from coxless_model.narration.values import numbered
from coxless_model.savepoints.mirrors import planning
from coxless_model.savepoints.mirrors.state import TRAINING, Job
from coxless_model.testing.snapshot import invariant_of


class JobSnapshot(NamedTuple):
    """A job in one state. Savepoints are counted from 1, and 0 stands for none."""

    training: tuple[int, ...]
    """The machines whose rank runs."""
    savepoint: int
    """The last committed one whose parts are all in the memory of the job's machines. A job that ends writes a
    begun one without a commit, so that shows only in `checkpoint` or `rescued`."""
    copies: int
    """On how many of them its rarest part is."""
    checkpoint: int
    """The newest savepoint that is whole in the checkpoint folder."""
    rescued: int
    """The one that is in the rescue folder."""
    outcome: str
    """ "finished", "stopped" or "failed"; empty while the job goes on."""


JobProperty = Callable[[JobSnapshot], bool | str | None]


def job_snapshot(state: State) -> JobSnapshot:
    job: Job = state.shared
    whole = planning.choices(planning.question(job._replace(members=job.present), planning.AT_ONCE).reports).whole
    parts = [part for who in job.present for part in job.machines[who].parts(whole)]
    return JobSnapshot(
        tuple(who for who in job.present if job.machines[who].at == TRAINING),
        whole.tick if whole else 0,
        min(map(parts.count, parts), default=0),
        job.checkpoint.saved.tick if job.checkpoint else 0,
        job.rescued.tick if job.rescued else 0,
        job.outcome,
    )


def job_invariant(system: System, function: JobProperty) -> Invariant:
    """The property as an invariant of the system. Raises TypeError or ValueError for what cannot be one."""
    return invariant_of(system, function, job_snapshot, _described)


def _described(job: JobSnapshot) -> str:
    numbers = f"savepoint {job.savepoint}, copies {job.copies}, checkpoint {job.checkpoint}, rescued {job.rescued}"
    when = f"when the job has {job.outcome}" if job.outcome else f"with {numbered('machine', job.training)} training"
    return f"it fails {when} ({numbers})"
