"""Detects writes into a tensor that is too large to be copied at each step.

Torch's version counter misses writes through `.data`, numpy and custom kernels, so a digest of all its bytes decides.
`group/bucket.py` detects writes to gradients by torch's copy-on-write flag. That fails for a script's own tensors:
shared and mapped memory cannot have the flag, any kernel that takes their address clears it, and an older numpy view
writes without clearing it.
"""

import torch
from torch import Tensor

from coxless._internal.pytorch.private import version_of
from coxless._internal.trees.digests import weights_digest


class WatchedTensor:
    """Detects writes to a tensor, by its version counter and its checksum at the time of construction."""

    def __init__(self, tensor: Tensor, *, was_changed: bool = False) -> None:
        """Records the tensor's version counter and checksum. That reads all of it, and so waits for its device.

        `was_changed` says whether the tensor was written between the last two steps. It is only kept for the caller.
        """
        self.tensor = tensor
        self.was_changed = was_changed
        """Whether it was written between the last two steps."""
        self._version, self._digest = version_of(tensor), weights_digest(_plain(tensor))

    def has_new_version(self) -> bool:
        """Whether torch's version counter shows a write since this object was created. It reads no tensor data."""
        return version_of(self.tensor) != self._version

    def is_written(self) -> bool:
        """Whether the tensor's version counter or checksum has changed since construction. This may hash all of it."""
        return self.has_new_version() or self.differs()

    def differs(self) -> bool:
        """Whether the tensor has another checksum than at construction. A write that was undone does not count."""
        return weights_digest(_plain(self.tensor)) != self._digest


def can_be_watched(tensor: Tensor) -> bool:
    """Whether `WatchedTensor` supports a tensor: it is dense, not quantized, and has memory with an address."""
    return all(each.layout is torch.strided and not each.is_quantized and each.data_ptr() for each in _plain(tensor))


def key_of(tensor: Tensor) -> tuple[object, ...]:
    """Returns a key that is equal for the same view of the same memory, as from two calls of `state_dict`."""
    return tuple((each.device, each.data_ptr(), each.dtype, each.shape, each.stride()) for each in _plain(tensor))


def addresses_of(tensor: Tensor) -> list[int]:
    """Returns where a tensor's data lies. The own address of a wrapper subclass is always 0."""
    return [each.data_ptr() for each in _plain(tensor)]


def _plain(tensor: Tensor) -> list[Tensor]:
    """Returns the plain tensors that hold a tensor's data. A subclass, such as a quantized weight, may wrap several."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return [tensor]
    return [each for name in tensor.__tensor_flatten__()[0] for each in _plain(getattr(tensor, name))]
