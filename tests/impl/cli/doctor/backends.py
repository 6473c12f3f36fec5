"""Backends for `coxless doctor --backend`, each with a defect."""

import os
import time
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import Tensor


class _Gloo:
    def __init__(self, store: Any, rank: int, size: int, timeout: timedelta) -> None:
        self._gloo = dist.ProcessGroupGloo(store, rank, size, timeout)
        self.broadcast = self._gloo.broadcast

    def allreduce(self, tensors: list[Tensor]) -> Any:
        return self._gloo.allreduce(tensors)


class Miscounting(_Gloo):
    """Large tensors lose a part."""

    def allreduce(self, tensors: list[Tensor]) -> Any:
        tensors[0][100_000:] = 0
        return super().allreduce(tensors)


class Brittle(_Gloo):
    """A peer that dies ends this process, too."""

    def allreduce(self, tensors: list[Tensor]) -> Any:
        work = super().allreduce(tensors)
        try:
            work.wait()
        except RuntimeError:
            print("the watchdog takes this process down", flush=True)
            os._exit(134)
        return work


def hanging(store: Any, rank: int, size: int, timeout: timedelta) -> None:
    time.sleep(3600)
