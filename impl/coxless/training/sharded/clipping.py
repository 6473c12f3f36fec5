"""Gradient clipping for a model under tensor parallelism."""

from collections.abc import Iterable

import torch
from torch import Tensor

from coxless._internal.pytorch.dtensors import is_dtensor, local


@torch.no_grad()  # type: ignore[untyped-decorator]  # torch's types are not followed
def clip_grad_norm_(parameters: Tensor | Iterable[Tensor], max_norm: float) -> Tensor:
    """Scales the gradients so that their 2-norm is at most `max_norm`, and returns the norm that they had.

    Unlike torch's function, it takes plain tensors together with DTensors on several device meshes, as tensor
    parallelism leaves them. Call it on all ranks, after `step.average()`.
    """
    parameters = [parameters] if isinstance(parameters, Tensor) else parameters
    by_mesh: dict[object, list[Tensor]] = {}
    for gradient in (each.grad for each in parameters if each.grad is not None):
        by_mesh.setdefault(getattr(gradient, "device_mesh", None), []).append(gradient)
    norms = [torch.nn.utils.get_total_norm(gradients) for gradients in by_mesh.values()] or [torch.zeros(())]
    whole = [(each.full_tensor() if is_dtensor(each) else each).to(norms[0].device) for each in norms]
    norm = torch.linalg.vector_norm(torch.stack(whole))
    factor = (max_norm / (norm + 1e-6)).clamp(max=1.0)
    for gradient in (each for gradients in by_mesh.values() for each in gradients):
        local(gradient).mul_(factor.to(gradient.device))
    return norm
