"""Restores a module's buffer."""

import torch
from torch import Tensor, nn

from coxless._internal.pytorch.private import buffers_of
from coxless._internal.trees.pieces import same_bits
from coxless._internal.trees.subclasses import copy_inner, has_inner, with_inner


def put_buffer(model: nn.Module, module: nn.Module, name: str, value: Tensor) -> None:
    """Gives a buffer of a module of the model this value: in place where it fits and where it is another one.

    A constant is so never written to. Where the buffer has to be another tensor, it is so for every module that
    shares it.
    """
    buffer = buffers_of(module)[name]
    if buffer is None:
        buffers_of(module)[name] = with_inner(value, Tensor.clone)
    elif has_inner(buffer) and (same_bits(buffer, value) or copy_inner(buffer, value)):
        pass
    elif has_inner(value) or buffer.shape != value.shape or buffer.dtype != value.dtype or not _writable(buffer):
        new = with_inner(value, lambda each: each.to(buffer.device, copy=True))
        for sharing in list(model.modules()):
            buffers_of(sharing).update({own: new for own, held in buffers_of(sharing).items() if held is buffer})
    elif not same_bits(buffer, value):
        with torch.no_grad():
            buffer.copy_(value)


def _writable(tensor: Tensor) -> bool:
    """Whether a tensor can be written to.

    It cannot after `expand`, where several elements are one number in memory. Nor can a tensor that was made in
    `inference_mode`, such as a table that an evaluation needed first.
    """
    repeats = any(stride == 0 and size > 1 for stride, size in zip(tensor.stride(), tensor.shape, strict=True))
    return not repeats and not tensor.is_inference()
