"""distilgpt2 learns, with LoRA, to write like the documentation of Python.

    coxless run --ranks 3 examples/finetune/train.py --folder out/finetune/mine

It is an ordinary transformers script, except for the marked line. Kill a rank while it runs.
"""

import argparse
from pydoc_data.topics import topics
from typing import Any

from coxless.integrations.transformers import CrewTrainer as Trainer  # changed: not that of transformers

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback, TrainingArguments, set_seed

CONTEXT = 48  # tokens in a sample
HELD_OUT = 8  # samples


def read(model: str) -> tuple[list[dict[str, torch.Tensor]], list[dict[str, torch.Tensor]]]:
    """Return training and evaluation samples of Python's built-in help text, tokenized for the named `model`."""
    tokenizer = AutoTokenizer.from_pretrained(model, model_max_length=10**6)  # the text is cut into samples below
    paragraphs = list(dict.fromkeys("\n\n".join(topics.values()).split("\n\n")))  # some topics contain others
    tokens = [
        token for each in tokenizer([" ".join(each.split()) + "\n" for each in paragraphs]).input_ids for token in each
    ]
    samples = [{"input_ids": row, "labels": row} for row in torch.tensor(tokens).unfold(0, CONTEXT, CONTEXT)]
    apart = len(samples) // HELD_OUT
    return [each for number, each in enumerate(samples) if number % apart], samples[::apart][:HELD_OUT]


class Report(TrainerCallback):  # type: ignore[misc]
    """Prints a line for each update and each evaluation."""

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        """Print the training loss or the evaluation loss in `logs`, on the rank that writes."""
        for name, words in (("loss", "loss"), ("eval_loss", "held-out loss")):
            if name in logs and state.is_world_process_zero:
                print(f"update {state.global_step}: {words} {logs[name]:.4f}", flush=True)


def main(options: argparse.Namespace, samples: list[Any], held_out: list[Any]) -> None:
    """Fine-tune a language model with LoRA on `samples`, and save the best adapter and the training log."""
    set_seed(0)
    lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, lora_dropout=0.05, fan_in_fan_out=True)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(options.model), lora)
    arguments = TrainingArguments(
        options.folder,
        use_cpu=not torch.cuda.is_available(),
        max_steps=options.updates,
        per_device_train_batch_size=2,
        learning_rate=2e-3,
        logging_steps=1,
        eval_on_start=True,
        eval_strategy="steps",
        eval_steps=options.every,
        save_steps=options.every,
        save_total_limit=2,
        load_best_model_at_end=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=samples, eval_dataset=held_out, callbacks=[Report()])
    trainer.train()
    trainer.save_model()
    trainer.save_state()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", required=True, help="for checkpoints, the adapter and the log")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder")
    parser.add_argument("--updates", type=int, default=48)
    parser.add_argument("--every", type=int, default=8, help="updates between two evaluations and checkpoints")
    given = parser.parse_args()
    main(given, *read(given.model))
