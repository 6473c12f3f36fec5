"""Detects writes into a tensor that is too large to be copied at each step.

Torch's version counter misses writes through `.data`, numpy and custom kernels, so a digest of all its bytes decides.
The copy-on-write mark that `group/bucket.py` puts on gradients does not do for a script's own tensors: shared and
mapped memory cannot have it, any kernel that takes their address ends it, and an older numpy view writes past it.
"""

from __future__ import annotations

import torch
from torch import Tensor

from coxless._internal.pytorch.private import version_of
from coxless._internal.trees.digests import weights_digest


class WatchedTensor:
    """A tensor, with the version and the digest that it had when this was made."""

    def __init__(self, tensor: Tensor, *, was_changed: bool = False) -> None:
        """Reads the whole tensor, and so waits for its device."""
        self.tensor = tensor
        self.was_changed = was_changed
        """Whether it had just been written between two steps."""
        self._version, self._digest = version_of(tensor), weights_digest(_plain(tensor))

    def has_new_version(self) -> bool:
        """Whether torch has counted a write. It costs nothing."""
        return version_of(self.tensor) != self._version

    def is_written(self) -> bool:
        """Whether it was written in any way. It may read the whole tensor."""
        return self.has_new_version() or weights_digest(_plain(self.tensor)) != self._digest


def can_be_watched(tensor: Tensor) -> bool:
    """Whether its numbers can be read as bytes, and have an address by which the next step knows them."""
    return all(each.layout is torch.strided and not each.is_quantized and each.data_ptr() for each in _plain(tensor))


def key_of(tensor: Tensor) -> tuple[object, ...]:
    """Equal for the same view of the same memory, such as the tensors of two calls of `state_dict`."""
    return tuple((each.device, each.data_ptr(), each.dtype, each.shape, each.stride()) for each in _plain(tensor))


def _plain(tensor: Tensor) -> list[Tensor]:
    """The tensors that hold its numbers: a subclass, such as a quantized weight, wraps several."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return [tensor]
    return [each for name in tensor.__tensor_flatten__()[0] for each in _plain(getattr(tensor, name))]
