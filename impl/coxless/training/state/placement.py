"""Which tensors of a state belong on the model's device. A checkpoint and Gloo give all of them back on the CPU.

Parameters, most buffers and the state of optimizers are copied into place. But a buffer that is None until the first
forward pass, a kept value, and what a registered object takes as it is, have no place yet.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

ON_DEVICE = "on_device"
"""The part of a state that lists them. A model on the CPU has none."""


def paths_on_device(tree: object) -> list[str]:
    """Where a tree has tensors that are not on the CPU."""
    paths: list[str] = []

    def note(path: str, tensor: Tensor) -> Tensor:
        if not tensor.is_cpu:
            paths.append(path)
        return tensor

    _mapped(tree, "", note)
    return paths


def moved(tree: Any, paths: list[str], device: torch.device) -> Any:
    """The tree with the tensors at these paths on a device. The given one stays as it is."""
    wanted = set(paths)
    return _mapped(tree, "", lambda path, tensor: tensor.to(device) if tensor.is_cpu and path in wanted else tensor)


def _mapped(node: Any, path: str, change: Callable[[str, Tensor], Tensor]) -> Any:
    """Only containers in which something has changed are new."""
    if isinstance(node, Tensor):
        return change(path, node)
    if not isinstance(node, Mapping | list | tuple):
        return node
    items = dict(node.items() if isinstance(node, Mapping) else enumerate(node))
    new = {key: _mapped(value, f"{path}[{key!r}]", change) for key, value in items.items()}
    if all(new[key] is value for key, value in items.items()):
        return node
    return new if isinstance(node, Mapping) else (list if isinstance(node, list) else tuple)(new.values())
