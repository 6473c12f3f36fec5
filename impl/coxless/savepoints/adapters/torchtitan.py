"""torchtitan's `Trainer` and loader. Its containers of optimizers and schedulers can also be tracked by themselves."""

from typing import Any

from coxless.savepoints.adapters.adapter import Adapter, register

_OF_THE_PROCESS = ("checkpointer", "metrics_processor", "gc_handler", "parallel_dims", "pp_schedule", "fwd_bwd_fn")
_OF_A_PASS = (
    *("_data", "_inputs_buffer", "_labels_buffer", "_positions_buffer"),
    *("_pending_input_ids", "_pending_label_ids"),
)
"""Attributes of the text datasets. The resumed pass of the loader rebuilds them."""


@register("torchtitan.components.dataloader.ParallelAwareDataloader")
class LoaderAdapter(Adapter):
    """A `StatefulDataLoader`, whose datasets replace their samples by shuffled ones in each epoch."""

    name = "torchtitan loader"

    def parts(self) -> list[Any]:
        """Track it as any loader."""
        return [self.target]

    def left_alone(self) -> list[Any]:
        """Skip the shuffled samples, and the tokens that are read ahead, of torchtitan's own datasets."""
        datasets = getattr(self.target.dataset, "_datasets", [self.target.dataset])
        return [(each, _OF_A_PASS) for each in datasets if type(each).__module__.startswith("torchtitan.")]


class _Optimizers(Adapter):
    """A container. Its own `load_state_dict` would first allocate a second state, by a dummy step."""

    name = "optimizers"

    def parts(self) -> list[Any]:
        """Return the optimizers within, and the container, whose step is one of its own."""
        return [*self.target.optimizers, self.target]


@register("torchtitan.trainer.Trainer")
class TrainerAdapter(Adapter):
    """All that the trainer's own checkpoints hold."""

    name = "trainer"

    def parts(self) -> list[Any]:
        """Return the stages of the model, the optimizers, the schedulers and the loader."""
        trainer = self.target
        schedulers = trainer.lr_schedulers.schedulers
        return [*trainer.model_parts, _Optimizers(trainer.optimizers), *schedulers, trainer.dataloader]

    def state_dict(self) -> dict[str, Any]:
        """Return the counts of steps and tokens."""
        return dict(self.target.state_dict())

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Undo `state_dict`."""
        self.target.load_state_dict(state)

    def left_alone(self) -> list[Any]:
        """Skip what measures or serves this process, and holds nothing of the training."""
        return [(self.target, _OF_THE_PROCESS), self.target.metrics_processor, self.target.parallel_dims]
