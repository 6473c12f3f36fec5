"""Trainers of TRL and sentence-transformers, with tiny models. Nothing here knows of coxless."""

import os
import random

import tokenizers
import transformers
from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import CoSENTLoss
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

WORDS = ["[PAD]", "[EOS]", *"abcdefghijklmn"]
OPTIONS = {
    "use_cpu": True,
    "bf16": False,
    "report_to": "none",
    "num_train_epochs": 2,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 0.01,
    "logging_steps": 4,
    "save_steps": 5,
}


def tokenizer():
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel({each: n for n, each in enumerate(WORDS)}, "[PAD]"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=inner, pad_token="[PAD]", eos_token="[EOS]")


def sentences(seed):
    draw = random.Random(seed)
    return [" " + " ".join(draw.choices(WORDS[2:], k=draw.randint(3, 7))) for _ in range(34)]


def gpt2():
    transformers.set_seed(0)
    sizes = {"vocab_size": len(WORDS), "n_positions": 32, "n_embd": 8, "n_layer": 1, "n_head": 1}
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=1, eos_token_id=1))


def sft(callbacks):
    """It sums its metrics in attributes between two lines of the log."""
    data, args = Dataset.from_dict({"text": sentences(0)}), SFTConfig("out", **OPTIONS)
    return SFTTrainer(gpt2(), args, train_dataset=data, processing_class=tokenizer(), callbacks=callbacks)


def dpo(callbacks):
    """A callback writes its reference model, which no optimizer has."""
    data = Dataset.from_dict({"prompt": sentences(0), "chosen": sentences(1), "rejected": sentences(2)})
    args = DPOConfig("out", **OPTIONS, sync_ref_model=True, ref_model_sync_steps=2)
    return DPOTrainer(gpt2(), gpt2(), args=args, train_dataset=data, processing_class=tokenizer(), callbacks=callbacks)


def sentence_transformers(callbacks):
    """Its own sampler makes the batches. Under DDP it refuses a loss that has parameters."""
    transformers.set_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    for part in transformers.BertModel(transformers.BertConfig(vocab_size=len(WORDS), **sizes)), tokenizer():
        part.save_pretrained(folder := f"bert{os.environ['RANK']}")
    model = SentenceTransformer(folder, device="cpu")
    data = Dataset.from_dict({"a": sentences(0), "b": sentences(1), "label": [each % 3 for each in range(34)]})
    more = {"batch_sampler": "no_duplicates", "ddp_find_unused_parameters": True}
    args = SentenceTransformerTrainingArguments("out", **OPTIONS, **more)
    return SentenceTransformerTrainer(model, args, data, loss=CoSENTLoss(model), callbacks=callbacks)
