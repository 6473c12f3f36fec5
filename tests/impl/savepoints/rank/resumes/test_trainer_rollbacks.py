"""An explicit `ckpt_path` or `resume_from_checkpoint` wins over the savepoint, once."""

import pytest

from coxless.savepoints.trainers.rollback import ArgumentMeaning, verdict
from tests.impl.savepoints.jobs import Job


@pytest.mark.parametrize(
    ("given", "last", "expected"),
    [
        ("old", "", ArgumentMeaning.ROLLBACK),
        ("old", "older", ArgumentMeaning.ROLLBACK),
        ("./old/", "old", ArgumentMeaning.UNCHANGED),
        ("", "old", ArgumentMeaning.UNCHANGED),
        ("newest", "old", ArgumentMeaning.NEWEST),
        ("old", None, ArgumentMeaning.UNKNOWN),
    ],
)
def test_only_a_new_argument_that_is_not_the_newest_checkpoint_rolls_back(given, last, expected):
    assert verdict(given, last, "newest".__eq__) is expected


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.usefixtures("quick_processes")
@pytest.mark.parametrize(("kind", "path"), [("lightning", "out/step={}.ckpt"), ("transformers", "out/checkpoint-{}")])
def test_a_rollback_outlasts_a_kill_and_is_not_repeated(tmp_path, kind, path):
    def launch(steps, gain, **more):
        job = Job(
            "rolled_back.py", 1, tmp_path, every=1, checkpoint=tmp_path / "c", KIND=kind, STEPS=steps, GAIN=gain, **more
        )
        assert job.run().code == 0, job.errors
        return int(job.results[0].split()[1]), "is a rollback" in job.errors

    assert launch(6, 1) == (6, False)
    before = {*tmp_path.glob("c/**/*.slot"), *tmp_path.glob("out/*")}
    assert launch(6, 10, FROM=path.format(2), FAULTS="kill:0:32") == (42, True)
    assert launch(8, 100, FROM=path.format(2)) == (242, False)
    assert launch(10, 1000, FROM=path.format(8)) == (2242, False)
    assert all(each.exists() for each in [*before, tmp_path / "struck-0-0"])
