"""The data, the model and the output that the programs share.

All random numbers are uniform or permutations, which torch draws alike on every CPU. Those of `nn.Dropout` are not.
"""

import json
import os
from pathlib import Path

import torch
from torch import nn

SAMPLES, BATCH, EPOCHS = 32, 4, 3
"""On two ranks an epoch has four updates."""
X = torch.linspace(-9, 9, 3 * SAMPLES).reshape(SAMPLES, 3).sin()
SAVING = {"every": 2, "keep": 99}
"""Where a folder is given: a checkpoint after each update, so that `capture.py` can choose one."""


class Model(nn.Module):
    def __init__(self, *, batch_norm: bool = True) -> None:
        super().__init__()
        torch.manual_seed(0)
        # Before a batch norm the gradient of a bias is only rounding error, which Adam would blow up.
        self.first = nn.Linear(3, 4, bias=False)
        self.norm = nn.BatchNorm1d(4) if batch_norm else nn.Identity()
        self.last = nn.Linear(4, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.norm(self.first(x)).tanh() * (0.5 + torch.rand(len(x), 4))
        loss = (self.last(hidden) - x.sum(1, keepdim=True)).square().mean()
        # To a file, since a variable would be restored with the checkpoint.
        losses = Path(f"losses{os.environ['RANK']}.txt")
        with losses.open("a") as file:
            print(loss.item(), file=file)
        if len(losses.read_text().split()) > float(os.environ.get("FAIL_AFTER", "inf")):
            raise RuntimeError("the job ends here, and leaves a checkpoint")
        return loss


def optimizer_of(model: nn.Module) -> tuple[torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]:
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def finish(weights: dict[str, torch.Tensor], **values: float) -> None:
    """Write the final weights of this rank, and the values that the program has carried along."""
    final = {name: tensor.tolist() for name, tensor in weights.items()} | values
    Path(f"final{os.environ['RANK']}.json").write_text(json.dumps(final))
