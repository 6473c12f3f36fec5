"""The model and the data that all stacks train: 5 epochs of 6 steps."""

import os

import torch
from torch import nn

EPOCHS, GLOBAL_BATCH, WIDTH = 5, 8, 64
STEPS_WITH_DROPOUT = 11
"""The later steps draw nothing, so that another number of ranks changes only their rounding."""


def device():
    """The kind of device. It is "cpu" only to try a script where there is no GPU."""
    return os.environ.get("DEVICE", "cuda")


def gpu_of(local_rank):
    shared = os.environ.get("SHARED_GPUS")
    return local_rank % int(shared) if shared else local_rank


def set_up():
    if "SHARED_GPUS" in os.environ:  # NCCL refuses two ranks of one host on one GPU. Between hosts it uses sockets.
        os.environ["NCCL_HOSTID"] = f"host-of-rank-{os.environ['RANK']}"
    if device() == "cuda":
        torch.cuda.set_device(gpu_of(int(os.environ["LOCAL_RANK"])))
    torch.manual_seed(0)
    torch.cuda.manual_seed_all(int(os.environ["RANK"]))


def batch_size():
    return GLOBAL_BATCH // int(os.environ["WORLD_SIZE"])


def samples():
    return torch.randn(6 * GLOBAL_BATCH, WIDTH, generator=torch.Generator().manual_seed(1))


class Autoencoder(nn.Module):
    """Returns its loss. The layers may lie on two devices, and two ranks do not divide the first."""

    def __init__(self):
        super().__init__()
        with torch.random.fork_rng([]):
            torch.default_generator.manual_seed(2)
            self.encoder, self.decoder = nn.Linear(WIDTH, 129), nn.Linear(129, WIDTH)

    def forward(self, x, step):
        drops = step < STEPS_WITH_DROPOUT
        hidden = self.encoder(nn.functional.dropout(x, 0.1, drops)).tanh()
        output = self.decoder(nn.functional.dropout(hidden.to(self.decoder.weight.device), 0.1, drops))
        return nn.functional.mse_loss(output.float(), x.to(output.device).float())


def learned(model):
    """How far each weight has moved. In float64 the difference keeps all bits."""

    def flat(module):
        whole = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in module.parameters()]
        return torch.cat([each.detach().cpu().double().flatten() for each in whole])

    return flat(model) - flat(Autoencoder())


def devices_in_use():
    """Those on which this process has a context."""
    return [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)]


def summary(models):
    """What a run with faults has to reproduce."""
    return {
        "learned": {name: learned(model) for name, model in models.items()},
        "contexts": devices_in_use(),
        "next draws": [torch.rand(2, device=f"cuda:{index}").cpu() for index in devices_in_use()],
    }
