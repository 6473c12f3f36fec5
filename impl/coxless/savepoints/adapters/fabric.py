"""Lightning Fabric, on which litgpt trains."""

from argparse import Namespace
from typing import Any

from coxless.savepoints.adapters.adapter import Resizable, register


class _OfFabric(Resizable):
    name = "fabric"


@register("lightning.fabric.wrappers._FabricOptimizer", "lightning_fabric.wrappers._FabricOptimizer")
class OptimizerAdapter(_OfFabric):
    """A wrapper whose own `state_dict` is a collective with a sharding strategy."""

    def parts(self) -> list[Any]:
        """Return the optimizer, and the scaler of `16-mixed` as an object whose changes are carried."""
        scaler = getattr(self.target._strategy.precision, "scaler", None)
        # Not the scaler itself: a checkpoint fits only if the same scalers are tracked, and older ones lack this.
        return [self.target, scaler and _OfFabric(Namespace(scaler=scaler))]
