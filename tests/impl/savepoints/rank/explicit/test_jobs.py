"""Real jobs with explicit state give the results of the unmodified script."""

from pathlib import Path

import pytest

from tests.impl.savepoints.jobs import Job, real_jobs, unmodified
from tests.impl.savepoints.rank.resizing.test_jobs import case, check

pytestmark = real_jobs
SCRIPT = Path(__file__).with_name("training.py")


@pytest.mark.long
@pytest.mark.parametrize(
    ("sizes", "variables"), [case([2, 1], "ddp"), case([2, 3, 2], "ddp", WORKERS=1), case([2, 3], "fsdp")]
)
def test_a_kill_a_stop_and_other_ranks_need_no_inference(tmp_path, sizes, variables):
    jobs = check(sizes, tmp_path, script=SCRIPT, kill=11, **variables)
    assert "exact" in jobs[1].told("resume_checked", "result")
    assert not any("coxless cannot" in job.errors or job.told("resume_differs", "reason") for job in jobs)


@pytest.mark.long
@pytest.mark.parametrize("variables", [{"WITH": "ddp"}, pytest.param({"WITH": "fsdp"}, marks=case([], "fsdp").marks)])
def test_a_drill_names_an_untracked_counter_once_and_in_its_last_line(tmp_path, caplog, variables):
    job = Job(SCRIPT, 2, tmp_path, restarts=0, COXLESS_DRILL=1, **variables).run()
    assert (job.code, job.results) == (0, unmodified(SCRIPT, 2, **variables)), job.errors
    assert caplog.text.count("add `state = coxless.track(..., forgotten=0)`") == 1
    assert caplog.messages[-2].startswith("drill: the resume of the tracked state is exact")
    assert caplog.messages[-1].startswith("drill: not tracked, and lost at a resume: `forgotten`. ")
