"""Runs a script of this folder with kills and a stop, and compares it with the same script without coxless."""

import os
import re
from pathlib import Path

from tests.impl.savepoints.jobs import Job, unmodified

SCRIPTS, ROOT = Path(__file__).parent / "scripts", Path(__file__).parents[4]
_NOISE = r"cannot carry|not tracked|can differ|[Ss]avepoint(?!s/)|Exception ignored"


def check_kill_and_stop(script, ranks, folder, faults, **variables):
    """Each resume is exact and quiet, and the faults change nothing. Returns the result of rank 0."""
    variables["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    expected = unmodified(SCRIPTS / script, ranks, OUTPUT=str(folder / "reference"), **variables)
    variables |= {"OUTPUT": folder / "output", "FAULTS": faults}
    for _ in ("until the stop", "to the end"):
        job = Job(SCRIPTS / script, ranks, folder, restarts=2, every=3, checkpoint=folder / "saved", **variables).run()
        _check_resumes(job)
    return _check_end(job, expected)


def check_kill(script, ranks, folder, faults, **variables):
    """The same in one launch, for a stack that takes long to start."""
    variables["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    expected = unmodified(SCRIPTS / script, ranks, OUTPUT=str(folder / "reference"), **variables)
    variables |= {"OUTPUT": folder / "output", "FAULTS": faults}
    kills = len(faults.split(","))
    job = Job(SCRIPTS / script, ranks, folder, restarts=kills, every=3, **variables).run()
    _check_resumes(job)
    assert len(job.told("resume_checked", "result")) == kills, job.errors
    return _check_end(job, expected)


def _check_resumes(job):
    assert not (reasons := job.told("resume_differs", "reason")), reasons
    assert set(job.told("resume_checked", "result")) == {"exact"}, job.errors
    noise = [line for line in job.errors.splitlines() if re.search(_NOISE, line) and "File " not in line]
    assert not noise, job.errors


def _check_end(job, expected):
    assert job.code == 0, job.errors
    assert "Traceback" not in job.errors, job.errors
    assert job.results == expected, f"{job.results}\n{expected}"
    return expected[0]
