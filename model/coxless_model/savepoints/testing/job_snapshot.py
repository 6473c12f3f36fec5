"""Defines `JobSnapshot`, the view of a job's state that a user's properties get, and wraps those as invariants."""

from collections.abc import Callable
from typing import NamedTuple

from coxless_model.checker.system import Invariant, State, System
from coxless_model.narration.values import numbered
from coxless_model.savepoints.mirrors import planning
from coxless_model.savepoints.mirrors.state import TRAINING, Job
from coxless_model.testing.snapshot import invariant_of


class JobSnapshot(NamedTuple):
    """A read-only view of one state of a modelled job: which machines train, and its latest savepoint and checkpoint.

    Savepoints are numbered from 1, and 0 means that there is none.
    """

    training: tuple[int, ...]
    """The machines whose rank runs."""
    savepoint: int
    """The last committed savepoint whose parts are all in the machines' memory. A job that ends writes a
    begun one without a commit, so that shows only in `checkpoint` or `rescued`."""
    copies: int
    """How many machines hold the least replicated part of that savepoint."""
    checkpoint: int
    """The newest savepoint that is whole in the checkpoint folder."""
    rescued: int
    """The savepoint in the rescue folder, which is used if the last checkpoint cannot be written."""
    outcome: str
    """How the job has ended: "finished", "stopped" or "failed"; empty while it goes on."""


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
    """Turn a user's predicate on a job's state into an invariant that the model checker tests in every state.

    Raises TypeError if `function` is not callable, and ValueError if it has the name of a built-in property.
    """
    return invariant_of(system, function, job_snapshot, _described)


def _described(job: JobSnapshot) -> str:
    numbers = f"savepoint {job.savepoint}, copies {job.copies}, checkpoint {job.checkpoint}, rescued {job.rescued}"
    when = f"when the job has {job.outcome}" if job.outcome else f"with {numbered('machine', job.training)} training"
    return f"it fails {when} ({numbers})"
