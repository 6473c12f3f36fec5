"""On a crew, the Trainer of transformers gives what it gives in one process with the global batch, whoever dies."""

import shutil

import pytest

pytestmark = pytest.mark.processes
SCRIPT = "transformers"


def test_the_first_rank_dies_and_returns_and_the_others_go_on(job, plain):
    job.run(faults=[["forward", 0, 5]], awaits=True).check(plain())
    job.check_survival(1)
    assert len({each["pid"] for each in job.notes("update", 0)}) == 2


@pytest.mark.long
@pytest.mark.parametrize(
    "faults",
    [
        [["averaged", 1, 2], ["committed", 0, 7]],
        [["evaluation", 1, 4], ["evaluation", 0, 12]],
        [["save", 0, 4], ["forward", 1, 10]],
        [["save_model", 0, 0]],
    ],
    ids=lambda faults: faults[0][0],
)
def test_deaths_anywhere_change_nothing(job, plain, faults):
    job.run(faults=faults, awaits=faults[0][0] != "save_model").check(plain(), lines=faults[0][0] != "save_model")
    job.check_survival(2)


@pytest.mark.long
def test_two_ranks_die_for_good_while_they_save_and_the_last_one_writes_all(job, plain):
    job.run("--restarts", "0", code=1, faults=[["save", 0, 4], ["save", 1, 8]]).check(plain(), ranks=[2])
    job.check_survival(2)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        {"model": "lora", "arguments": {"activation_checkpointing": True}},
        {
            "model": "bert",
            "logs": True,
            "arguments": {"gradient_accumulation_steps": 3, "metric_for_best_model": "right"},
        },
        {"model": "sft"},
        {"model": "t5"},
        {"patience": 1, "arguments": {"metric_for_best_model": "rows"}},
        {"arguments": {"eval_strategy": "epoch", "save_strategy": "best", "logging_strategy": "epoch"}},
        {"arguments": {"dataloader_drop_last": True, "dataloader_num_workers": 1, "max_steps": 11}},
        {
            "arguments": {
                "lr_scheduler_type": "reduce_lr_on_plateau",
                "eval_on_start": True,
                "label_smoothing_factor": 0.1,
            }
        },
    ],
    ids=["lora", "classifier", "sft", "seq2seq", "early stop", "by epochs", "workers", "plateau"],
)
def test_the_features_of_the_trainer_work_through_a_death(job, plain, options):
    job.run(faults=[["forward", 0, 2]], awaits=True, **options)
    reference = plain(**options)
    if options.get("model") == "sft":  # TRL logs the mean of its micro-batches' means
        job.forget("entropy", "mean_token_accuracy"), reference.forget("entropy", "mean_token_accuracy")
    job.check(reference)


@pytest.mark.long
def test_a_process_group_of_all_ranks_is_refused_since_only_its_rank_0_would_save(job):
    assert "before the TrainingArguments are made" in job.run("--restarts", "0", code=1, group=True).output


@pytest.mark.long
def test_bfloat16_differs_only_by_its_rounding(job, plain):
    options = {"arguments": {"bf16": True, "load_best_model_at_end": False, "learning_rate": 0.002}}
    job.run(faults=[["forward", 1, 2]], **options).check(plain(**options), tolerance=2e-2)


@pytest.mark.long
def test_dropout_draws_the_same_with_and_without_faults(job):
    calm = type(job)(SCRIPT, job.folder.with_name("calm")).run(dropout=0.3)
    job.run("--restarts", "0", code=1, dropout=0.3, faults=[["forward", 2, 3]]).check(calm, ranks=[0, 1])


@pytest.mark.long
def test_after_the_death_of_all_the_same_command_resumes(job, plain):
    options = {"faults": [["forward", 1, 10, "all"]], "crew": {"every": 2}, "cold": True}
    job.run(code=-9, **options).run(**options).check(plain(), lines=False)
    steps = [each["step"] for each in job.notes("update", 0)]
    assert steps[-1] == 15 and len(steps) <= 15 + 2


@pytest.mark.long
def test_a_finished_training_goes_on_with_more_steps_and_is_refused_with_other_settings(job, plain):
    settings = {"lr_scheduler_type": "constant", "load_best_model_at_end": False, "save_strategy": "no"}
    job.run(arguments=settings | {"max_steps": 4})
    assert "had ended already" in job.run(arguments=settings | {"max_steps": 4}).output
    assert "other hyperparameters" in job.run(code=1, arguments=settings | {"max_steps": 4, "seed": 1}).output
    assert "was trained on 53 samples" in job.run(code=1, arguments=settings | {"max_steps": 8}, samples=50).output
    assert "global batches of 6" in job.run(code=1, arguments=settings | {"max_steps": 8}, ranks=2).output
    job.run(arguments=settings | {"max_steps": 8})
    job.check(plain(arguments=settings | {"max_steps": 8}), lines=False, only=["weights", "state"])


@pytest.mark.long
def test_it_resumes_from_a_checkpoint_of_the_unmodified_trainer(job, plain):
    options = {"arguments": {"save_total_limit": None}}
    shutil.copytree(plain(**options).folder / "out", job.folder / "out")
    job.run(resume="out/checkpoint-8", **options).check(plain(**options), lines=False, only=["weights", "state"])
