"""Backups of the trained parameters, for a script that writes into them: one that swaps in an EMA, for example.

On the CPU a backup is a copy-on-write clone, so only a tensor that is written costs memory. That write moves the tensor
to another address, which a CUDA graph does not survive. So a device gets real copies, or only checksums.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coxless._internal.pytorch.private import address_of, lazy_clone, storage_id, version_of
from coxless._internal.trees.pieces import same_bits

_WORDS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
_LANES = 1021
"""The number of sums in a checksum. It is a prime, so that the rows of a matrix begin in different lanes."""


def copy_on_write(tensor: Tensor) -> Tensor | None:
    """Returns a clone that shares the tensor's memory until one of them is written, or None if that is not safe.

    It is safe only for a plain, dense CPU tensor whose memory is not mapped or shared with numpy or another process.
    """
    plain = tensor.detach()
    if type(plain) is not Tensor or not plain.is_cpu or plain.layout is not torch.strided or plain.is_quantized:
        return None
    if not plain.untyped_storage().resizable():  # numpy has its address
        return None
    try:
        return lazy_clone(plain)
    except RuntimeError:  # shared or mapped memory
        return None


def backup_of(tensor: Tensor) -> Tensor:
    """Returns a copy of a tensor: a copy-on-write clone if possible."""
    lazy = copy_on_write(tensor)
    return tensor.detach().clone() if lazy is None else lazy


def shares_memory(tensor: Tensor, backup: Tensor) -> bool:
    """Whether `tensor` still views the same memory as its copy-on-write clone `backup`, so that both are equal."""
    plain = type(backup) is Tensor and backup.is_cpu and backup.layout is torch.strided and tensor.is_cpu
    return plain and address_of(tensor) == address_of(backup) and _view_of(tensor) == _view_of(backup)


def _view_of(tensor: Tensor) -> object:
    return tensor.storage_offset(), tensor.shape, tensor.stride(), tensor.dtype


def differs(tensor: Tensor, backup: Tensor) -> bool:
    """Whether a tensor has other bits, another shape or another dtype than its backup."""
    return not shares_memory(tensor, backup) and not same_bits(tensor.detach(), backup)


def end_copy_on_write(tensors: Iterable[Tensor]) -> None:
    """Takes CPU tensors out of copy-on-write mode. Call it after their clones are dropped, so that nothing is copied.

    Otherwise the next write to a tensor would have to end that mode, which torch cannot do in a parallel kernel.
    """
    for tensor in tensors:
        if tensor.is_cpu and tensor.layout is torch.strided:
            tensor.data_ptr()


class _Checksum(NamedTuple):
    sums: Tensor
    version: int


class ParameterBackup:
    """A backup of parameter values, from which a failed step is rolled back."""

    def __init__(self, parameters: Iterable[Tensor], *, copies_on_device: bool) -> None:
        """Backs the parameters up now. Those on the CPU always get a copy, which is copy-on-write if possible.

        Without `copies_on_device`, those on a GPU get only a checksum, so a change to them cannot be undone. Wrapper
        subclasses, such as quantized weights, and dtypes of other than 2, 4 or 8 bytes are copied even then.
        """
        self._copies: list[tuple[Tensor, Tensor, Tensor]] = []  # the parameter, its memory, its backup
        self._checksums: list[tuple[Tensor, _Checksum]] = []
        for each in parameters:
            plain = each.detach()
            is_wrapper = hasattr(each, "__tensor_flatten__")  # such as a quantized weight, which has no integer view
            if each.is_cpu or copies_on_device or is_wrapper or each.itemsize not in _WORDS:
                self._copies.append((each, plain, backup_of(plain)))
            else:
                self._checksums.append((each, _Checksum(_lane_sums(plain), version_of(each))))

    def has_counted_writes(self) -> bool:
        """Whether torch's version counter shows a write to a parameter that was backed up by a checksum only.

        Does not synchronize with the GPU, but misses a write through `.data`.
        """
        return any(version_of(each) != checksum.version for each, checksum in self._checksums)

    def is_complete(self) -> bool:
        """Whether `restore` can undo all changes: each parameter has a copy, or still has the same checksum.

        Comparing the checksums waits for the GPU.
        """
        same = [(_lane_sums(each.detach()).to(then.device) == then).all() for each, (then, _) in self._checksums]
        return not same or bool(torch.stack([each.to(same[0].device) for each in same]).all())

    def has_changes(self) -> bool:
        """Whether a parameter differs from its copy, so that `restore` would write to it."""
        return any(differs(each, backup) for each, _, backup in self._copies)

    def restore(self) -> None:
        """Restores the changed parameters from their copies. Those that have only a checksum stay as they are."""
        for each, memory, backup in self._copies:
            if not differs(each, backup):
                continue
            if storage_id(each) == storage_id(memory) and _view_of(each) == _view_of(memory):
                each.detach().copy_(backup)
            else:  # the script has assigned `.data`, and both tensors may now belong to its EMA
                each.data = backup.clone()

    def put_into(self, state: dict[str, Any], parameters: Mapping[str, Tensor]) -> None:
        """Replaces each changed parameter in the state dict `state` by its backup copy.

        `parameters` maps the keys of `state` to the live parameters.
        """
        changed = {id(each): backup for each, _, backup in self._copies if differs(each, backup)}
        state.update({name: changed[id(each)] for name, each in parameters.items() if id(each) in changed})

    def release(self) -> None:
        """Drops the backup, so that the next write to a parameter does not trigger a copy-on-write."""
        held = [memory for _, memory, _ in self._copies]
        self._copies, self._checksums = [], []
        end_copy_on_write(held)


def _lane_sums(tensor: Tensor) -> Tensor:
    """Returns a checksum on the tensor's device: `_LANES` sums, to which the elements are added round-robin.

    The elements' bits are read as integers. It takes one pass. Unlike a single sum it also detects reordered weights,
    unless they have moved by multiples of `_LANES`.
    """
    words = tensor.reshape(-1).view(_WORDS.get(tensor.itemsize, torch.uint8))
    rows, rest = divmod(len(words), _LANES)
    sums = words[rest:].view(rows, _LANES).sum(0, dtype=torch.int64 if tensor.itemsize == 8 else torch.int32)
    sums[:rest] += words[:rest]
    return sums
