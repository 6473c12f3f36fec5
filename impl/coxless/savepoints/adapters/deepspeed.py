"""DeepSpeed's engine, with ZeRO stages 0 to 3. Each rank saves its own partitions, so no savepoint is a collective.

No savepoint is taken within a gradient accumulation, so a training that ends inside one has no final savepoint. The
loader from `training_data=` reads its pass again at a resume, which a `DataLoader` does not. After transformers'
`load_best_model_at_end`, a finished training cannot be extended. No test runs a fused or compiled operator.
"""

import sys
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any

import torch.distributed as dist
import xxhash
from torch import Tensor
from torch.optim import Optimizer

from coxless._internal.introspection.bytecode import assignments
from coxless.errors import StateMismatchError
from coxless.savepoints.adapters.adapter import Adapter, FlatShard, register

_WRAPPERS = {
    "DeepSpeedZeroOptimizer": ("single_partition_of_fp32_groups", "round_robin_bit16_groups"),
    "DeepSpeedZeroOptimizer_Stage3": ("fp32_partitioned_groups_flat", "fp16_groups"),
    "BF16_Optimizer": ("fp32_groups_flat_partition", "bf16_groups"),
    "FP16_Optimizer": ("fp32_groups_flat", "fp16_groups"),
    "FP16_UnfusedOptimizer": ("fp32_groups", "fp16_groups"),
}
"""For each wrapper of a torch optimizer: where it has the master weights, and the parameters in their order."""
_OF_THE_ENGINE = (
    *("global_steps", "global_samples", "skipped_steps"),
    *("_step_applied", "_global_grad_norm", "_is_gradient_accumulation_boundary"),
)
_OF_THE_WRAPPER = ("overflow", "_global_grad_norm", "custom_loss_scaler", "external_loss_scale")
_OF_THE_SCALE = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
_ON_LAYERS = (
    *("ds_grads_remaining", "ds_inflight_param_registry", "ds_recompute_parameters", "ds_external_parameters"),
    *("applied_pre_backward_ref_cnt", "pre_bwd_fn", "post_bwd_fn", "_external_params", "_original_parameters"),
    "all_parameters",
)
_ON_PARAMETERS = (
    *("ds*", "_hp_grad", "_hp_mapping", "_index_in_param_group", "_z3_optimizer", "_zero_optimizer"),
    *("grad_accum", "is_external_param", "param_idx_in_group"),
    *("get_full_hp_param", "get_full_hp_grad", "set_full_hp_param", "set_full_hp_grad"),  # `load_checkpoint` rebinds
)
"""Both are ZeRO's bookkeeping on the script's model. Each process builds its own."""


class _OfDeepSpeed(Adapter):
    def check_resize(self) -> None:
        """Refuse, also in stage 0."""
        raise StateMismatchError("DeepSpeed's partitions and batch sizes follow from the number of ranks")


@register("deepspeed.runtime.engine.DeepSpeedEngine")
class EngineAdapter(_OfDeepSpeed):
    """The model, the master weights, the optimizer, the scheduler, the loader, the counters and the loss scale."""

    name = "deepspeed"

    def __init__(self, target: Any) -> None:
        super().__init__(target)
        self._wrapper: Any = None if isinstance(target.optimizer, Optimizer) else target.optimizer
        self._optimizer = getattr(self._wrapper, "optimizer", None) if self._wrapper else target.optimizer
        self._places = _WRAPPERS.get(type(self._wrapper).__name__)

    def check(self, tracked: Sequence[Any]) -> None:
        """Refuse the features that have state elsewhere."""
        for feature in self._unsupported():
            raise ValueError(
                f"DeepSpeed with {feature} does not work with savepoints, which would lack a part of its state. Leave "
                "that out, or resume from DeepSpeed's own checkpoints"
            )
        if missing := [name for name in self._places or () if not hasattr(self._wrapper, name)]:
            raise ValueError(f"the optimizer of this DeepSpeed has no {missing[0]}: install 0.20, which is tested")

    def _unsupported(self) -> Iterator[str]:
        engine, config = self.target, self.target._config
        zero, kinds = config.zero_config, {each.__name__ for each in type(engine).__mro__}
        offloads = {name: getattr(zero, name) for name in ("offload_param", "offload_optimizer")}
        flags = ("zero_quantized_weights", "zero_quantized_nontrainable_weights", "zero_quantized_gradients")
        features = {
            "a PipelineModule": "PipelineEngine" in kinds,
            "hybrid_engine": "DeepSpeedHybridEngine" in kinds,
            "MoE layers": engine.has_moe_layers,
            "tensor or sequence parallelism": engine.dp_world_size != dist.get_world_size(),
            **{f"{name} to nvme": each and each.device == "nvme" for name, each in offloads.items()},
            "an offload_optimizer.ratio below 1": getattr(zero.offload_optimizer, "ratio", 1) < 1,
            "zero_hpz_partition_size": zero.zero_hpz_partition_size > 1,
            **{name: getattr(zero, name) for name in flags},
            "data_efficiency": config.data_efficiency_enabled,
            "deepcompile": getattr(getattr(config, "compile_config", None), "deepcompile", False),
            "Muon": any(getattr(each, "use_muon", False) for each in engine.module.parameters()),
            f"a {type(self._wrapper).__name__}": self._wrapper and self._optimizer and not self._places,
        }
        return (name for name, is_used in features.items() if is_used)

    def parts(self) -> list[Any]:
        """Return the torch optimizer in place of DeepSpeed's wrapper. An engine for inference has none."""
        engine = self.target
        return [
            engine.module,
            self._optimizer if isinstance(self._optimizer, Optimizer) else None,
            engine.lr_scheduler,
            engine.training_dataloader,
            getattr(engine, "torch_autocast_z0_gradscaler", None),
            getattr(self._wrapper, "torch_autocast_gradscaler", None),
        ]

    def tensors(self) -> dict[str, Tensor]:
        """Return this rank's master weights."""
        groups = getattr(self._wrapper, self._places[0]) if self._places else ()
        masters = [each for group in groups for each in (group if isinstance(group, list) else [group])]
        return {f"master weights {number}": each for number, each in enumerate(masters)}

    def shards(self) -> dict[Tensor, FlatShard]:
        """Return the partitions of stage 3. A parameter itself is empty, or a gathered copy."""
        ranks = range(dist.get_world_size())
        partitioned = (each for each in self.target.module.parameters() if hasattr(each, "ds_tensor"))
        return {each: FlatShard(_partition(each, len(ranks)), each.ds_shape, ranks) for each in partitioned}

    def can_save(self) -> bool:
        """Wait for the end of an accumulation, whose gradients lie in ZeRO's buffers."""
        engine = self.target
        if self._optimizer is not None and engine._is_gradient_accumulation_boundary is not None:
            return bool(engine._is_gradient_accumulation_boundary)
        return not (engine.micro_steps % self._period() or getattr(engine, "_unmanaged_backward_count", 0))

    def _period(self) -> int:
        """The calls of `step` in one update, if the engine counts them itself."""
        engine = self.target
        is_managed = getattr(engine._config, "managed_gradient_accumulation", True)
        counts = is_managed and engine._is_gradient_accumulation_boundary is None
        return int(engine.gradient_accumulation_steps()) if counts else 1

    def _numbers(self) -> dict[str, tuple[Any, tuple[str, ...]]]:
        wrapper = self._wrapper
        scale = getattr(wrapper, "loss_scaler", None) or getattr(wrapper, "loss_scale_config", wrapper)
        owners = {"engine": (self.target, _OF_THE_ENGINE), "optimizer": (wrapper, _OF_THE_WRAPPER)}
        return owners | {"loss scale": (scale, _OF_THE_SCALE)}

    @cached_property
    def _layout(self) -> str:
        """Partitions of equal sizes may hold other parameters."""
        names = {id(each): number for number, each in enumerate(self.target.module.parameters())}
        groups = getattr(self._wrapper, self._places[1]) if self._places else ()
        order = [[names.get(id(each)) for each in group] for group in groups]
        digest = xxhash.xxh32_hexdigest(repr(order).encode())
        return f"stage {int(self.target.zero_optimization_stage())} and the order of parameters {digest}"

    def state_dict(self) -> dict[str, Any]:
        """Return the counters and the loss scale."""
        state: dict[str, Any] = {
            key: {name: getattr(owner, name) for name in names if hasattr(owner, name)}
            for key, (owner, names) in self._numbers().items()
        }
        # In updates, since the user may change the accumulation before a resume.
        return state | {"layout": self._layout, "micro steps": divmod(self.target.micro_steps, self._period())}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Undo `state_dict`. Raises StateMismatchError."""
        if state["layout"] != self._layout:
            raise StateMismatchError(
                f"the state to resume has ZeRO {state['layout']}, and the script now has {self._layout}. Keep "
                "zero_optimization, the precision and the parameter groups, or begin with an empty checkpoint folder"
            )
        for key, (owner, _) in self._numbers().items():
            for name, value in state[key].items():
                setattr(owner, name, value)
        updates, rest = state["micro steps"]
        self.target.micro_steps = updates * self._period() + rest

    def before_load(self) -> None:
        """Release the gathered parameters."""
        if hasattr(self._wrapper, "empty_partition_cache"):
            self._wrapper.empty_partition_cache()

    def after_load(self) -> None:
        """Do what follows an update: gather the small parameters, and point the views of the moments to them."""
        wrapper = self._wrapper
        if hasattr(wrapper, "checkpoint_event_epilogue"):
            wrapper.checkpoint_event_epilogue()
        if hasattr(wrapper, "_hp_optimizer_states_linked") and wrapper.optimizer.state:
            wrapper._hp_optimizer_states_linked = False
            wrapper._lazy_init_hp_params_optimizer_state()

    def left_alone(self) -> Iterator[Any]:
        """Skip what DeepSpeed assigns, but for the config: `set_train_batch_size` changes that."""
        engine = self.target
        own = [each for each in type(engine).__mro__ if each.__module__.startswith("deepspeed.")]
        yield engine, {name for kind in own for names in assignments(kind) for name in names} - {"_config"}
        yield from (self._wrapper, getattr(self._wrapper, "parameter_offload", None), engine.tput_timer)
        yield from ((each, _ON_LAYERS) for each in engine.module.modules())
        yield from ((each, _ON_PARAMETERS) for each in engine.module.parameters())


def _partition(parameter: Any, ranks: int) -> Tensor:
    piece, shape = parameter.ds_tensor, parameter.ds_shape
    has_whole_rows = shape and not shape[0] % ranks and piece.numel() * ranks == parameter.ds_numel
    return piece.view(shape[0] // ranks, *shape[1:]) if has_whole_rows else piece


@register("deepspeed.runtime.base_optimizer.DeepSpeedOptimizer")
class OptimizerAdapter(_OfDeepSpeed):
    """The optimizer that `deepspeed.initialize` returns. Its engine has its state."""

    name = "deepspeed optimizer"

    def parts(self) -> list[Any]:
        """Return the optimizer within."""
        return [self.target.optimizer]

    def left_alone(self) -> list[Any]:
        """Skip all of it."""
        return [self.target]

    def check(self, tracked: Sequence[Any]) -> None:
        """Ask for the engine."""
        engines = [each for each in tracked if isinstance(each, sys.modules["deepspeed"].DeepSpeedEngine)]
        if not any(each.optimizer in (self.target, self.target.optimizer) for each in engines):  # Fabric wraps it
            raise ValueError(
                f"a {type(self.target).__name__} is tracked without its DeepSpeed engine, which has a part of the "
                "state: write coxless.track(engine)"
            )


@register("deepspeed.runtime.dataloader.DeepSpeedDataLoader")
class LoaderAdapter(_OfDeepSpeed):
    """The loader for `training_data`. It resumes like any wrapper, by reading the batches of its pass again."""

    name = "deepspeed loader"

    def parts(self) -> list[Any]:
        """Track it as a loader."""
        return [self.target]

    def left_alone(self) -> list[Any]:
        """Skip what each pass makes anew, and what resumes with the pass."""
        return [(self.target, ("data", "dataloader", "tput_timer")), (self.target.data_sampler, ["epoch"])]
