"""What is special to transformers' Trainer. The reference is the unmodified script under torchrun, bit for bit."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
from collections import deque
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

pytest.importorskip("transformers", reason="transformers is not installed")
pytest.importorskip("peft", reason="peft is not installed")

import transformers

from coxless.integrations.transformers import Seq2SeqTrainer, Trainer
from coxless.savepoints.rank import session
from coxless.savepoints.trainers.transformers.checkpoints import Rotation, last_whole
from coxless.savepoints.trainers.transformers.requirements import check
from coxless_traces.testkit import CrewFailed, kill_at
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed
from tests.impl.savepoints.trainers import finetuning as scripts
from tests.impl.savepoints.trainers.finetuning import BEST, BY_EPOCHS, BY_STEPS, PRELOAD

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("loopback")]
processes, long = pytest.mark.processes, pytest.mark.long

ROOT = Path(__file__).parents[4]
OLDEST = Path(sys.prefix, "transformers-4.57")


def before_updates(*steps):
    """A kill after each of these updates, before the next."""
    return [kill_at(f"place.stepping@{step}", rank=step % 2) for step in steps]


@pytest.fixture
def both(crew, torchrun, tmp_path):
    """Runs the unmodified script under torchrun, and the ported one with faults."""

    def run(options, *faults, script=scripts.ported, ranks=2, **own):
        usual, disturbed = tmp_path / "usual", tmp_path / "disturbed"
        usual.mkdir(exist_ok=True)
        disturbed.mkdir(exist_ok=True)
        expected = torchrun(ranks, partial(scripts.plain, **options), preload=PRELOAD, cwd=usual).results
        # The fork server of the loader workers imports transformers again after each restart.
        imports = len(faults) if options.get("dataloader_num_workers") else 0
        ported, timeout = partial(script, **options, **own), timedelta(minutes=2 + imports)
        return expected, crew(ranks, ported, *faults, preload=PRELOAD, cwd=disturbed, timeout=timeout)

    return run


@pytest.fixture
def same_as_unmodified(both, tmp_path, capfd):
    """Asserts that they return the same on each rank and leave the same files, with a resume for each kill."""

    def check(options, *faults, warns=(), **named):
        expected, ended = both(options, *faults, **named)
        for result, wanted in zip(ended.results, expected, strict=True):
            assert result.keys() == wanted.keys()
            for name in wanted:
                if name in ("weights", "merged"):
                    torch.testing.assert_close(result[name], wanted[name], rtol=0, atol=0)
                else:
                    assert result[name] == wanted[name], name
        assert scripts.files(tmp_path / "disturbed") == scripts.files(tmp_path / "usual")
        assert len(resumed_steps(ended)) == len(faults)
        assert "differs" not in [each["result"] for each in ended.events if each["event"] == "resume_checked"]
        assert "not to be a single sample" not in capfd.readouterr().out
        told = {line.partition(".")[0] for each in ended.output for line in re.findall("warning: (.*)", each)}
        assert told == set(warns)
        return ended

    return check


def resumed_steps(ended):
    return [each["position"] for each in ended.events if each["event"] == "savepoint_resumed"]


@processes
def test_kills_in_training_evaluation_saving_and_rotating_change_nothing(same_as_unmodified):
    same_as_unmodified(
        BY_STEPS | BEST | {"callbacks": [scripts.BarrierAtEnd]},
        kill_at("place.evaluating@2", rank=0),
        kill_at("place.stepping@3", rank=1),
        kill_at("place.saving@4", rank=0),
        kill_at("place.rotating@4", rank=0),
        kill_at("place.best_loaded@0", rank=1),
        kill_at("place.end@0", rank=1),
        script=scripts.ported_with_places_in_saving,
    )


@processes
@long
def test_kills_in_a_second_fold_and_in_a_second_training_of_its_trainer_change_nothing(same_as_unmodified):
    ended = same_as_unmodified({"main": scripts.in_folds}, *before_updates(3, 6))
    assert resumed_steps(ended) == [3 + 3, 3 + 5 + 6]


@processes
@long
def test_a_half_deleted_checkpoint_does_not_stay_in_place_of_a_whole_one(same_as_unmodified):
    options = {"save_strategy": "steps", "save_steps": 2, "save_total_limit": 2, "callbacks": [scripts.HoursApart]}
    same_as_unmodified(options, kill_at("place.rotating@2", rank=0), script=scripts.ported_with_places_in_saving)


@processes
@long
def test_the_frameworks_save_is_followed_by_a_savepoint_that_is_not_due(same_as_unmodified, monkeypatch):
    monkeypatch.setenv("COXLESS_SAVEPOINT_EVERY", "100")
    ended = same_as_unmodified({"save_strategy": "epoch"}, *before_updates(5))
    assert resumed_steps(ended) == [3]


@processes
@long
def test_an_early_stop_with_epochs_of_one_update_lora_and_calls_around_the_training(same_as_unmodified):
    options = BY_EPOCHS | BEST | {"num_train_epochs": 9, "samples": 8, "callbacks": [scripts.patient], "lora": True}
    options |= {"before": True, "neftune_noise_alpha": 5.0, "eval_on_start": True, "merge": True}
    kills = kill_at("place.evaluating@2", 0), *before_updates(2), kill_at("place.merged@0", 1)
    assert same_as_unmodified(options, *kills).results[0]["output"][0] == 3


@processes
@long
def test_callbacks_and_a_subclass_keep_their_state_and_write_weights_once(same_as_unmodified):
    options = {"callbacks": [scripts.Meddler], "subclass": scripts.counting, "logging_steps": 1, "max_steps": 11}
    options |= {"collator": scripts.noisy_collator, "samples": 26, "include_num_input_tokens_seen": "all"}
    options |= {"prepare": scripts.with_batch_norm, "eval_strategy": "epoch"}
    ended = same_as_unmodified(options, *before_updates(2, 4, 7))
    assert len(ended.results[0]["log"]) > len(ended.results[1]["log"])


@processes
@long
def test_attributes_of_layers_the_config_and_sums_of_metrics_survive(same_as_unmodified):
    options = {"callbacks": [scripts.Schedule], "lora": True, "eval_strategy": "epoch", "per_device_eval_batch_size": 2}
    options |= {"batch_eval_metrics": True, "prepare": scripts.with_summing_metrics, "neftune_noise_alpha": 5.0}
    kills = kill_at("place.summed@4", rank=1), *before_updates(4)
    result = same_as_unmodified(options, *kills).results[0]
    assert ([line["eval_rows"] for line in result["log"] if "eval_rows" in line], result["config"]) == ([6] * 3, 0.25)


@processes
@long
@pytest.mark.usefixtures("inexact")
def test_a_parameter_that_is_unfrozen_in_the_second_epoch_trains_as_without_coxless(same_as_unmodified):
    """DDP does not average its gradients, so the replicas differ."""
    options = {"callbacks": [scripts.Unfreezes], "prepare": scripts.with_frozen_positions}
    options |= {"lr_scheduler_type": "reduce_lr_on_plateau", "eval_strategy": "epoch"}
    same_as_unmodified(options, *before_updates(3, 4))


@processes
@long
def test_each_rank_of_fsdp2_gets_its_shard_back(crew, torchrun, tmp_path):
    expected = torchrun(2, partial(scripts.sharded, protected=False), preload=PRELOAD, cwd=tmp_path).results
    ended = crew(2, partial(scripts.sharded, protected=True), *before_updates(4), preload=PRELOAD, cwd=tmp_path)
    assert (ended.results, resumed_steps(ended)) == (expected, [4])


LOADERS = {
    "workers": {"dataloader_num_workers": 2, "collator": scripts.noisy_collator, "ignore_data_skip": True},
    "persistent workers": {"dataloader_num_workers": 1, "dataloader_persistent_workers": True} | BY_STEPS,
    "stream": {"stream": True, "max_steps": 7, "collator": scripts.noisy_collator},
    "stream on each rank": {"stream": True, "max_steps": 7, "accelerator_config": {"dispatch_batches": False}},
    "own generators": {"accelerator_config": {"use_seedable_sampler": False}, "collator": scripts.Masker()} | BY_EPOCHS,
    "not prepared": {"subclass": scripts.with_a_plain_loader},
}


@processes
@long
@pytest.mark.timeout(420)  # beyond the deadlines of both jobs
@pytest.mark.parametrize("options", LOADERS.values(), ids=LOADERS)
def test_the_batches_go_on_within_an_epoch_and_after_its_last(same_as_unmodified, options):
    warns = ["The persistent workers of the evaluation are started anew"] * ("dataloader_persistent_workers" in options)
    same_as_unmodified(options, *before_updates(3, 5), warns=warns)


@processes
@long
def test_a_scaler_skips_the_same_steps_and_a_plateau_lowers_the_rate_at_the_same(same_as_unmodified):
    options = {"prepare": scripts.with_scaler, "eval_strategy": "steps", "eval_steps": 2, "logging_steps": 1}
    options |= {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0, "threshold": 0.5}}
    log = same_as_unmodified(options, *before_updates(4, 5)).results[0]["log"]
    assert len({line["learning_rate"] for line in log if "learning_rate" in line}) > 1
    assert {line["grad_norm"] in ("nan", float("inf")) for line in log if "grad_norm" in line} == {True, False}


@pytest.mark.long
@processes
@pytest.mark.parametrize(("resume", "step"), [("out/checkpoint-4", 4), (True, 3)])
def test_the_frameworks_checkpoint_counts_only_at_the_first_start(same_as_unmodified, torchrun, tmp_path, resume, step):
    options = {"save_strategy": "steps", "save_steps": step, "collator": scripts.noisy_collator, "num_train_epochs": 3}
    options["save_only_model"] = transformers.__version__ < "5"  # it cannot load an optimizer on several CPU ranks
    (usual := tmp_path / "usual").mkdir()
    torchrun(2, partial(scripts.plain, **options | {"max_steps": step}), preload=PRELOAD, cwd=usual)
    shutil.copytree(usual, tmp_path / "disturbed")
    if resume is True:
        (tmp_path / "disturbed/out/checkpoint-6").mkdir()  # the whole job was killed while it wrote this one
    same_as_unmodified(options | {"resume": resume}, *before_updates(5, 7))


@pytest.fixture
def later_job(crew, tmp_path, monkeypatch):
    """Runs a job that fails after two updates, and then another with its checkpoint."""

    def run(ranks, options, later_ranks, later_options):
        monkeypatch.setenv("COXLESS_CHECKPOINT", str(tmp_path / "saved"))
        first = partial(scripts.ported, **options)
        with pytest.raises(CrewFailed, match="no restart left"):
            crew(ranks, first, *before_updates(2), restart=False, preload=PRELOAD, cwd=tmp_path)
        later = partial(scripts.ported, **options | later_options)
        return crew(later_ranks, later, restart=False, preload=PRELOAD, cwd=tmp_path)

    return run


RESIZED = {
    "to one": (2, 1, {}),
    "from one, with a last batch of one sample": (1, 2, {"samples": 11}),
    "own mean": (3, 2, {"subclass": scripts.with_a_mean_as_loss}),
    "uneven": (2, 3, {}),
    "dispatched stream": (2, 3, {"stream": True, "collator": scripts.noisy_collator}),
    "divided stream": (2, 1, {"stream": True, "accelerator_config": {"dispatch_batches": False}}),
}


@pytest.mark.long
@processes
@pytest.mark.parametrize(("ranks", "later", "options"), RESIZED.values(), ids=RESIZED)
def test_other_ranks_make_the_same_updates_and_log_the_same_means(later_job, torchrun, tmp_path, ranks, later, options):
    """The later job also logs less often, which applies."""
    common = {"dropout": 0.0, "optim": "sgd", "per_device_eval_batch_size": 1, "logging_steps": 4}
    options = common | {"samples": 34, "max_steps": 8} | options
    expected = torchrun(ranks, partial(scripts.plain, **options), preload=PRELOAD, cwd=tmp_path).results[0]
    changed = {"gradient_accumulation_steps": 4, "logging_steps": 4}
    result = later_job(ranks, options | {"logging_steps": 3}, later, changed).results[0]
    torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=1e-5)
    for line in (*result["log"], *expected["log"]) if later > ranks else ():
        line.pop("total_flos", None)  # a rank without a sample of its own repeats one
    count = len(expected["log"]) - ("collator" in options)  # the evaluation's samples get other noise
    assert result["log"][:count] == [pytest.approx(line, rel=1e-4) for line in expected["log"][:count]]


@processes
@long
def test_a_resume_with_another_batch_size_is_refused_with_both_plans(later_job, capfd):
    with pytest.raises(CrewFailed):
        later_job(2, {}, 2, {"per_device_train_batch_size": 3})
    assert "has 5 batches in an epoch and 2 in an update, and the script now has 3 and 2" in capfd.readouterr().out


@processes
@long
def test_the_manuals_script_leaves_the_files_of_its_original(torchrun, crew, tmp_path):
    manual = (ROOT / "docs/frameworks.md").read_text()
    (script,) = re.findall(r"### transformers\n.*?```python\n(.*?)```", manual, re.DOTALL)
    for name, run, text in [("usual", torchrun, re.sub("from coxless.*# was: ", "", script)), ("ported", crew, script)]:
        (folder := tmp_path / name).mkdir()
        (folder / "train.py").write_text(text)
        run(2, folder / "train.py", preload=PRELOAD, cwd=folder)
    assert scripts.files(tmp_path / "ported") == scripts.files(tmp_path / "usual") != {}


@processes
@long
@pytest.mark.parametrize("library", ["sft", "dpo", "sentence_transformers"])
def test_an_unmodified_script_of_a_library_survives_a_kill_without_a_warning(torchrun, crew, tmp_path, library):
    if not all(map(importlib.util.find_spec, ("trl", "sentence_transformers"))):
        pytest.skip("trl or sentence-transformers is not installed")
    where = {"preload": [*PRELOAD, "tests.impl.savepoints.trainers.libraries"], "cwd": tmp_path}
    expected = torchrun(2, partial(scripts.of_a_library, library, protected=False), **where).results
    shutil.rmtree(tmp_path / "out")
    ended = crew(2, partial(scripts.of_a_library, library, protected=True), *before_updates(7), **where)
    assert ended.results == expected
    assert resumed_steps(ended) == [7]
    assert "warning: " not in "".join(ended.output)


@processes
@long
@pytest.mark.skipif(not OLDEST.exists(), reason="the oldest transformers is not installed: run `make install`")
def test_the_oldest_version_resumes_as_exactly():
    chosen = "kills_in_training or (batches_go_on and stream and not rank) or (first_start and 4)"
    environment = os.environ | {"PYTHONPATH": str(OLDEST)}
    code = "import sys, pytest, transformers; print(transformers.__version__); sys.exit(pytest.main(sys.argv[1:]))"
    command = [sys.executable, "-c", code, __file__, "-p", "no:huggingface_hub", "-k", chosen]
    done = subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, check=False)
    assert re.search(r"^4\.57\..*\b3 passed", done.stdout, re.DOTALL), done.stdout


# --- In this process


@pytest.fixture
def trainer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # else accelerate changes the number of threads, and so the rounding

    def make(kind=Trainer):
        args = transformers.TrainingArguments("out", **scripts.ARGUMENTS | {"max_steps": 2})
        return kind(scripts.tiny_gpt2(), args, train_dataset=scripts.rows(8, 1))

    return make


@pytest.mark.long
def test_a_subclass_of_the_original_may_come_before_or_after(trainer):
    class Theirs(transformers.Trainer):
        def compute_loss(self, *given, **named):
            return 0 * super().compute_loss(*given, **named)

    for bases in ((Trainer, Theirs), (Theirs, Trainer)):
        assert disturbed(lambda *given: trainer(given[2]).train().training_loss, type("Mine", bases, {})) == 0


@pytest.mark.long
def test_without_a_launcher_the_seq2seq_trainer_trains_and_generates_as_the_original(trainer):
    def train(kind):
        transformers.set_seed(0)
        config = transformers.T5Config(
            vocab_size=scripts.WORDS, d_model=8, d_kv=8, d_ff=8, num_layers=1, num_heads=1, decoder_start_token_id=0
        )
        options = {"max_steps": 2, "predict_with_generate": True, "generation_max_length": 4}
        args = transformers.Seq2SeqTrainingArguments("out", **scripts.ARGUMENTS | options)
        made = kind(transformers.T5ForConditionalGeneration(config), args, train_dataset=scripts.rows(8, 1))
        return made.train().training_loss, made.predict(scripts.rows(2, 2)).predictions.tolist()

    assert train(Seq2SeqTrainer) == train(transformers.Seq2SeqTrainer)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("auto_find_batch_size", True),
        ("enable_jit_checkpoint", True),
        ("optim", "galore_adamw_layerwise"),
    ],
)
def test_a_setting_that_cannot_be_resumed_is_named(trainer, name, value):
    setattr((made := trainer()).args, name, value)
    with pytest.raises(ValueError, match=f"{name}={value!r} does not work with savepoints"):
        check(made, None, 1)


def edited_training(_track, _fault, kind=Trainer, stops_at=None, fails_at=None, patience=None, **arguments):
    class Events(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == stops_at
            if state.global_step == fails_at:
                raise MemoryError

    common, callbacks = {"max_steps": 7, "optim": "sgd", "lr_scheduler_type": "constant"}, [Events()]
    if patience:
        common |= BY_STEPS | BEST | {"greater_is_better": True, "save_total_limit": None}
        callbacks.append(transformers.EarlyStoppingCallback(patience))
    args, rows = (
        transformers.TrainingArguments(kind.__module__, **scripts.ARGUMENTS | common | arguments),
        scripts.rows(16, 1),
    )
    made = kind(scripts.tiny_gpt2(0.0), args, train_dataset=rows, eval_dataset=rows, callbacks=callbacks)
    return [*made.train()[:2], *made.model.lm_head.weight[0].tolist()]


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"stops_at": 3}, {}),
        ({"stops_at": 4}, {}),
        ({"max_steps": 3}, {}),
        ({"max_steps": 4}, {}),
        ({"patience": 1}, {"patience": 2}),
        ({"patience": 1}, {"patience": 1}),
        ({"fails_at": 3}, {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 4}),
    ],
    ids=str,
)
def test_a_second_launch_ends_as_if_the_edited_script_had_run_from_the_start(trainer, tmp_path, first, second):
    launch = partial(disturbed, checkpoint=tmp_path / "saved", max_attempts=1)
    with suppress(MemoryError):
        launch(partial(edited_training, **first))
    wanted = edited_training(None, None, transformers.Trainer, **second)
    assert launch(partial(edited_training, **second)) == pytest.approx(wanted, abs=1e-6)


def test_the_former_best_checkpoint_is_rotated_out_only_after_a_commit():
    client, rotated = SimpleNamespace(tick=5, committed=lambda waits: 4), []
    rotation = Rotation(client)
    rotation.has_new_best()
    rotation.rotate(rotated.append, "once")
    rotation.catch_up()
    assert not rotated
    client.committed = lambda waits: 6
    rotation.catch_up()
    rotation.catch_up(at_end=True)
    assert rotated == ["once"]


def test_ranks_that_would_each_train_alone_are_refused(trainer):
    with pytest.raises(ValueError, match=r"has 2 ranks, but the TrainingArguments see 1, .* give use_cpu=True"):
        check(trainer(), None, 2)


@processes
@long
@pytest.mark.parametrize(
    ("module", "told"),
    [
        ("accelerate=None", "needs accelerate: pip install 'coxless[transformers]'"),
        ("accelerate=sys, transformers=version('4.56.2')", "4.57 and 5.x, and 4.56.2 is installed"),
        ("accelerate=sys, transformers=version('6.0.0.dev0')", "4.57 and 5.x, and 6.0.0.dev0 is installed"),
    ],
)
def test_a_missing_package_and_a_version_outside_the_range_are_named(module, told):
    code = (
        "import sys, types; version = lambda text: types.SimpleNamespace(__version__=text, __spec__=None); "
        f"sys.modules.update({module}); import coxless.integrations.transformers"
    )
    assert told in subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False).stderr


def test_a_checkpoint_that_a_kill_has_torn_is_passed_over(tmp_path):
    for step, text in {2: "{}", 9: "{}", 10: '{"global_step', 11: None}.items():
        (folder := tmp_path / f"checkpoint-{step}").mkdir()
        if text is not None:
            (folder / "trainer_state.json").write_text(text)
    assert last_whole(str(tmp_path)) == str(tmp_path / "checkpoint-9")


class Plain(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": super().forward(x).sum()}


def plain_trainer(kind, *callbacks, **arguments):
    torch.manual_seed(0)
    settings = {"max_steps": 3, "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"} | arguments
    args, rows = transformers.TrainingArguments(kind.__module__, **settings), [{"x": [1.0], "labels": 0}]
    return kind(Plain(1, 1), args, train_dataset=rows, eval_dataset=rows, callbacks=list(callbacks))


class AtEachStep(transformers.TrainerCallback):
    def __init__(self, call):
        self.call = call

    def on_step_end(self, args, state, control, **_):
        self.call(state.global_step)


def trains_a_probe_in_a_callback(kind, _fault):
    steps = []
    plain_trainer(kind, AtEachStep(lambda _: steps.append(plain_trainer(kind).train().global_step))).train()
    return steps


def has_other_signatures(kind, _fault):
    class Own(kind):
        def get_train_dataloader(self, *_):
            return super().get_train_dataloader()

        def _inner_training_loop(self, *arguments, **named):
            super()._inner_training_loop(*arguments, **named)

    trainer = plain_trainer(Own, AtEachStep(lambda step: trainer.get_train_dataloader(step)))
    return trainer.train(), trainer.state.global_step


def has_a_loop_without_callbacks(kind, _fault):
    return plain_trainer(type("Own", (kind,), {"_inner_training_loop": lambda *_, **__: "trained"})).train()


def loads_its_best_model_as_sentence_transformers_does(kind, fault, steps=3):
    class Own(kind):
        def _load_from_checkpoint(self, path):
            super()._load_from_checkpoint(path)

        def _load_best_model(self):
            self._load_from_checkpoint(self.state.best_model_checkpoint)

    best = {"metric_for_best_model": "loss", "greater_is_better": True, "load_best_model_at_end": True}
    callback = AtEachStep(lambda step: step == 3 and fault(step))
    trainer = plain_trainer(Own, callback, eval_strategy="epoch", save_strategy="epoch", max_steps=steps, **best)
    trainer.train()
    return trainer.state.global_step, trainer.state.best_global_step, trainer.model.weight.item()


@long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "script",
    [
        trains_a_probe_in_a_callback,
        has_other_signatures,
        has_a_loop_without_callbacks,
        loads_its_best_model_as_sentence_transformers_does,
    ],
)
def test_a_script_that_runs_with_the_stock_trainer_runs_beside_the_patches(tmp_path, monkeypatch, script):
    monkeypatch.chdir(tmp_path)
    wanted = script(transformers.Trainer, calm)
    assert disturbed(lambda _, fault: script(Trainer, fault), max_attempts=2) == wanted


class Batches:
    """A sized iterable, and no sequence."""

    def __init__(self, batches):
        self.batches = batches

    def __len__(self):
        return len(self.batches)

    def __iter__(self):
        return iter(self.batches)


class StatefulBatches(Batches):
    state_dict = load_state_dict = dict


@long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("container", [list, tuple, deque, Batches, StatefulBatches])
def test_batches_that_come_from_no_dataloader_train_as_with_the_stock_trainer(tmp_path, monkeypatch, caplog, container):
    def script(kind, fault):
        batches = container([{"x": torch.full((1, 1), each), "labels": torch.zeros(1)} for each in (1.0, 2.0)])
        own, weights = type("Own", (kind,), {"get_train_dataloader": lambda _: batches}), []
        for number, each in enumerate((own, kind)):
            trainer = plain_trainer(each, AtEachStep(lambda step, at=number: step == 2 and fault(at)))
            trainer.train()
            weights.append(trainer.model.weight.item())
        return weights

    monkeypatch.chdir(tmp_path)
    session._said.clear()
    wanted = script(transformers.Trainer, calm)
    assert disturbed(lambda _, fault: script(Trainer, fault), max_attempts=3) == wanted
    assert ("This training is not protected" in caplog.text) == (container is not Batches)
    assert "begins anew" not in caplog.text, "the second training keeps its savepoints"


@long
@pytest.mark.filterwarnings("ignore")
def test_a_finished_training_goes_on_with_a_subclass_that_loads_checkpoints_by_their_path_alone(tmp_path, monkeypatch):
    def script(_, fault, steps):
        return loads_its_best_model_as_sentence_transformers_does(Trainer, fault, steps)[:2]

    monkeypatch.chdir(tmp_path)
    for steps in (2, 3):
        assert disturbed(script, steps, fault=calm, checkpoint=tmp_path / "saved", max_attempts=1) == (steps, 1)
