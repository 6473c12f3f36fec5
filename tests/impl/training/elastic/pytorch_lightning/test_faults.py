"""With faults, a ported script gives the results and the files of the unmodified one under torchrun."""

import re
from collections import defaultdict
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
import torch

from coxless_traces.testkit import fail_at, fail_every_collective, kill_at
from tests.impl.training.elastic.pytorch_lightning import scripts
from tests.impl.training.elastic.pytorch_lightning.scripts import PRELOAD

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("loopback")]
AT_ONCE = {"wait": timedelta(0)}


def kills(*places):
    return [kill_at(f"place.{place}", rank) for place, rank in places]


def test_kills_in_training_validation_saving_and_testing_change_nothing(compare):
    faults = kills(("validate@0", 0), ("train@1", 1), ("saved@2", 0), ("validate@4", 1), ("saved@6", 0), ("test@0", 0))
    result = compare(scripts.by_epochs, *faults).results[0]
    assert (result["place"], result["best"]) == ([3, 6], "epoch=2-step=6.ckpt")


@pytest.mark.long
def test_a_failure_of_each_collective_in_turn_changes_nothing(compare):
    assert len(compare(scripts.short, fail_every_collective()).failed) > 60


@pytest.mark.long
@pytest.mark.parametrize("case", [scripts.by_epochs, scripts.by_steps, scripts.with_a_teacher, scripts.manual])
def test_a_resume_at_each_savepoint_changes_nothing(compare, case):
    compare(case, *at_each_savepoint(scripts.SAVEPOINTS[case]))


@pytest.mark.long
def test_schedules_of_a_layer_and_of_the_accumulation_survive_faults(compare):
    compare(scripts.scheduled, fail_at("collective.vote#6", rank=0), *kills(("train@5", 1)))


@pytest.mark.long
def test_a_parameter_that_ddp_would_not_average_is_refused_before_its_first_update(crew, tmp_path):
    assert crew(2, partial(scripts.ported, scripts.unfreezing), cwd=tmp_path, preload=PRELOAD).results == (3, 3)


@pytest.mark.long
def test_a_large_model_goes_on_with_what_earlier_entries_have_learned_of_its_writes(compare):
    case = scripts.with_a_teacher
    compare(case, *at_each_savepoint(scripts.SAVEPOINTS[case]), *kills(("train@3", 1)), large=True)


def at_each_savepoint(count):
    """Each vote fails once."""
    return [fail_at(f"collective.vote#{2 * number + 1}", rank=0) for number in range(count)]


@pytest.mark.long
def test_averaged_weights_a_cycling_loader_and_persistent_workers_survive_kills(compare):
    compare(scripts.averaged, *kills(("train@2", 0), ("validate@3", 1), ("train@4", 1), ("validate@6", 0)))


@pytest.mark.long
@pytest.mark.parametrize(
    ("case", "model", "places"),
    [
        (scripts.by_epochs, scripts.Classifier, ["validate@0", "train@3", "validate@6", "test@0"]),
        (scripts.manual, scripts.Adversaries, ["toggled@1"]),
    ],
)
def test_a_model_that_is_made_outside_of_the_function_keeps_nothing_of_a_failed_attempt(compare, case, model, places):
    compare(case, *kills(*((place, 1) for place in places)), ported={"outside": model})


@pytest.mark.long
def test_after_the_death_of_all_ranks_an_older_savepoint_on_disk_leads_to_the_same_files(compare, tmp_path):
    options = {"checkpoint": tmp_path / "savepoints", "every": 6}
    compare(scripts.by_steps, *kills(("train@6", 0), ("train@6", 1)), ported={"elastic_options": options})


@pytest.mark.long
def test_ckpt_path_counts_only_at_the_first_start(compare, torchrun, tmp_path):
    torchrun(2, partial(scripts.unmodified, scripts.by_steps, max_steps=2), cwd=tmp_path, preload=PRELOAD)
    compare(scripts.by_steps, *at_each_savepoint(8), ckpt_path=tmp_path / "steps" / "epoch=0-step=2.ckpt")


@pytest.mark.long
def test_sigterm_ends_its_rank_alone_and_changes_nothing(compare, tmp_path):
    compare(scripts.terminated)
    assert (tmp_path / "first process").read_text() != (tmp_path / "last process").read_text()


@pytest.mark.long
def test_without_rank_0_the_others_keep_the_global_batch_and_the_schedule(crew, torchrun, tmp_path, capsys):
    (usual := tmp_path / "usual").mkdir()
    (faulty := tmp_path / "faulty").mkdir()
    wanted = torchrun(3, partial(scripts.unmodified, scripts.without_chance), cwd=usual, preload=PRELOAD).results[0]
    job = partial(scripts.ported, scripts.without_chance, elastic_options=AT_ONCE)
    ended = crew(3, job, *kills(("train@5", 0)), restart=False, cwd=faulty, preload=PRELOAD)
    found = ended.results[1]
    assert (found["size"], found["place"], found["best"]) == (2, wanted["place"], wanted["best"])
    torch.testing.assert_close(found["weights"], wanted["weights"])
    assert found["metrics"]["val_loss"] == pytest.approx(wanted["metrics"]["val_loss"], abs=1e-6)
    assert scripts.left_in(faulty).keys() == scripts.left_in(usual).keys()
    assert "keeps its global batch of 12 samples" in capsys.readouterr().out


@pytest.mark.long
def test_a_rank_that_comes_back_later_joins_in_and_each_epoch_has_each_sample_once(crew, tmp_path):
    job = partial(scripts.ported, scripts.coming_back, elastic_options=AT_ONCE)
    results = crew(3, partial(scripts.late, job), *kills(("train@1", 1)), cwd=tmp_path, preload=PRELOAD).results
    assert len({result["best"] for result in results}) == 1
    tried = defaultdict(lambda: defaultdict(set))
    for line in (line for path in tmp_path.glob("samples-*") for line in path.read_text().splitlines()):
        step, size, *samples = line.split()
        tried[int(step)][size] |= set(samples)
    updates = [max(tried[step].values(), key=len) for step in range(results[0]["place"][1])]
    assert {len(update) for update in updates} == {12}
    assert {len(first | second) for first, second in zip(updates[::2], updates[1::2], strict=True)} == {24}


@pytest.mark.long
def test_no_fault_at_a_chosen_point_changes_what_the_job_leaves(differential):
    job = partial(scripts.ported, scripts.short)
    compared = differential(2, job, kinds=["kill", "fail"], points=6, preload=PRELOAD)
    assert len(compared.tried) >= 6


@pytest.mark.long
def test_the_script_of_the_manual_survives_a_kill_and_leaves_one_best_model(crew, tmp_path):
    manual = (Path(__file__).parents[5] / "docs/how-to/frameworks.md").read_text()
    (script := tmp_path / "train.py").write_text(
        re.findall(r"test_faults.py -->\n```python\n(.*?)```", manual, re.DOTALL)[0]
    )
    ended = crew(2, str(script), kill_at("collective.vote#8", rank=0), cwd=tmp_path, preload=PRELOAD)
    assert [path.name for path in tmp_path.glob("lightning_logs/*/checkpoints/*")] == ["epoch=2-step=12.ckpt"]
    assert "val_loss" in ended.output[0]
