"""`coxless.job_info`."""

import functools
import os
from contextlib import closing
from typing import NamedTuple

from coxless.protocol.variables import variable
from coxless.runtime.run_identity import wanted_run
from coxless.savepoints.messages import new_name
from coxless.savepoints.rank.client.client import Client, NotProtectedError
from coxless.savepoints.rank.session import current_session


class JobInfo(NamedTuple):
    """The job's name and restart status, as `job_info` returns them. They are the same on all ranks.

    Attributes:
        name: Such as "2027-01-31_08-15-00_3fa2b9c1", fit for a folder or a tracker's run id. It stays through restarts
            and resumes from a checkpoint.
        restarted: The set-up has run before, so its output folder may exist.
        resuming: A savepoint or a checkpoint of coxless will be restored, so the script need not load one of its own.
    """

    name: str
    restarted: bool
    resuming: bool


def job_info() -> JobInfo:
    """Return the job's name, and whether it is restarting or resuming, in a script with `track` or a Trainer.

    Call it in the set-up (the code before the training loop).

    Without `coxless run`, the name is torchrun's `--rdzv-id` or the job of SLURM, and else each process makes one up.

    Raises:
        CoxlessError: The launcher is gone.
    """
    if (session := current_session()) is not None:
        return _of(session.client)
    try:
        with closing(Client(only_asks=True)) as asking:
            return _of(asking)
    except NotProtectedError:
        restarted = variable("TORCHELASTIC_RESTART_COUNT", os.environ) not in (None, "0")
        return JobInfo((wanted_run(None).run or _own_name()).replace("/", "_"), restarted, resuming=False)


def _of(client: Client) -> JobInfo:
    resuming = client.resumes and not client.record.has_only_weights
    return JobInfo(client.record.name, client.restarted or client.resumes, resuming)


_own_name = functools.cache(new_name)
