"""FSDP1: torch's `FullyShardedDataParallel`, with flat or original parameters."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor

from coxless.errors import StateMismatchError
from coxless.savepoints._internal.pytorch.fsdp1 import Unit
from coxless.savepoints.adapters.adapter import Adapter, FlatShard, register


@register("torch.distributed.fsdp.fully_sharded_data_parallel.FullyShardedDataParallel")
class Fsdp1Adapter(Adapter):
    """One FSDP module. Each nested one gets an adapter of its own."""

    name = "FSDP1"

    def __init__(self, target: Any) -> None:
        super().__init__(target)
        self._unit = Unit(target)
        self._unit.register_shards()

    def parts(self) -> list[Any]:
        """Track it as a module."""
        return [self.target]

    def shards(self) -> dict[Tensor, FlatShard | Mapping[str, FlatShard]]:
        """Save the original parameters, so that a checkpoint's weights load into the unwrapped model."""
        unit = self._unit
        if unit.flat is None:
            return {}
        ranks = unit.ranks()
        shards = [(each, FlatShard(each.piece, each.shape, ranks)) for each in unit.originals()]
        if not unit.uses_original_parameters:
            return {unit.flat: {each.name: shard for each, shard in shards}}
        return {getattr(each.layer, each.attribute): shard for each, shard in shards if unit.is_sharded}

    def left_alone(self) -> Iterator[Any]:
        """Skip the views of the gathered weights, which each forward pass makes anew."""
        if self._unit.flat is not None and not self._unit.uses_original_parameters:
            yield self._unit.flat, self._unit.bookkeeping()
        for each in self._unit.originals():
            yield each.layer, [each.attribute]

    def can_save(self) -> bool:
        """Wait while `no_sync` accumulates unsharded gradients."""
        self._unit.register_shards()
        flat = self._unit.flat
        return flat is None or flat.grad is None or bool(flat.grad.shape == flat.shape)

    def before_load(self) -> None:
        """Drop the weights that an evaluation in the set-up has gathered."""
        self._unit.register_shards()
        self._unit.free_gathered()

    def check(self, tracked: Sequence[Any]) -> None:
        """Refuse the settings whose state would not come back."""
        unit, state = self._unit, self._unit.hook_state
        is_kept = state is None or type(state).__module__.startswith("torch.") or any(state is each for each in tracked)
        refused = [
            (self.target.mixed_precision.keep_low_precision_grads, "keep_low_precision_grads=True", "leave that out"),
            (unit.evaluates_in_full_precision, "FSDP_USE_FULL_PREC_IN_EVAL=1", "unset that variable"),
            (unit.has_tensor_parallelism, "tensor parallelism", "use FSDP2 (fully_shard)"),
            (
                not is_kept,
                f"an untracked {type(state).__name__} as the state of its communication hook",
                "give it state_dict and load_state_dict, and name it in coxless.track()",
            ),
        ]
        for applies, setting, way_out in refused:
            if applies:
                raise ValueError(f"FSDP1 with {setting} does not work with savepoints: {way_out}")

    def check_resize(self) -> None:
        """Refuse it, since the optimizer's state has the layout of the flat parameters."""
        raise StateMismatchError("the shards of FSDP1 cannot be divided among other ranks, unlike those of FSDP2")
