"""`litgpt pretrain` with a tiny model, in Fabric's FSDP1, on a stream of litdata with a worker."""

import json
import os
import sys
from contextlib import nullcontext

import torch
from litgpt import pretrain
from litgpt.utils import CLI
from tests.impl.savepoints.scripts.strike import RANK, finish, strike, track
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.fsdp._flat_param import FlatParamHandle

os.environ.setdefault("LOCAL_RANK", str(RANK))
torch.compiler.set_stance("force_eager")


def run_on_cpus():
    """Fabric refuses its own class on CPUs, and gives FSDP the number of a GPU."""
    wrap = FullyShardedDataParallel.__init__

    def on_cpu(self, *arguments, **named):
        wrap(self, *arguments, **named | {"device_id": torch.device("cpu")})

    FullyShardedDataParallel.__init__ = on_cpu
    pretrain.FSDPStrategy = type("OnCpus", (pretrain.FSDPStrategy,), {})
    torch.cpu.device_count = lambda: 2  # HYBRID_SHARD shards among so many
    FlatParamHandle.to_cpu = lambda _: nullcontext()  # it frees the gathered weights, and here has made no copy


def logged(fabric, metrics, step):
    log.append({name: float(metrics[name]) for name in ("loss", "val_loss", "epoch") if name in metrics})
    if "val_loss" in metrics:
        strike(step)


def tracked_fit(state, **others):
    track(state["model"], state["optimizer"], state["train_dataloader"])
    fit(state=state, **others)
    finish(state["model"], step_count=state["step_count"], epoch=int(log[-3]["epoch"]), log=log)


if __name__ == "__main__":
    run_on_cpus()
    log, fit, pretrain.fit, pretrain.L.Fabric.log_dict = [], pretrain.fit, tracked_fit, logged
    model = {"block_size": 16, "n_layer": 2, "n_embd": 16, "n_head": 2, "padded_vocab_size": 64}
    sys.argv[1:] = [
        *("tiny", f"--model_config={json.dumps(model)}", f"--out_dir={os.environ['OUTPUT']}", "--logger_name=csv"),
        *("--data=LitData", f"--data.data_path={os.environ['DATA']}", "--data.num_workers=1"),
        *("--devices=2", "--precision=32-true", "--eval.interval=4", "--eval.max_iters=2"),
        *("--train.micro_batch_size=2", "--train.global_batch_size=8", f"--train.max_tokens={12 * 8 * 16}"),
        *("--train.lr_warmup_steps=2", "--train.save_interval=7"),
    ]
    CLI(pretrain.setup)
    torch.distributed.destroy_process_group()
