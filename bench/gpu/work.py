"""The part of a step that all systems share."""

from collections.abc import Callable, Iterator

import torch
from torch import Tensor, nn

from bench.gpu.models import MODELS
from bench.gpu.orders import Place

Updates = Iterator[int]
"""Each `next` trains until an update is made, and returns how many ranks took part in it."""


class Work:
    """A rank's model, batch and optimizer."""

    def __init__(self, place: Place) -> None:
        self.place, self.device = place, torch.device(place.device)
        self.on_gpu = self.device.type == "cuda"
        if self.on_gpu:
            torch.cuda.set_device(place.rank % torch.cuda.device_count())
        torch.manual_seed(0)
        with self.device:
            self.model, self._loss = MODELS[place.model](place.size, place.tiny)
        self.trained = [each for each in self.model.parameters() if each.requires_grad]
        # With a third moment, two ranks with 40 GB of state have room for their gradients and buckets on one H200.
        self.optimizer = torch.optim.AdamW(self.trained, lr=1e-5, fused=True, amsgrad=place.model == "gpt-huge")
        self.clips = False
        """Whether a step clips its gradients. On `DataParallel` it then also reports its loss."""
        self.before_backward: Callable[[], object] = lambda: None
        self.mark: Callable[..., None] = lambda *_: None
        """Called before the forward pass, and after the clipping."""
        self.await_checkpoint: Callable[[], object] = lambda: None
        """Waits until the last checkpoint is on the disk. A system that saves replaces it."""

    def forward(self, model: nn.Module) -> Tensor:
        self.mark()
        with torch.autocast(self.device.type, torch.bfloat16, enabled=self.on_gpu):
            return self._loss(model)

    def backward(self, loss: Tensor) -> None:
        self.before_backward()
        loss.backward()

    def clip(self) -> None:
        if self.clips:
            nn.utils.clip_grad_norm_(self.trained, 1.0)
        self.mark()

    def synchronize(self) -> None:
        """Wait for the computation. A checkpoint's copies on another stream go on."""
        if self.on_gpu:
            torch.cuda.current_stream().synchronize()
