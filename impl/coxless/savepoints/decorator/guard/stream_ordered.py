"""The NCCL collectives that the host does not wait for: those of DDP, FSDP2, SyncBatchNorm and any backward pass.

As in plain torch, a wait for one only orders the stream, so that communication overlaps with compute. After an abort
the device thus goes on with stale numbers. They are confirmed in the background, and `Supervisor.confirm` waits for
that wherever numbers leave the process: in `Groups.settle`, before another collective, and before `torch.save`.

No savepoint holds stale numbers. They begin in an operation that a rank has aborted, or seen fail, before it was
complete there. That rank sends no receipt for it, so its own `settle` raises, and it does not write its slot. A
savepoint is committed only with the slots of all ranks, so it does not matter through how many groups the numbers
have spread.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from coxless._internal.introspection.frames import function_of, module_of, stack
from coxless._internal.pytorch.c10d import OVERLAPPING_CALLERS, SENDS_DDP_BUFFERS
from coxless._internal.pytorch.private import is_in_backward, wrapping_torch_save
from coxless.savepoints.decorator.guard.receipts import Operation
from coxless.savepoints.decorator.guard.supervisor import Supervisor
from coxless.savepoints.decorator.guard.work import GuardedWork

_FORWARDERS = frozenset(
    {__name__, f"{__package__}.process_group", "torch.distributed.distributed_c10d", "torch.distributed.c10d_logger"}
)


def only_orders_stream(tensor: torch.Tensor) -> bool:
    """Whether the collective that this thread launches with this tensor is one of them.

    Ranks may differ in that, as under DDP's `join()`. A caller that another torch has renamed only loses its overlap.
    """
    # Integers may be sizes, indices or pickles, on which the host acts.
    if is_in_backward() and (tensor.is_floating_point() or tensor.is_complex()):
        return True
    for frame in stack():
        if (module := module_of(frame)) not in _FORWARDERS:
            return module in OVERLAPPING_CALLERS or function_of(frame) == SENDS_DDP_BUFFERS
    return False


class StreamOrderedWork(dist.Work):  # type: ignore[misc]  # torch's types are not followed
    """NCCL's own work, but for a wait that would block the host, as `TORCH_NCCL_BLOCKING_WAIT` makes it."""

    def __init__(self, supervisor: Supervisor, work: Any, operation: Operation, confirmation: GuardedWork) -> None:
        super().__init__()
        self._supervisor, self._work, self._operation, self._confirmation = supervisor, work, operation, confirmation

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Has the current stream wait. With a timeout the host does, as in torch."""
        self._supervisor.check()
        self._work.block_current_stream()
        self._operation.blocks_stream = True
        return self._confirmation.wait(timeout) if timeout else True

    synchronize = block_current_stream = wait

    def is_completed(self) -> bool:
        """Whether the device is done with it. Raises Reenter after a failure."""
        self._supervisor.check()
        return bool(self._work.is_completed())

    def result(self) -> Any:
        """The tensors that are written."""
        self.wait()
        return self._work.result()

    def get_future(self) -> torch.futures.Future:
        """NCCL's future is complete at once, and orders the stream of whoever reads it."""
        return self._work.get_future()


def before_torch_save(call: Callable[[], object]) -> AbstractContextManager[None]:
    """Within it, `torch.save` makes this call before it opens its file, however the script has imported it."""

    def open_writer(original: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        call()
        return original(*arguments, **named)

    return wrapping_torch_save(open_writer)
