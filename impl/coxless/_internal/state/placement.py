"""Which tensors of a state belong on the model's device. A checkpoint and Gloo give all of them back on the CPU.

Parameters, most buffers and the state of optimizers are copied into place. But a buffer that is None until the first
forward pass, a kept value, and what a registered object takes as it is, have no place yet.
"""

from typing import Any

import torch
from torch import Tensor

from coxless._internal.trees.mapping import mapped_with_paths
from coxless._internal.trees.subclasses import with_inner

ON_DEVICE = "on_device"
"""The part of a state that lists them. A model on the CPU has none."""


def paths_on_device(tree: object) -> list[str]:
    """Where a tree has tensors that are not on the CPU."""
    paths: list[str] = []

    def note(path: str, tensor: Tensor) -> Tensor:
        if not tensor.is_cpu:
            paths.append(path)
        return tensor

    mapped_with_paths(tree, note)
    return paths


def moved(tree: Any, paths: list[str], device: torch.device) -> Any:
    """The tree with the tensors at these paths on a device. The given one stays as it is."""
    wanted = set(paths)
    if not wanted:
        return tree

    def move(path: str, tensor: Tensor) -> Tensor:
        return with_inner(tensor, lambda each: each.to(device)) if tensor.is_cpu and path in wanted else tensor

    return mapped_with_paths(tree, move, keeps_frozen=True)
