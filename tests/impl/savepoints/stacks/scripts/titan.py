"""torchtitan's Trainer with a tiny Llama in FSDP2, accumulation, and its own checkpoints."""

import os
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import torch
from tests.impl.savepoints.scripts.strike import RANK, finish, strike, track
from torch.distributed.fsdp import FSDPModule

os.environ.setdefault("LOCAL_RANK", str(RANK))


def run_on_cpus():
    """It knows only accelerators."""
    from torchtitan.tools import utils

    device = SimpleNamespace(**{name: getattr(torch.cpu, name) for name in torch.cpu.__all__})
    device.get_device_name, device.memory_stats = lambda _: "cpu", lambda _: {}
    device.get_device_properties = lambda _: SimpleNamespace(total_memory=1 << 30)
    device.reset_peak_memory_stats = device.empty_cache = lambda: None
    utils.device_type, utils.device_module = "cpu", device
    utils.get_local_device, utils.get_peak_flops = lambda: torch.device("cpu"), lambda _: 1e12
    sys.modules["torchtitan.distributed.minimal_async_ep.kernels"] = MagicMock()  # they need triton

    from torchtitan.distributed import utils as distributed
    from torchtitan.models import llama3
    from torchtitan.models.common.attention import ScaledDotProductAttention

    distributed.set_pg_timeouts = lambda **_: None
    llama3.get_attention_config = lambda _: ScaledDotProductAttention.Config()


def configuration():
    from torchtitan.models.llama3.config_registry import llama3_debugmodel

    config = llama3_debugmodel()
    del config.model_spec.model.layers[1:]
    config.hf_assets_path, config.dataloader.dataset_path = os.environ["ASSETS"], os.environ["DATA"]
    config.dump_folder, config.debug.seed = os.environ["OUTPUT"], 0
    config.parallelism.spmd_backend, config.training.disable_cuda_graphs = "partial_dtensor", True
    config.training.steps, config.training.seq_len = 12, 16
    config.training.local_batch_size, config.training.global_batch_size = 2, 8
    config.checkpoint.enable, config.checkpoint.interval = True, 7
    return config


run_on_cpus()
import torchtitan.trainer  # noqa: E402


class Trainer(torchtitan.trainer.Trainer):
    def should_continue_training(self):
        if "UNMODIFIED" not in os.environ:
            import coxless

            coxless.savepoint()
        return super().should_continue_training()

    def train_step(self, data_iterator):
        super().train_step(data_iterator)
        sums.append(sum(each.to_local().double().sum().item() for each in self.model_parts[0].parameters()))
        strike(self.step)


trainer, sums = Trainer(configuration()), []
for module in trainer.model_parts[0].modules():
    if isinstance(module, FSDPModule):
        module.set_force_sum_reduction_for_comms(True)  # Gloo has no PREMUL_SUM
track(trainer)
trainer.train()
trainer.close()
epoch = trainer.dataloader.dataset.state_dict()["epoch"]
finish(*trainer.model_parts, updates=len(sums), sums=sums, epoch=epoch, **trainer.state_dict())
torch.distributed.destroy_process_group()
