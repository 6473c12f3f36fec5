"""The script's `DistributedDataParallel` instances: the layout of their buckets, and their communication hooks."""

import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from coxless._internal.introspection.heap import instances
from coxless._internal.pytorch.private import allows_uneven_inputs, communication_hooks_of
from coxless.savepoints._internal.pytorch.ddp_buckets import Buckets
from coxless.savepoints.rank.process import is_of_a_collective
from coxless.savepoints.rank.state.fields import Fields
from coxless.savepoints.rank.state.replicas import Replicas
from coxless.savepoints.rank.state.things import Things

_DIVERGED = (
    "The ranks of a DistributedDataParallel hold different values of %r. Each resumes with its own. Unless the script "
    "means that, look for an update that only some ranks make, or for a faulty device."
)


class Wrappers:
    """The DDP wrappers around or within the tracked modules, also if the script has named only the module inside."""

    def __init__(self, things: Things, warn: Callable[..., None]) -> None:
        """Add the state of their communication hooks to the things."""
        self._warn, self.buckets = warn, Buckets(None)
        self._watched: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()
        order = {id(module): number for number, (_, module) in enumerate(things.named_modules())}
        found = {id(each): each for each in (*things.given, *(module for _, module in things.named_modules()))}
        if dist.is_initialized() and not any(isinstance(each, DistributedDataParallel) for each in found.values()):
            found = {id(each): each for each in instances(DistributedDataParallel)}
        places = {
            key: min(numbers)
            for key, each in found.items()
            if isinstance(each, DistributedDataParallel) and hasattr(each, "reducer")
            if (numbers := [order[id(module)] for module in each.modules() if id(module) in order])
        }
        self._found = [found[key] for key in sorted(places, key=places.__getitem__)]  # the same order on all ranks
        self.replicas = Replicas(self._found)
        states = [state for each in self._found for _, state in communication_hooks_of(each)]
        for number, state in enumerate(states):
            if not isinstance(state, dist.ProcessGroup | None) and not any(state is each for each in things.given):
                things.others[f"communication hook {number}"] = Fields(state)

    def follow(self, resumed: dict[str, Any] | None) -> None:
        """Begin where the `state_dict` of `buckets` was. After a resume it is a collective."""
        self.buckets = Buckets(resumed)
        try:
            self.buckets.follow(self._found)
        except (RuntimeError, AttributeError) as error:
            if is_of_a_collective(error):
                raise
            if resumed is not None and any(each.process_group.size() > 2 for each in self._found):
                self._warn(
                    "DDP sums its first gradients after the fault in another order, so the last bits of the result can "
                    "differ: %s. --drill checks a resume with this version of torch",
                    error,
                )
        self._watched, self._found = weakref.WeakSet(self._found), []

    def warn_of_divergence(self, differing: Iterable[Tensor], names: Mapping[int, str]) -> None:
        """Say so if a parameter that DDP has to keep equal is among these. names: those of the parameters, by id."""
        ids = set(map(id, differing))
        if ids:
            ids &= {id(each) for model in self.replicas.replicated() for each in model.parameters}
        for ddp in list(self._watched) if ids else ():
            # A communication hook, as for local SGD, and `join()` let the replicas part on purpose.
            if ddp.process_group.size() > 1 and not communication_hooks_of(ddp) and not allows_uneven_inputs(ddp):
                for parameter in ddp.parameters():
                    if id(parameter) in ids and parameter.requires_grad and ddp.process_group.rank() == 0:
                        self._warn(_DIVERGED, names[id(parameter)])
                        self._watched.discard(ddp)
                        break

    def close(self) -> None:
        """Stop following the buckets, since the training is over."""
        self.buckets.stop()
