"""Trains with the Trainer of transformers, and saves all that a user could see of the result."""

import random

import torch
import transformers
from saboteur import BATCH, IS_PLAIN, OPTIONS, RANK, arrive, await_return, note, overflow, strike

if OPTIONS.get("group"):
    torch.distributed.init_process_group("gloo")
if IS_PLAIN:
    BASES = ()
else:
    from coxless.integrations.transformers import CrewMixin

    BASES = (CrewMixin,)

KIND, WORDS = OPTIONS.get("model", "gpt"), ["[PAD]", "[EOS]", *"abcdefghijklmn"]


class Watcher(transformers.TrainerCallback):
    """It has state, and does not export it."""

    def __init__(self):
        self.begun, self.ended, self.losses = 0, 0, []

    def on_train_begin(self, args, state, control, **_):
        arrive()

    def on_step_begin(self, args, state, control, **_):
        self.begun += 1
        await_return(state.global_step)

    def on_pre_optimizer_step(self, args, state, control, **_):
        strike("averaged", state.global_step)

    def on_step_end(self, args, state, control, **_):
        self.ended += 1
        strike("committed", state.global_step)
        note("update", step=state.global_step, device=args.device.type)

    def on_log(self, args, state, control, logs, **_):
        self.losses += [logs["loss"]] if "loss" in logs else []
        if state.is_world_process_zero:
            note("log", step=state.global_step, names=sorted(logs))


class Struck:
    def compute_loss(self, model, *arguments, **named):
        strike("forward" if model.training else "evaluation", self.state.global_step)
        result = super().compute_loss(model, *arguments, **named)
        if model.training:
            overflow(result, self.state.global_step)
        if OPTIONS.get("logs"):
            self.log({"first token": arguments[0]["input_ids"][:, 0].float().mean().item()})
        return result

    def _save_optimizer_and_scheduler(self, folder):
        strike("save", self.state.global_step)
        super()._save_optimizer_and_scheduler(folder)

    def save_model(self, folder=None, _internal_call=False):
        strike("no" if _internal_call else "save_model", 0)
        super().save_model(folder, _internal_call)


def samples(count, seed):
    draw = random.Random(seed)
    return [[draw.randrange(2, len(WORDS)) for _ in range(draw.randint(3, 8))] for _ in range(count)]


def padded(rows):
    longest = max(len(each["input_ids"]) for each in rows)
    tokens = torch.tensor([each["input_ids"] + [0] * (longest - len(each["input_ids"])) for each in rows])
    labels = tokens[:, 0] % 2 if KIND == "bert" else tokens.masked_fill(tokens == 0, -100)
    return {"input_ids": tokens, "attention_mask": (tokens > 0).long(), "labels": labels}


def accuracy(prediction):
    guessed, labels = prediction.predictions, prediction.label_ids
    return {"right": float((guessed == labels).sum()), "rows": len(labels)}


def model_of():
    transformers.set_seed(0)
    dropout = OPTIONS.get("dropout", 0.0)
    if KIND == "t5":
        sizes = {"d_model": 8, "d_ff": 8, "d_kv": 4, "num_layers": 1, "num_heads": 1, "decoder_start_token_id": 0}
        return transformers.T5ForConditionalGeneration(transformers.T5Config(vocab_size=16, dropout_rate=0.0, **sizes))
    if KIND == "bert":
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
        rates = {"hidden_dropout_prob": dropout, "attention_probs_dropout_prob": dropout}
        return transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=16, **sizes, **rates))
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, attention_dropout=dropout, **sizes))
    if KIND == "lora":
        import peft

        return peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))
    return model


def main():
    settings = {
        "use_cpu": not torch.cuda.is_available(),
        "bf16": False,
        "report_to": "none",
        "disable_tqdm": True,
        "num_train_epochs": 3,
        "per_device_train_batch_size": BATCH,
        "per_device_eval_batch_size": 3,
        "gradient_accumulation_steps": 2,
        "optim": "adamw_torch",
        "adam_epsilon": 1e-3,  # or a gradient that is 0 but for rounding would move its weight
        "learning_rate": 0.02,
        "max_grad_norm": 0.3,
        "warmup_steps": 3,
        "logging_steps": 1,
        "eval_strategy": "steps",
        "eval_steps": 4,
        "save_steps": 4,
        "save_total_limit": 2,
        "load_best_model_at_end": True,
        "metric_for_best_model": "loss",
        "include_num_input_tokens_seen": "non_padding",
    } | OPTIONS.get("arguments", {})
    callbacks = [watcher := Watcher(), transformers.EarlyStoppingCallback(OPTIONS.get("patience", 9))]
    named = {"callbacks": callbacks} | ({} if IS_PLAIN else {"crew_options": OPTIONS.get("crew", {})})
    train, test = samples(OPTIONS.get("samples", 53), 0), samples(11, 1)
    if KIND == "sft":
        import datasets
        import tokenizers
        import trl

        inner = tokenizers.Tokenizer(tokenizers.models.WordLevel({each: n for n, each in enumerate(WORDS)}, "[PAD]"))
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=inner, pad_token="[PAD]", eos_token="[EOS]")
        train, test = (datasets.Dataset.from_dict({"input_ids": each}) for each in (train, test))
        base, args, named["processing_class"] = trl.SFTTrainer, trl.SFTConfig("out", **settings), tokenizer
    else:
        train, test = ([{"input_ids": row} for row in each] for each in (train, test))
        kind = "Seq2Seq" * (KIND == "t5")
        base = getattr(transformers, f"{kind}Trainer")
        args = getattr(transformers, f"{kind}TrainingArguments")("out", **settings)
        named |= {"data_collator": padded, "compute_metrics": accuracy}
        named["preprocess_logits_for_metrics"] = lambda logits, _: (logits[0] if KIND == "t5" else logits).argmax(-1)
    trainer = type("Trainer", (Struck, *BASES, base), {})(
        model_of(), args=args, train_dataset=train, eval_dataset=test, **named
    )
    if "scale" in OPTIONS:
        trainer.accelerator.scaler._init_scale = OPTIONS["scale"]
    trainer.train(resume_from_checkpoint=OPTIONS.get("resume"))
    trainer.save_model("model")
    state, timings = trainer.state, ("runtime", "second", "flos", "_time")
    result = {
        "weights": {name: each.float().cpu() for name, each in trainer.model.state_dict().items()},
        "log": [{name: each[name] for name in each if not name.endswith(timings)} for each in state.log_history],
        "state": [state.global_step, state.epoch, state.best_metric, state.best_model_checkpoint],
        "scale": trainer.accelerator.scaler and trainer.accelerator.scaler.get_scale(),
        "callbacks": [watcher.begun, watcher.ended, watcher.losses, callbacks[1].early_stopping_patience_counter],
    }
    torch.save(result, f"result-{RANK}.pt")


if __name__ == "__main__":
    main()
