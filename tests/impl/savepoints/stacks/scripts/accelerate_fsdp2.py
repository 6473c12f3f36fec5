"""A Trainer that names neither coxless, FSDP2 nor bf16: those come from the command and its config file."""

import json
from pathlib import Path

import torch
import transformers
from accelerate.state import AcceleratorState, DistributedType, PartialState
from torch.distributed.fsdp import FSDPModule


def run_on_cpus():
    """Accelerate takes up FSDP only on accelerators."""
    usual = AcceleratorState.__init__

    def initialize(self, *arguments, fsdp_plugin=None, **named):
        usual(self, *arguments, fsdp_plugin=fsdp_plugin, **named)
        if fsdp_plugin is not None:
            self.distributed_type = PartialState._shared_state["distributed_type"] = DistributedType.FSDP
            self.fsdp_plugin = fsdp_plugin
            fsdp_plugin.set_mixed_precision(self.mixed_precision)

    AcceleratorState.__init__ = initialize


run_on_cpus()
arguments = transformers.TrainingArguments(
    "output", use_cpu=True, **json.loads(Path("settings.json").read_text()), dataloader_pin_memory=False
)
tokens = torch.randint(64, (40, 12), generator=torch.Generator().manual_seed(0))
model, kinds = transformers.AutoModelForCausalLM.from_pretrained("../model"), set()
model.model.layers[0].mlp.register_forward_hook(lambda layer, *_: kinds.add(layer.up_proj.weight.dtype))
trainer = transformers.Trainer(model, arguments, train_dataset=[{"input_ids": row, "labels": row} for row in tokens])
trainer.train()
assert isinstance(model, FSDPModule) and kinds == {torch.bfloat16}, (type(model), kinds)
trainer.save_model()
trainer.save_state()
torch.distributed.destroy_process_group()
