"""DTensors, without the import of their package, which takes a second."""

import sys
from typing import TYPE_CHECKING, Any, TypeGuard

from torch import Tensor

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


def is_dtensor(value: object) -> "TypeGuard[DTensor]":
    """Whether it is one."""
    kind = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)
    return kind is not None and isinstance(value, kind)


def local(tensor: Tensor) -> Tensor:
    """This rank's shard of a DTensor, which shares its memory. Any other tensor as it is."""
    return getattr(tensor, "_local_tensor", tensor)


def storage_info(file: str, offset: int, length: int) -> Any:
    """Where a tensor lies in a distributed checkpoint. Each `.metadata` names this class, so it stays."""
    from torch.distributed.checkpoint.filesystem import _StorageInfo

    return _StorageInfo(file, offset, length)
