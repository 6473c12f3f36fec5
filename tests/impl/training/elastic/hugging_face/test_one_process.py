"""Without a launcher the ported script trains in one process. What cannot be resumed is refused with its way out."""

import logging
import subprocess
import sys
from collections import defaultdict, deque

import numpy as np
import pytest
import torch

pytest.importorskip("transformers", reason="transformers is not installed")
pytest.importorskip("peft", reason="peft is not installed")

import transformers

from coxless.integrations.transformers import Seq2SeqTrainer, Trainer, elastic
from coxless.integrations.transformers.requirements import check_private_api
from coxless.integrations.trees import decode, encode
from coxless.training.elastic.unwinding import TornSavepointError
from coxless.training.state.transfer import pack, unpack
from tests.impl.training.elastic.hugging_face import scripts

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # else accelerate changes the number of threads, and so the rounding


def arguments(kind=transformers.TrainingArguments, **more):
    return kind("out", **scripts.ARGUMENTS | {"max_steps": 2} | more)


def trainer(kind=Trainer, args=None, **named):
    return kind(scripts.tiny_gpt2(), args or arguments(), train_dataset=scripts.rows(8, 1), **named)


def test_plain_python_gives_the_weights_and_the_log_of_the_unmodified_script():
    options = scripts.BY_EPOCHS | scripts.BEST | {"samples": 6}
    expected, result = scripts.plain(**options), elastic(scripts.finetune)(Trainer, **options)
    torch.testing.assert_close(result.pop("weights"), expected.pop("weights"), rtol=0, atol=0)
    assert result == expected


def test_arguments_from_outside_of_the_function_work_in_one_process():
    args = arguments()
    assert elastic(lambda: trainer(args=args).train().global_step)() == 2


def test_a_subclass_of_the_original_may_come_before_or_after():
    class Theirs(transformers.Trainer):
        def compute_loss(self, *given, **named):
            return 0 * super().compute_loss(*given, **named)

    for bases in ((Trainer, Theirs), (Theirs, Trainer)):
        assert elastic(lambda kind: trainer(kind).train().training_loss)(type("Mine", bases, {})) == 0


def test_the_seq2seq_trainer_generates_in_its_evaluation():
    def train(kind):
        transformers.set_seed(0)
        config = transformers.T5Config(
            vocab_size=scripts.WORDS, d_model=8, d_kv=8, d_ff=8, num_layers=1, num_heads=1, decoder_start_token_id=0
        )
        args = arguments(transformers.Seq2SeqTrainingArguments, predict_with_generate=True, generation_max_length=4)
        made = kind(transformers.T5ForConditionalGeneration(config), args, train_dataset=scripts.rows(8, 1))
        return made.train().training_loss, made.predict(scripts.rows(2, 2)).predictions.tolist()

    assert elastic(train)(Seq2SeqTrainer) == train(transformers.Seq2SeqTrainer)


def test_a_trainer_is_made_and_used_inside_of_the_function():
    with pytest.raises(RuntimeError, match="Trainer is made outside of an elastic function"):
        trainer()
    returned = elastic(trainer)()
    for method in (returned.train, returned.evaluate, returned.save_model):
        with pytest.raises(RuntimeError, match="call it inside of that function"):
            method()


def test_a_second_training_in_one_function_is_refused():
    with pytest.raises(RuntimeError, match="give each training an elastic function of its own"):
        elastic(lambda: [trainer().train() for _ in range(2)])()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("deepspeed", "zero3.json"),
        ("fsdp", True),
        ("auto_find_batch_size", True),
        ("enable_jit_checkpoint", True),
        ("dataloader_in_order", False),
        ("optim", "galore_adamw_layerwise"),
    ],
)
def test_a_setting_that_cannot_be_resumed_is_named(name, value):
    def train():
        setattr(args := arguments(), name, value)  # DeepSpeed is not installed
        trainer(args=args)

    with pytest.raises(ValueError, match=f"{name}={value!r} does not work in an elastic function"):
        elastic(train)()


def test_a_changed_training_loop_is_refused_with_the_tested_versions():
    members = {name: each for name, each in vars(transformers.Trainer).items() if not name.startswith("__")}
    changed = type("Trainer", (), members | {"_run_epoch": lambda self, model: None})
    with pytest.raises(ImportError, match=r"has changed _run_epoch\(\)\. It is tested with transformers 5\.27"):
        check_private_api(changed)


@pytest.mark.processes
def test_a_missing_package_names_the_extra():
    code = "import sys; sys.modules['accelerate'] = None; import coxless.integrations.transformers"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "needs accelerate: pip install 'coxless[transformers]'" in ended.stderr


def test_an_attribute_that_cannot_be_carried_is_named_unless_the_class_leaves_it_out(caplog):
    class Averaging(transformers.TrainerCallback):
        not_carried = ("teacher",)

        def __init__(self):
            self.average, self.teacher, self.log = scripts.tiny_gpt2(), scripts.tiny_gpt2(), sys.__stdout__

    with caplog.at_level(logging.WARNING, "coxless"):
        elastic(lambda: trainer(callbacks=[Averaging()]).train())()
    told = [each.getMessage() for each in caplog.records if "not_carried" in each.getMessage()]
    assert [each.partition(":")[0] for each in told] == ["Averaging.average is not carried over a fault"]


def test_weights_that_are_written_behind_the_savepoints_back_are_noticed():
    class Decaying(Trainer):
        def training_step(self, model, *given):
            with torch.no_grad():
                next(model.parameters()).mul_(0.5)
            self._elastic_run._kept.state_dict()  # as after a fault

    with pytest.raises(TornSavepointError, match=r"'transformer\.wte\.weight' was written outside of the optimizer"):
        elastic(lambda: trainer(Decaying).train())()


def test_what_callbacks_keep_comes_back_with_its_types_and_in_its_containers():
    def metrics():
        return defaultdict(lambda: defaultdict(list))

    kept, live = {"metrics": metrics(), "last": deque([np.float32(1.5)], 3), "seen": {(1, "a")}}, {"metrics": metrics()}
    kept["metrics"]["train"]["loss"].append(2.0)
    known = live["metrics"]
    assert decode(unpack(*pack(encode(kept))), live=live) == kept
    assert (known["train"]["loss"], known["train"]["new"], known["eval"]["new"]) == ([2.0], [], [])
    assert (live["last"].maxlen, type(live["last"][0])) == (3, np.float32)
