"""The weights and optimizers of torchao and bitsandbytes, side by side."""

import hashlib

import bitsandbytes as bnb
import torch
from tests.impl.savepoints.scripts.strike import RANK, strike, track
from torch import nn
from torch.distributed.fsdp import fully_shard
from torchao import float8, optim, quantization
from torchao.prototype.quantized_training import int8_weight_only_quantized_training

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
names = ("8-bit moments", "4-bit moments", "trained int8", "frozen int8", "frozen nf4", "float8", "paged")
models = {name: nn.Sequential(nn.Linear(128, 64), nn.Tanh(), nn.Linear(64, 16)) for name in names}
quantization.quantize_(models["trained int8"], int8_weight_only_quantized_training())
quantization.quantize_(models["frozen int8"][0].requires_grad_(False), quantization.Int8WeightOnlyConfig())
models["frozen nf4"][0] = bnb.nn.Linear4bit(128, 64, quant_type="nf4").to("cpu")
config = float8.Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
fully_shard(float8.convert_to_float8_training(models["float8"], config=config))
fully_shard(models["8-bit moments"])


class Paged(bnb.optim.PagedAdamW32bit):
    """On a CPU the library makes no pages. This marks and lists them as on a GPU, and needs them as its kernels do."""

    def get_state_buffer(self, p, dtype=torch.float32):
        buffer = torch.zeros_like(p, dtype=dtype)
        buffer.is_paged = True
        self.page_mng.paged_tensors.append(buffer)
        return buffer

    def prefetch_state(self, p):
        assert all(self.state[p][key].is_paged for key in ("state1", "state2"))


kinds = (
    optim.AdamW8bit,
    optim.AdamW4bit,
    optim._AdamW,
    torch.optim.AdamW,
    bnb.optim.AdamW8bit,
    torch.optim.AdamW,
    Paged,
)
optimizers = {
    name: kind([each for each in models[name].parameters() if each.requires_grad], lr=0.01)
    for name, kind in zip(names, kinds, strict=True)
}
torch.manual_seed(RANK)
losses = {name: [] for name in names}
for step in track(models, optimizers).range(10):
    for name, model in models.items():
        optimizers[name].zero_grad()
        loss = model(torch.randn(16, 128)).square().mean()
        loss.backward()
        optimizers[name].step()
        losses[name].append(loss.item())
    float8.precompute_float8_dynamic_scale_for_fsdp(models["float8"])
    strike(step)

assert torch.tensor(list(losses.values())).isfinite().all()
digests = {name: hashlib.sha256(repr(each).encode()).hexdigest()[:8] for name, each in losses.items()}
print("result", digests, "pages", len(optimizers["paged"].page_mng.paged_tensors))
torch.distributed.destroy_process_group()
