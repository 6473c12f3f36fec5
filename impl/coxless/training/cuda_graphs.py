"""Refuses a CUDA graph of the backward pass that the script has captured itself.

Its replay runs no hook and sets no `.grad`. It writes into tensors that the trainer has dropped, so nothing would be
trained, or each rank would apply its own gradients. Graphs that go through autograd, and those of inference, are fine.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from coxless._internal.pytorch.cuda_graphs import own_graph_memory

_WAY_OUT = (
    "DataParallel cannot average the gradients of a CUDA graph that the script replays itself, and it steps the "
    'optimizer on its own. Use torch.compile(model, mode="reduce-overhead") or torch.cuda.make_graphed_callables'
)


def refuse_capture() -> None:
    """Raises RuntimeError if this thread's stream is being captured. Call it in a gradient hook."""
    if torch.cuda.is_current_stream_capturing():
        raise RuntimeError(f"the loop body captures its backward pass. {_WAY_OUT}")


def refuse_static_gradients(parameters: Sequence[Tensor]) -> None:
    """Raises RuntimeError if a gradient lies in the memory of such a graph. Call it before the first step."""
    held = [each.grad for each in parameters if each.is_cuda and each.grad is not None and not each.grad.is_sparse]
    pools = [pool for device in {each.device for each in held} for pool in own_graph_memory(device)]
    if any(each.data_ptr() in pool for each in held for pool in pools):
        raise RuntimeError(f"the gradients are outputs of a captured backward pass. {_WAY_OUT}")


def refuse_replays(device: torch.device) -> None:
    """Raises RuntimeError if the script has such a graph. Call it when a step has left no gradient on any rank."""
    if own_graph_memory(device):
        raise RuntimeError(f"no rank has a gradient. {_WAY_OUT}. To skip a batch on purpose, set step.weight = 0")
