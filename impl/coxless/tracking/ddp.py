"""The script's `DistributedDataParallel` instances: the layout of their buckets, and their communication hooks."""

import gc
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from coxless.training.elastic.ddp_buckets import Buckets
from coxless.training.elastic.tracked.parts.fields import Fields
from coxless.training.elastic.tracked.parts.things import Things


class Wrappers:
    """Those around or within the tracked modules, also if the script has named only the module inside."""

    def __init__(self, things: Things, warn: Callable[..., None]) -> None:
        """Add the state of their communication hooks to the things."""
        self._warn, self._buckets = warn, Buckets(None)
        order = {id(module): number for number, (_, module) in enumerate(things.named_modules())}
        found = {id(each): each for each in (*things.given, *(module for _, module in things.named_modules()))}
        if dist.is_initialized() and not any(isinstance(each, DistributedDataParallel) for each in found.values()):
            found = {id(each): each for each in gc.get_objects() if issubclass(type(each), DistributedDataParallel)}
        places = {
            key: min(numbers)
            for key, each in found.items()
            if isinstance(each, DistributedDataParallel) and hasattr(each, "reducer")
            if (numbers := [order[id(module)] for module in each.modules() if id(module) in order])
        }
        self._found = [found[key] for key in sorted(places, key=places.__getitem__)]  # the same order on all ranks
        states = [state for each in self._found for _, state in getattr(each, "_comm_hooks", ())]
        for number, state in enumerate(states):
            if not isinstance(state, dist.ProcessGroup | None) and not any(state is each for each in things.given):
                things.others[f"communication hook {number}"] = Fields(state)

    def follow(self, resumed: dict[str, Any] | None) -> None:
        """Begin where `state_dict` was. After a resume it is a collective."""
        self._buckets = Buckets(resumed)
        try:
            self._buckets.follow(self._found)
        except (RuntimeError, AttributeError) as error:
            if isinstance(error, dist.DistError) or "gloo" in str(error):
                raise
            if resumed is not None and any(each.process_group.size() > 2 for each in self._found):
                self._warn(
                    "DDP sums its first gradients after the fault in another order, so the last bits of the result can "
                    "differ: %s",
                    error,
                )
        self._found = []

    def restored(self) -> None:
        """The modules and the gradients are those of the savepoint now."""
        self._buckets.restored()

    def state_dict(self) -> dict[str, Any]:
        """It makes no collective."""
        return self._buckets.state_dict()
