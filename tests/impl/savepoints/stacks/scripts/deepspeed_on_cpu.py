"""What DeepSpeed needs to run on CPUs with nothing compiled, and what its scripts share."""

import hashlib
import warnings

import deepspeed
import torch
from deepspeed.accelerator import get_accelerator
from torch import nn

warnings.simplefilter("ignore", FutureWarning)
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
get_accelerator().is_fp16_supported = lambda: True
get_accelerator().supported_dtypes = lambda: [torch.float32, torch.bfloat16, torch.float16]

PRECISIONS = {
    "fp32": {},
    "bf16": {"bf16": {"enabled": True}},
    "fp16": {"fp16": {"enabled": True, "initial_scale_power": 16, "loss_scale_window": 2, "hysteresis": 1}},
    "bf16+fp32": {"bf16": {"enabled": True}, "data_types": {"grad_accum_dtype": "fp32"}},
}


def config_of(name):
    """name: the stage, the precision and perhaps "offload", as in "3-bf16"."""
    stage, precision, *offload = name.split("-")
    zero = {"stage": int(stage), "reduce_bucket_size": 60, "allgather_bucket_size": 60, "sub_group_size": 20}
    zero |= {"stage3_param_persistence_threshold": 10, "stage3_gather_16bit_weights_on_model_save": True}
    zero |= {key: {"device": "cpu"} for key in ("offload_optimizer", "offload_param") if offload}
    common = {"train_micro_batch_size_per_gpu": 4, "gradient_clipping": 0.5, "zero_force_ds_cpu_optimizer": False}
    return common | PRECISIONS[precision] | {"zero_optimization": zero}


class Centered(nn.Module):
    """BatchNorm does not take 16-bit weights beside 32-bit buffers on a CPU."""

    def __init__(self, width):
        super().__init__()
        self.register_buffer("mean", torch.zeros(width))

    def forward(self, x):
        self.mean.lerp_(x.detach().mean(0).to(self.mean), 0.1 * self.training)
        return (x - self.mean.to(x)).tanh()


def network():
    """With buffers, draws, a frozen weight, and sizes that two ranks do not divide."""
    model = nn.Sequential(nn.Linear(5, 7), Centered(7), nn.Dropout(0.2), nn.Linear(7, 9), nn.Linear(9, 1))
    model[3].weight.requires_grad_(False)
    return model


def samples(count):
    x = torch.randn(count, 5, generator=torch.Generator().manual_seed(1))
    return [{"x": each, "labels": each.sum(0, keepdim=True)} for each in x]


def loss_of(model, x, labels):
    return nn.functional.mse_loss(model(x.to(next(model.parameters()).dtype)).float(), labels.float())


def weights_of(engine):
    with deepspeed.zero.GatheredParameters(list(engine.parameters())):
        return {name: each.clone() for name, each in engine.module.state_dict().items()}


def digest(value):
    return hashlib.sha256(repr(value).encode()).hexdigest()[:8]


def outcome(engine):
    """The weights, the master weights and the counters."""
    trained = [each for each in engine.parameters() if each.requires_grad]
    tensors = [*weights_of(engine).values(), *map(deepspeed.utils.safe_get_full_fp32_param, trained)]
    assert all(each.isfinite().all() for each in tensors if each is not None)
    numbers = digest([each.tolist() for each in tensors if each is not None])
    return f"{numbers} steps={engine.global_steps}/{engine.micro_steps} skipped={engine.skipped_steps}"
