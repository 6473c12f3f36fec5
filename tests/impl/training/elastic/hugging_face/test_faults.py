"""A Trainer with faults gives, bit for bit, what the unmodified script gives under torchrun."""

import re
import shutil
from functools import partial

import pytest

pytest.importorskip("transformers", reason="transformers is not installed")
pytest.importorskip("peft", reason="peft is not installed")

from coxless_traces.testkit import fail_every_collective, kill_at
from tests.impl.training.elastic.hugging_face import scripts
from tests.impl.training.elastic.hugging_face.scripts import BEST, BY_EPOCHS, BY_STEPS, PRELOAD
from tests.impl.training.elastic.large_path import as_large

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_kills_in_training_evaluation_saving_and_rotating_change_nothing(same_as_unmodified):
    same_as_unmodified(
        BY_STEPS | BEST,
        kill_at("place.training@1", rank=1),
        kill_at("place.evaluating@2", rank=0),
        kill_at("place.saving@4", rank=0),
        kill_at("place.rotating@4", rank=0),
        kill_at("place.best_loaded@0", rank=1),
        script=scripts.ported_with_places_in_saving,
    )


@pytest.mark.long
def test_a_half_deleted_checkpoint_does_not_stay_in_place_of_a_whole_one(same_as_unmodified):
    options = {"save_strategy": "steps", "save_steps": 2, "save_total_limit": 2, "callbacks": [scripts.HoursApart]}
    same_as_unmodified(options, kill_at("place.rotating@2", rank=0), script=scripts.ported_with_places_in_saving)


@pytest.mark.long
def test_a_fault_at_every_collective_changes_nothing(same_as_unmodified):
    ended = same_as_unmodified(BY_STEPS | BEST | {"greater_is_better": True}, fail_every_collective())
    assert len(ended.failed) >= 50
    assert set(re.findall(r"(\d+) earlier models live", "".join(ended.output))) == {"0"}
    assert ended.results[0]["best"][0] == "out/checkpoint-4"  # not the last one, so loading it changes the weights


@pytest.mark.long
def test_an_early_stop_by_epochs_with_lora_and_a_model_from_outside(same_as_unmodified):
    options = BY_EPOCHS | BEST | {"num_train_epochs": 9, "samples": 10, "callbacks": [scripts.patient]}
    options |= {"lora": True, "before": True, "neftune_noise_alpha": 5.0, "eval_on_start": True}
    # An epoch has four savepoints: two updates, and one before and after its checkpoint. The 14th ends the training.
    back_to = (1, 3, 5, 8, 11, 12, 13, 14)
    ended = same_as_unmodified(options, kill_at("place.evaluating@4", rank=0), outside=True, back_to=back_to)
    assert ended.results[0]["output"][0] == 6


@pytest.mark.long
def test_after_the_death_of_all_ranks_it_goes_on_from_its_own_checkpoint(same_as_unmodified):
    kills = [kill_at("place.stepping@5", rank=rank) for rank in (0, 1)]
    same_as_unmodified(BY_STEPS | BEST | {"before": True}, *kills, checkpoint="savepoints")


@pytest.mark.long
def test_adapters_that_are_merged_after_the_training_are_merged_once(same_as_unmodified):
    same_as_unmodified({"lora": True, "merge": True, "max_steps": 2}, kill_at("place.merged@0", rank=1))


@pytest.mark.long
def test_callbacks_and_a_subclass_keep_their_state_and_write_weights_once(same_as_unmodified):
    options = {"callbacks": [scripts.Meddler], "subclass": scripts.counting, "logging_steps": 1, "max_steps": 11}
    options |= {"collator": scripts.noisy_collator, "samples": 26, "include_num_input_tokens_seen": "all"}
    options |= {"prepare": scripts.with_batch_norm, "eval_strategy": "epoch"}
    ended = same_as_unmodified(options, kill_at("place.training@10", rank=0), back_to=(2, 5, 6, 7))
    assert len(ended.results[0]["log"]) > len(ended.results[1]["log"])


@pytest.mark.long
def test_attributes_of_layers_and_sums_of_metrics_survive_in_objects_from_outside(same_as_unmodified):
    options = {"callbacks": [scripts.Schedule], "lora": True, "eval_strategy": "epoch", "per_device_eval_batch_size": 2}
    options |= {"batch_eval_metrics": True, "prepare": scripts.with_summing_metrics}
    log = same_as_unmodified(options, kill_at("place.summed@4", rank=1), outside=True, back_to=(2, 6)).results[0]["log"]
    assert [line["eval_rows"] for line in log if "eval_rows" in line] == [6, 6, 6]


WORKER_THAT_SKIPS = {"dataloader_num_workers": 1, "prepare": scripts.without_replay}
LOADERS = {
    "workers": {"dataloader_num_workers": 2, "collator": scripts.noisy_collator},
    "persistent workers": {"dataloader_num_workers": 1, "dataloader_persistent_workers": True} | BY_STEPS,
    "collator with a generator": {"collator": scripts.Masker()} | BY_STEPS,
    "stream": {"stream": True, "max_steps": 7, "collator": scripts.noisy_collator},
    "stream on each rank": {"stream": True, "max_steps": 7, "accelerator_config": {"dispatch_batches": False}},
    "sampler that goes on": {"accelerator_config": {"use_seedable_sampler": False}} | BY_EPOCHS,
    "by length": {"train_sampling_strategy": "group_by_length", "ignore_data_skip": True} | WORKER_THAT_SKIPS,
}


@pytest.mark.long
@pytest.mark.parametrize("options", LOADERS.values(), ids=LOADERS)
def test_the_batches_go_on_within_an_epoch_and_after_its_last(same_as_unmodified, options):
    same_as_unmodified(options, back_to=(3, 4, 6))


@pytest.mark.long
def test_a_scaler_skips_the_same_steps_and_a_plateau_lowers_the_rate_at_the_same(same_as_unmodified):
    options = {"prepare": scripts.with_scaler, "eval_strategy": "steps", "eval_steps": 2, "logging_steps": 1}
    options |= {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0, "threshold": 0.5}}
    log = same_as_unmodified(options, back_to=(2, 3, 4, 6, 8)).results[0]["log"]
    assert len({line["learning_rate"] for line in log if "learning_rate" in line}) > 1
    assert {line["grad_norm"] in ("nan", float("inf")) for line in log if "grad_norm" in line} == {True, False}


@pytest.mark.long
@pytest.mark.parametrize(("resume", "step"), [("out/checkpoint-4", 4), (True, 3)])
def test_the_frameworks_checkpoint_counts_only_at_the_first_start(same_as_unmodified, torchrun, tmp_path, resume, step):
    options = {"save_strategy": "steps", "save_steps": step, "collator": scripts.noisy_collator, "num_train_epochs": 3}
    (usual := tmp_path / "usual").mkdir()
    torchrun(2, partial(scripts.plain, **options | {"max_steps": step}), preload=PRELOAD, cwd=usual)
    shutil.copytree(usual, tmp_path / "disturbed")
    (tmp_path / "disturbed/out/checkpoint-6").mkdir()  # the whole job was killed while it wrote this one
    same_as_unmodified(options | {"resume": resume}, kill_at("place.training@7", rank=0), back_to=(1, 2))


@pytest.mark.long
def test_a_large_model_is_received_into_the_one_that_the_script_has_built(same_as_unmodified):
    kills = kill_at("place.training@3", rank=1), kill_at("place.evaluating@4", rank=0)
    same_as_unmodified(BY_STEPS | {"lora": True}, *kills, script=partial(as_large, scripts.ported))
