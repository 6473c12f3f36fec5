"""On a crew, Lightning's Trainer gives what it gives in one process with the global batch, whoever dies."""

import shutil

import pytest

pytestmark = pytest.mark.processes
SCRIPT = "lightning"


def test_the_first_rank_dies_and_returns_and_the_others_go_on(job, plain):
    job.run(faults=[["forward", 0, 6]], awaits=True).check(plain())
    job.check_survival(1)
    assert len({each["pid"] for each in job.notes("update", 0)}) == 2


@pytest.mark.long
@pytest.mark.parametrize(
    "faults",
    [
        [["averaged", 1, 2], ["committed", 0, 7]],
        [["evaluation", 1, 5], ["evaluation", 0, 10]],
        [["save", 0, 5], ["forward", 1, 11]],
        [["save_model", 0, 0]],
    ],
    ids=lambda faults: faults[0][0],
)
def test_deaths_anywhere_change_nothing(job, plain, faults):
    job.run(faults=faults, awaits=faults[0][0] != "save_model").check(plain())
    job.check_survival(2)


@pytest.mark.long
def test_two_ranks_die_for_good_while_they_save_and_the_last_one_writes_all(job, plain):
    job.run("--restarts", "0", code=1, faults=[["save", 0, 5], ["save", 1, 15]]).check(plain(), ranks=[2])
    job.check_survival(2)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        {"tests": 2, "arguments": {"val_check_interval": 4, "limit_val_batches": 3}},
        {"plateau": True, "arguments": {"accumulate_grad_batches": 1, "limit_train_batches": 5}},
        {"stop": {"patience": 1, "min_delta": 9}},
        {"averaging": True, "arguments": {"max_steps": 13}},
        {"loader": {"drop_last": True, "num_workers": 1}, "arguments": {"check_val_every_n_epoch": 2}},
    ],
    ids=["two loaders", "plateau", "early stop", "averaging", "workers"],
)
def test_the_features_of_the_trainer_work_through_a_death(job, plain, options):
    job.run(faults=[["forward", 0, 5]], awaits=True, **options).check(plain(**options))


@pytest.mark.long
def test_dropout_draws_the_same_with_and_without_faults(job):
    calm = type(job)(SCRIPT, job.folder.with_name("calm")).run(dropout=0.3)
    job.run("--restarts", "0", code=1, dropout=0.3, faults=[["forward", 2, 3]]).check(calm, ranks=[0, 1])


@pytest.mark.long
def test_after_the_death_of_all_the_same_command_resumes_and_no_row_is_logged_twice(job, plain):
    options = {"faults": [["forward", 1, 9, "all"]], "crew": {"every": 2}, "cold": True}
    job.run(code=-9, **options).run(**options).check(plain())
    assert len(job.notes("update", 0)) <= 15 + 2


@pytest.mark.long
def test_it_resumes_from_a_checkpoint_of_the_unmodified_trainer_and_the_other_way_round(job, plain):
    options = {"loader": {"shuffle": False}}
    shutil.copy(min((plain(**options).folder / "lightning_logs/version_0/checkpoints").iterdir()), job.folder / "old")
    job.run(resume="old", **options).check(plain(**options), lines=False, only=["weights"])
    back = type(job)(SCRIPT, job.folder.with_name("back"))
    back.run(plain=True, resume=str(job.folder / "model/final.ckpt"), **options).check(
        job, [0], lines=False, only=["weights"]
    )


@pytest.mark.long
def test_a_launch_with_another_rate_after_the_end_is_refused_and_leaves_the_logs_alone(job):
    logs = job.run().folder / "lightning_logs"
    before = {each: each.read_bytes() for each in logs.rglob("*.*")}
    assert "other hyperparameters" in job.run(code=1, rate=0.01).output
    assert {each: each.read_bytes() for each in logs.rglob("*.*")} == before


@pytest.mark.long
def test_a_counter_in_the_step_is_refused_unless_it_is_named(job):
    assert "changes the attribute 'rows' of the Classifier" in job.run(code=1, counts=True).output
    assert not (job.folder / "notes").exists(), "an update was made"
    job.run(counts=True, crew={"local": ["rows"]})
