"""One script for transformers' Trainer, with many options. `plain` runs it unmodified, and `ported` with coxless."""

import functools
import hashlib
import logging
import multiprocessing
import os
import random
import shutil
import sys
from importlib import import_module
from pathlib import Path

import numpy as np
import torch
import transformers
from safetensors.torch import load_file
from torch.utils.data import IterableDataset
from transformers import EarlyStoppingCallback, GPT2Config, GPT2LMHeadModel, TrainerCallback, TrainingArguments

from coxless.integrations.transformers import Trainer, protect
from coxless_traces.testkit import reached

PRELOAD = [
    "transformers.trainer",
    "transformers.models.gpt2.modeling_gpt2",
    "coxless.savepoints.trainers.transformers.trainer",
]
WORDS, LENGTH = 16, 6
TIMINGS = ("runtime", "per_second", "preparation_time")


def rows(count, seed):
    tokens = torch.randint(WORDS, (count, LENGTH), generator=torch.Generator().manual_seed(seed))
    return [{"input_ids": row, "labels": row} for row in tokens]


def tiny_gpt2(dropout=0.1, *, lora=False):
    transformers.set_seed(0)
    rates = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    sizes = {"vocab_size": WORDS, "n_positions": LENGTH, "n_embd": 8, "n_layer": 1, "n_head": 1}
    model = GPT2LMHeadModel(GPT2Config(**sizes, **rates, bos_token_id=0, eos_token_id=0))
    if lora:
        import peft

        config = peft.LoraConfig(task_type="CAUSAL_LM", r=2, lora_dropout=dropout, fan_in_fan_out=True)
        model = peft.get_peft_model(model, config)
    return model


def noisy_collator(features):
    """Draws from the generator that dropout draws from, as a collator for masked language models does."""
    batch = transformers.default_data_collator(features)
    masked = torch.rand(batch["input_ids"].shape) < 0.2
    return batch | {"input_ids": batch["input_ids"].masked_fill(masked, random.randrange(WORDS))}


class Stream(IterableDataset):
    def __init__(self, count):
        self.rows, self.epoch = rows(count, 1), 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(random.Random(self.epoch).sample(self.rows, len(self.rows)))


class Places(TrainerCallback):
    """Names the places at which a test may kill."""

    def on_step_begin(self, args, state, control, **_):
        reached("stepping", state.global_step)

    def on_substep_end(self, args, state, control, **_):
        reached("training", state.global_step)

    def on_prediction_step(self, args, state, control, **_):
        reached("evaluating", state.global_step)

    def on_train_end(self, args, state, control, **_):
        reached("best_loaded")


class BarrierAtEnd(TrainerCallback):
    """Orders a kill at `best_loaded` before rank 0's `save_model`."""

    def on_train_end(self, args, state, control, **_):
        torch.distributed.barrier()


class Meddler(TrainerCallback):
    """Has state of its own on each rank, reads gradients, makes a collective, and writes weights through `.data`."""

    def __init__(self):
        self.gradients, self.epochs, self.seen = [], 0, {}

    def on_epoch_begin(self, args, state, control, **_):
        self.epochs += 1

    def on_optimizer_step(self, args, state, control, model, **_):
        self.gradients.append(next(each for each in model.parameters() if each.requires_grad).grad.sum().item())

    def on_step_end(self, args, state, control, model, **_):
        for parameter in model.parameters():
            parameter.data.mul_(0.99)
        drawn = torch.rand(1) + args.process_index
        self.seen[state.global_step] = drawn.item()
        torch.distributed.all_reduce(drawn)


class HoursApart(TrainerCallback):
    """Checkpoints are rotated by their age only if they are more than a second apart."""

    def on_save(self, args, state, control, **_):
        if state.is_world_process_zero:
            os.utime(f"out/checkpoint-{state.global_step}", (3600 * state.global_step,) * 2)


class Unfreezes(TrainerCallback):
    """DDP does not average a parameter that was frozen when it was made, so the ranks part."""

    def on_epoch_begin(self, args, state, control, model, optimizer, **_):
        if state.epoch == 1:
            optimizer.add_param_group({"params": [model.transformer.wpe.weight.requires_grad_()], "lr": 0.1})


def with_frozen_positions(trainer):
    trainer.model.transformer.wpe.weight.requires_grad_(False)


def with_a_plain_loader(base):
    class Plain(base):
        """Unlike those of Accelerate, its loader draws from the global generator in `iter`."""

        def get_train_dataloader(self):
            return torch.utils.data.DataLoader(self.train_dataset, 4, shuffle=True, collate_fn=self.data_collator)

    return Plain


def counting(base):
    class Counting(base):
        """A user's subclass, with state and with lines that only rank 0 logs."""

        tokens = 0

        def compute_loss(self, model, inputs, *arguments, **named):
            self.tokens += int(inputs["input_ids"].sum())
            return super().compute_loss(model, inputs, *arguments, **named)

        def log(self, logs, *arguments):
            super().log(logs, *arguments)
            if self.is_world_process_zero():
                super().log({"tokens": self.tokens})

    return Counting


def with_a_mean_as_loss(base):
    class Mean(base):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            outputs = model(**inputs)
            return (outputs.loss, outputs) if return_outputs else outputs.loss

    return Mean


class Masker:
    """A collator with a generator of its own, which the evaluation draws from, too."""

    def __init__(self):
        self.random = np.random.default_rng(0)

    def __call__(self, features):
        batch = transformers.default_data_collator(features)
        return batch | {"input_ids": batch["input_ids"].roll(int(self.random.integers(LENGTH)), 1)}


class Counted:
    """A `compute_metrics` for `batch_eval_metrics`, which sums over the batches."""

    rows = 0

    def __call__(self, prediction, compute_result):
        self.rows += len(prediction.label_ids)
        reached("summed", self.rows)
        return {"rows": vars(self).pop("rows")} if compute_result else None


def with_summing_metrics(trainer):
    trainer.compute_metrics = Counted()


class Schedule(TrainerCallback):
    """Changes plain attributes of layers, the config and the arguments, each once."""

    def on_step_end(self, args, state, control, model, **_):
        for layer in model.modules():
            if state.global_step == 1 and isinstance(layer, torch.nn.Dropout):
                layer.p += 0.2
            if state.global_step == 2 and isinstance(getattr(layer, "scaling", None), dict):
                layer.scaling["default"] *= 2
        if state.global_step == 2:
            model.config.summary_first_dropout = args.max_grad_norm = 0.25


def with_scaler(trainer):
    """Accelerate makes a scaler only for a GPU. The first updates overflow with this scale, and are skipped."""
    accelerator = trainer.accelerator
    accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**18, growth_interval=2)
    accelerator.native_amp, accelerator.state._mixed_precision = True, "fp16"


def with_batch_norm(trainer):
    """Its buffers differ between the ranks, and the evaluation reads them."""
    trainer.model.transformer.ln_f = torch.nn.BatchNorm1d(LENGTH)


ARGUMENTS = {
    "use_cpu": True,
    "num_train_epochs": 2,
    "per_device_train_batch_size": 2,
    "per_device_eval_batch_size": 4,
    "gradient_accumulation_steps": 2,
    "learning_rate": 0.05,
    "logging_steps": 2,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
}
BEST = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "save_total_limit": 1}
BY_STEPS = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}
BY_EPOCHS = {"eval_strategy": "epoch", "save_strategy": "epoch", "logging_strategy": "epoch"}


def finetune(
    base,
    *,
    samples=18,
    dropout=0.1,
    lora=False,
    stream=False,
    collator=None,
    callbacks=(),
    subclass=lambda base: base,
    prepare=lambda trainer: None,
    before=False,
    merge=False,
    resume=None,
    **arguments,
):
    """18 samples are 5 batches for each of 2 ranks, so the last of an epoch's 3 updates is incomplete."""
    multiprocessing.set_forkserver_preload([__name__])  # or each loader worker imports transformers
    model = tiny_gpt2(dropout, lora=lora)
    args = TrainingArguments("out", **ARGUMENTS | arguments)
    data, held_out = Stream(samples) if stream else rows(samples, 1), rows(6, 2)
    callbacks = [Places(), *(make() for make in callbacks)]
    trainer = subclass(base)(model, args, collator, data, held_out, callbacks=callbacks)
    prepare(trainer)
    result = {}
    if before:
        result["before"] = timeless(trainer.evaluate()), float(trainer.predict(held_out).predictions.sum())
        trainer.save_model("out/first")
    output = trainer.train(resume)
    trainer.save_model("out/final")
    result |= {
        "output": [output.global_step, output.training_loss, timeless(output.metrics)],
        "weights": {name: each.detach().clone() for name, each in model.named_parameters()},
        "after": timeless(trainer.evaluate()),
        "log": [timeless(line) for line in trainer.state.log_history],
        "best": [trainer.state.best_model_checkpoint, trainer.state.best_metric],
        "callbacks": [vars(each) for each in callbacks],
        "config": model.config.summary_first_dropout,
    }
    reached("end")
    if merge:  # this writes the weights in place
        result["merged"] = model.merge_and_unload().transformer.h[0].attn.c_attn.weight.detach().clone()
        reached("merged")
    return result


def in_folds(base, **options):
    """The second fold is longer. Its Trainer then trains once more, for longer still."""
    results = []
    for fold in range(2):
        args = TrainingArguments(f"out/{fold}", **ARGUMENTS | BY_STEPS | BEST | options, max_steps=3 + 2 * fold)
        trainer = base(tiny_gpt2(), args, None, rows(18, fold), rows(6, 2), callbacks=[Places()])
        results.append([trainer.train().training_loss, timeless(trainer.evaluate())])
    args.max_steps, args.output_dir = 7, "out/again"
    results.append([trainer.train().training_loss, list(map(timeless, trainer.state.log_history))])
    weights = {name: each.detach().clone() for name, each in trainer.model.named_parameters()}
    return {"folds": results, "weights": weights}


def timeless(metrics):
    return {
        name: repr(value) if value != value else value for name, value in metrics.items() if not name.endswith(TIMINGS)
    }


def plain(*, main=finetune, **options):
    return main(transformers.Trainer, **options)


def print_warnings():
    (handler := logging.StreamHandler(sys.stdout)).setFormatter(logging.Formatter("warning: %(message)s"))
    logging.getLogger("coxless.savepoints.rank").addHandler(handler)


def of_a_library(name, *, protected):
    """`protect` is what `coxless run --savepoints` calls."""
    if protected:
        print_warnings()
        protect()
    trainer = getattr(import_module("tests.impl.savepoints.trainers.libraries"), name)([Places()])
    trainer.train()
    weights = [each.tolist() for group in trainer.optimizer.param_groups for each in group["params"]]
    return [timeless(line) for line in trainer.state.log_history], weights


def sharded(*, protected):
    """Accelerate shards only on a GPU, and transformers does it anywhere."""
    transformers.set_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=WORDS, attention_dropout=0.1, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder := f"llama{os.environ['RANK']}")
    layout = import_module("transformers.distributed").DistributedConfig(fsdp_size=2)
    model = transformers.LlamaForCausalLM.from_pretrained(folder, distributed_config=layout)
    args = TrainingArguments("out", **ARGUMENTS, eval_strategy="steps", eval_steps=2)
    kind = Trainer if protected else transformers.Trainer
    (trainer := kind(model, args, None, rows(18, 1), rows(6, 2), callbacks=[Places()])).train()
    shards = [each.to_local().tolist() for group in trainer.optimizer.param_groups for each in group["params"]]
    return [timeless(line) for line in trainer.state.log_history], shards


def ported(*, main=finetune, **options):
    print_warnings()
    return main(Trainer, **options)


def ported_with_places_in_saving(**options):
    """With places in the middle of writing a checkpoint, and of deleting one."""
    save, remove = torch.save, shutil.rmtree

    def saving(value, path, **named):
        if str(path).endswith("optimizer.pt"):
            Path(path).write_bytes(b"half of it")
            reached("saving", step_of(Path(path).parent))
        save(value, path, **named)

    def removing(path, **named):
        if Path(path).name.startswith("checkpoint-"):
            Path(path, "model.safetensors").unlink(missing_ok=True)
            reached("rotating", step_of(path))
        remove(path, **named)

    torch.save, shutil.rmtree = saving, removing
    return ported(**options)


def step_of(folder):
    return int(os.fspath(folder).rpartition("-")[2])


def files(folder):
    """All that was saved: weights by a digest, and the rest by name."""

    def digest(path):
        tensors = load_file(path)
        return hashlib.sha256(b"".join(tensors[name].numpy().tobytes() for name in sorted(tensors))).hexdigest()

    found = sorted(each for each in (folder / "out").rglob("*") if each.is_file())
    return {str(each.relative_to(folder)): digest(each) if each.suffix == ".safetensors" else "" for each in found}


patient = functools.partial(EarlyStoppingCallback, early_stopping_patience=2, early_stopping_threshold=10.0)
