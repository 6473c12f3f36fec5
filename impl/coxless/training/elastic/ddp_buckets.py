"""Lets a `DistributedDataParallel` of a new entry go on where that of the last entry was."""

import weakref
from types import TracebackType
from typing import Any, Self

from torch import nn
from torch.nn.parallel import DistributedDataParallel


class Buckets:
    """A context manager around one entry. At its end, the entry's DDP instances let go of their parameters."""

    def __init__(self, resumed: dict[str, Any] | None) -> None:
        """`resumed` is the `state_dict()` of the last committed savepoint; None at the start of the training."""
        self._made: list[weakref.ref[DistributedDataParallel]] = []

    def state_dict(self) -> dict[str, Any]:
        """A small tree that is the same on all ranks. Take it at the vote: it describes the present moment."""
        return {}

    def __enter__(self) -> Self:
        self._hook = nn.modules.module.register_module_module_registration_hook(self._registered)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._hook.remove()
        for reference in self._made:
            if (ddp := reference()) is not None and hasattr(ddp, "reducer"):
                ddp.reducer._remove_autograd_hooks()

    def _registered(self, parent: nn.Module, name: str, child: nn.Module) -> None:
        if isinstance(parent, DistributedDataParallel) and name == "module":
            self._made.append(weakref.ref(parent))
