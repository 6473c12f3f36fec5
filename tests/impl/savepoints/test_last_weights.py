"""The last checkpoint has the last weights however the loop ends, and a later launch still resumes exactly."""

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from coxless.savepoints.launcher.drivers import answers
from tests.impl.savepoints.jobs import Job, real_jobs, unmodified

pytestmark = real_jobs


def newest(folder):
    """The step of the newest checkpoint, and whether it has the weights that the script has saved at its end."""
    last = max((folder / "saved").glob("savepoint-*"))
    if (last / "model").is_dir():
        dcp_to_torch_save(last / "model", folder / "joined.pt")
    found, wanted = torch.load(next(last.glob("model.pt"), folder / "joined.pt")), torch.load(folder / "final.pt")
    is_equal = found.keys() == wanted.keys() and all(torch.equal(found[key], wanted[key]) for key in wanted)
    return int(last.name.split("-")[1]), is_equal


@pytest.mark.long
@pytest.mark.parametrize(
    ("ending", "state", "every", "first_step"), [("break", "inferred", 4, 5), ("exit", "explicit", 50, 1)]
)
def test_a_job_that_leaves_its_loop_has_the_last_weights_and_can_go_on(
    ending, state, every, first_step, tmp_path, caplog
):
    settings = {"checkpoint": tmp_path / "saved", "every": every, "ENDING": ending, "COXLESS_STATE": state}
    first = Job("endings.py", 2, tmp_path, LIMIT=7, **settings).run()
    assert (first.code, first.errors, newest(tmp_path)) == (0, "", (7, True))
    second = Job("endings.py", 2, tmp_path, LIMIT=10, **settings).run()
    assert (second.code, second.errors, newest(tmp_path)) == (0, "", (10, True))
    assert second.steps() == list(range(first_step, 11))
    assert second.results == unmodified("endings.py", 2, LIMIT=10)
    assert "the ranks have come to step" not in caplog.text


@pytest.mark.long
def test_the_weights_of_a_script_that_exits_with_an_error_reach_no_checkpoint(tmp_path):
    settings = {"checkpoint": tmp_path / "saved", "every": 4, "restarts": 0, "ENDING": "exit", "LIMIT": 7}
    job = Job("endings.py", 2, tmp_path, CODE=1, **settings).run()
    assert (job.code, newest(tmp_path)) == (1, (4, False))


@pytest.mark.long
@pytest.mark.parametrize("every", [4, 50])
def test_sharded_last_weights_are_saved_after_the_group_is_destroyed(every, tmp_path):
    job = Job("endings.py", 2, tmp_path, checkpoint=tmp_path / "saved", every=every, LIMIT=7, SHARDED=1).run()
    assert (job.code, job.errors, newest(tmp_path)) == (0, "", (7, True))


@pytest.mark.long
def test_a_rank_that_ends_long_after_the_other_still_completes_the_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(answers, "PATIENCE", 0.5)
    job = Job("endings.py", 2, tmp_path, checkpoint=tmp_path / "saved", every=4, LIMIT=7, LATE=3).run()
    assert (job.code, newest(tmp_path)) == (0, (7, True))
