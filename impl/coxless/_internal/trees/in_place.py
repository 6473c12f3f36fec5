"""Writes saved contents into a tensor that the script may hold."""

import ctypes
import os

import torch
from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.pieces import same_bits
from coxless._internal.trees.subclasses import copy_inner, has_inner


def overwrite(tensor: Tensor, saved: Tensor) -> bool:
    """Give `tensor` the contents of `saved` in place, so that its views see them too. Return whether they differed.

    It gets new memory if its own has another shape or dtype, or is read-only. Its version counter stays.
    """
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        if has_inner(tensor) or has_inner(saved):
            if (differs := not same_bits(tensor, saved)) and not copy_inner(tensor, saved):
                raise RuntimeError(f"a {type(saved).__name__} does not fit into this {type(tensor).__name__}")
            return differs
        target, source = local(tensor).data, local(saved)
        if same_bits(target, source):
            return False
        once = tuple(slice(None if stride else 1) for stride in target.stride())  # after `expand`
        fits = (target.shape, target.dtype) == (source.shape, source.dtype)
        if fits and not _is_read_only(target) and (all(target.stride()) or _repeats(source, once)):
            target[once] = source[once]
        else:
            tensor.data = saved.to(tensor.device, copy=True)
    return True


def _repeats(tensor: Tensor, part: tuple[slice, ...]) -> bool:
    """Whether `tensor` equals the expansion of `tensor[part]`."""
    return same_bits(tensor[part].expand_as(tensor), tensor)


def _is_read_only(tensor: Tensor) -> bool:
    """Whether a write would raise SIGSEGV, as in a file that numpy has mapped with `mmap_mode="r"`."""
    if not (tensor.is_cpu and storage_of(tensor)) or tensor.untyped_storage().resizable():
        return False
    # The kernel writes the first byte back, and reports a fault as an error.
    byte, (reader, writer) = (ctypes.c_ubyte * 1).from_address(tensor.data_ptr()), os.pipe()
    try:
        os.write(writer, byte)
        os.readv(reader, [byte])
    except OSError:
        return True
    finally:
        os.close(reader)
        os.close(writer)
    return False
