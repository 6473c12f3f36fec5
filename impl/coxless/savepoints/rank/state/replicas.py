"""Which parameters DistributedDataParallel has to keep equal on all its ranks."""

import weakref
from collections.abc import Iterator, Sequence

import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from coxless._internal.pytorch.c10d import has_run_forward
from coxless._internal.pytorch.private import allows_uneven_inputs, communication_hooks_of
from coxless.savepoints.rank.client.writer import Replicated
from coxless.savepoints.rank.state.parameters import parameters_of

_HOOKS = "torch.distributed.algorithms.ddp_comm_hooks"
_AVERAGING = {
    *((f"{_HOOKS}.default_hooks", name) for name in ("allreduce_hook", "fp16_compress_hook", "bf16_compress_hook")),
    *((f"{_HOOKS}.powerSGD_hook", name) for name in ("powerSGD_hook", "batched_powerSGD_hook")),
}
"""The communication hooks that are known to give all ranks the same gradients."""


class Replicas:
    """Follows the script's DDPs, without keeping them alive."""

    def __init__(self, wrappers: Sequence[DistributedDataParallel]) -> None:
        """wrappers: in the same order on all ranks."""
        self._wrappers = list(map(weakref.ref, wrappers))
        self._ranks = [sorted(dist.get_process_group_ranks(each.process_group)) for each in wrappers]
        self._unrelated: set[tuple[int, int]] = set()
        self.local: set[int] = set()
        """The numbers of those that have had an update after `no_sync()`, as in local SGD. Savepoints hold them."""

    def stepped(self, optimizer: Optimizer) -> None:
        """Note a DDP whose parameters this optimizer has updated without synchronization."""
        for number, reference in enumerate(self._wrappers):
            ddp, pair = reference(), (number, id(optimizer))
            if ddp is None or ddp.require_forward_param_sync or number in self.local or pair in self._unrelated:
                continue
            if set(map(id, ddp.parameters())).isdisjoint(map(id, parameters_of(optimizer))):
                self._unrelated.add(pair)
            else:
                self.local.add(number)

    def replicated(self) -> Iterator[Replicated]:
        """Each DDP of several ranks. One whose replicas may differ on purpose has no parameters."""
        for number, (reference, ranks) in enumerate(zip(self._wrappers, self._ranks, strict=True)):
            if len(ranks) > 1:  # also one that was collected, which the ranks do at different times
                yield Replicated(
                    ranks, [] if (ddp := reference()) is None or number in self.local else _synchronized(ddp)
                )


def _synchronized(ddp: DistributedDataParallel) -> list[Tensor]:
    hooks = {
        (getattr(hook, "__module__", ""), getattr(hook, "__name__", "")) for hook, _ in communication_hooks_of(ddp)
    }
    if not hooks <= _AVERAGING or allows_uneven_inputs(ddp) or not has_run_forward(ddp):
        return []
    named = ddp.module.named_parameters()
    return [each for name, each in named if each.requires_grad and name not in ddp.parameters_to_ignore]
