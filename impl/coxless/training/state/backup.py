"""Backups of the trained parameters, for a script that writes into them: one that swaps in an EMA, for example.

On the CPU a large tensor's backup is a copy-on-write clone, so it costs memory only if it is written. That write moves
the tensor to another address, which a CUDA graph does not survive. So a device gets real copies, or only checksums.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from coxless._internal.identity import Identities
from coxless._internal.pytorch.private import address_of, lazy_clone, storage_id, write_count
from coxless._internal.trees.mapping import copy_of
from coxless._internal.trees.pieces import same_bits
from coxless.launcher.host_memory import room
from coxless.training.state.flat_groups import FlatGroup, flat_groups

DEVICE_WEIGHTS = 64 << 20
"""In bytes. If the tensors of a backup on a GPU are larger in total, they are copied only when a write is expected."""
FIRST_STEPS = 4
"""In so many steps of a process, checksums look for writes that version counters miss."""
_SHARE_OF_HOST = 16
"""A backup takes at most one in so many bytes of the host's free memory: all its ranks make theirs at once."""


def host_has_room(nbytes: int) -> bool:
    """Whether a backup of this size may go into the host's memory."""
    return nbytes * _SHARE_OF_HOST <= room()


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
    return copy_of(tensor) if lazy is None else lazy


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


class ParameterBackup:
    """A backup of parameter values, from which a failed step is rolled back. Each step calls `take` anew."""

    def __init__(self) -> None:
        self._parameters: Sequence[Tensor] = []
        self._groups: list[FlatGroup] = []
        self._others: list[Tensor] = []
        self._copies: list[tuple[Tensor, Tensor, Tensor]] = []  # the parameter, its memory, its backup
        self._flat_copies: list[tuple[FlatGroup, Tensor]] = []
        self._checksums: list[tuple[FlatGroup, Tensor]] = []
        self._counted: list[Tensor] = []  # the parameters of `_checksums` that have a version counter
        self._versions: list[int] = []
        self.has_host_copies = False
        """Whether `copy_to_host` has copied what had only a checksum."""

    def take(self, parameters: Sequence[Tensor], *, most_on_device: float) -> None:
        """Backs the parameters up now, in place of the last backup. Those on the CPU always get a copy.

        If those on a GPU have more than `most_on_device` bytes, they get only a checksum, so a change to them cannot be
        undone. Those that `flat_groups` leaves out are copied even then.
        """
        self.release()
        is_same = Identities(parameters) == Identities(self._parameters)
        if not (is_same and all(group.is_current() for group in self._groups)):
            self._parameters, (self._groups, self._others) = parameters, flat_groups(parameters)
            on_device = (each for group in self._groups if not group.is_cpu for each in group.parameters)
            self._counted = [each for each in on_device if not each.is_inference()]
        copies = sum(group.nbytes for group in self._groups if not group.is_cpu) <= most_on_device
        self._flat_copies = [(group, group.copy()) for group in self._groups if copies or group.is_cpu]
        self._checksums = [(group, group.checksum()) for group in self._groups if not (copies or group.is_cpu)]
        self._versions = [] if copies else list(map(write_count, self._counted))
        self._copies = [(each, plain := each.detach(), backup_of(plain)) for each in self._others]

    def copy_to_host(self) -> None:
        """Copies the parameters that have only a checksum to the host, if they are unchanged and it has room."""
        groups = [group for group, _ in self._checksums]
        is_due = groups and not self.has_host_copies and host_has_room(sum(group.nbytes for group in groups))
        if is_due and all(group.is_current() for group in groups) and not self.is_written():
            self._flat_copies += [(group, group.copy_on_host()) for group in groups]
            self.has_host_copies = True

    def has_counted_writes(self) -> bool:
        """Whether torch's version counter shows a write to a parameter that was backed up by a checksum only.

        Does not synchronize with the GPU, but misses a write through `.data`.
        """
        return bool(self._checksums) and list(map(write_count, self._counted)) != self._versions

    def is_complete(self) -> bool:
        """Whether `restore` can undo all changes: each parameter has a copy, or still has the same checksum.

        Comparing the checksums waits for the GPU.
        """
        return self.has_host_copies or not self.is_written()

    def is_written(self) -> bool:
        """Whether a parameter that has a checksum differs from it. This waits for the GPU."""
        same = [group.matches(checksum) for group, checksum in self._checksums]
        return bool(same) and not torch.stack([each.to(same[0].device) for each in same]).all()

    def has_changes(self) -> bool:
        """Whether a parameter differs from its copy, so that `restore` would write to it."""
        return any(True for _ in self._changed())

    def restore(self) -> None:
        """Restores the changed parameters from their copies. Those that have only a checksum stay as they are."""
        for each, memory, backup in self._changed():
            is_in_place = storage_id(each) == storage_id(memory) or 0 != each.data_ptr() == memory.data_ptr()
            if is_in_place and _view_of(each) == _view_of(memory):
                each.detach().copy_(backup)
            else:  # the script has assigned `.data`, and both tensors may now belong to its EMA
                each.data = backup.to(memory.device, copy=True)

    def put_into(self, state: dict[str, Any], parameters: Mapping[str, Tensor]) -> None:
        """Replaces each changed parameter in the state dict `state` by its backup copy.

        `parameters` maps the keys of `state` to the live parameters.
        """
        changed = self.earlier()
        state.update({name: changed[id(each)] for name, each in parameters.items() if id(each) in changed})

    def earlier(self) -> dict[int, Tensor]:
        """Returns the copy of each parameter that differs from it, by the parameter's `id`."""
        return {id(each): backup for each, _, backup in self._changed()}

    def _changed(self) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yields each parameter that differs from its copy, with the memory that it had then, and that copy."""
        for entries in (self._copies, *(group.split(copy) for group, copy in self._flat_copies)):
            yield from (entry for entry in entries if differs(entry[0], entry[2]))

    def release(self) -> None:
        """Drops the backup, so that the next write to a parameter does not trigger a copy-on-write."""
        held = [memory for _, memory, _ in self._copies]
        self._copies, self._flat_copies, self._checksums, self.has_host_copies = [], [], [], False
        end_copy_on_write(held)

    def forget_layout(self) -> None:
        """Drops the views of the parameters that `take` reuses. They would keep a model's memory after it has moved."""
        self._parameters, self._groups, self._others = [], [], []
