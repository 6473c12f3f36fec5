"""What the Trainer refuses, and which hooks it has to take care of."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from lightning.pytorch import Trainer, callbacks
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.strategies import DDPStrategy, DeepSpeedStrategy, SingleDeviceStrategy
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature

from coxless.training.elastic.entry import Entry

_STRATEGIES = ("auto", "ddp", "ddp_find_unused_parameters_true", "ddp_find_unused_parameters_false")
_REFUSED_CALLBACKS = {
    callbacks.StochasticWeightAveraging: "it replaces the scheduler in the middle of the run. Use WeightAveraging",
    callbacks.ModelPruning: "it replaces parameters in the middle of the run. Prune before fit()",
    callbacks.BatchSizeFinder: "it runs fit() within fit(). Tune with lightning.Trainer first",
    callbacks.LearningRateFinder: "it runs fit() within fit(). Tune with lightning.Trainer first",
}
_QUIET = (
    "lightning.pytorch.core.",
    *(
        f"lightning.pytorch.callbacks.{name}"
        for name in (
            *("callback", "model_checkpoint", "early_stopping", "timer", "lr_monitor", "device_stats_monitor"),
            *("progress.", "gradient_accumulation_scheduler"),
        )
    ),
)
"""The modules whose hooks write no weights, and read neither the batch nor the step's outputs."""
_BETWEEN_STEPS = (
    *("on_train_epoch_start", "on_train_epoch_end", "on_train_end", "on_validation_start", "on_validation_end"),
    *("on_validation_epoch_start", "on_validation_epoch_end", "on_validation_model_eval", "on_validation_model_train"),
)


def check_strategy(strategy: Any, entry: Entry) -> None:
    """Raise ValueError for a strategy, or the name of one, whose state is not a whole model on each rank."""
    if isinstance(strategy, str):
        supported = strategy.lower() in _STRATEGIES
    elif isinstance(strategy, DDPStrategy):
        supported = strategy._start_method == "popen" and not isinstance(strategy, DeepSpeedStrategy)
    else:
        supported = type(strategy) is SingleDeviceStrategy and entry.full_size == 1
    if not supported:
        name = strategy if isinstance(strategy, str) else type(strategy).__name__
        method = getattr(strategy, "_start_method", "popen")
        raise ValueError(
            f"the strategy {name!r}{'' if method == 'popen' else f' with start_method={method!r}'} is not supported: "
            "`coxless run` starts the processes, and each has to hold the whole model. Use strategy='ddp'"
        )
    state = getattr(strategy, "_ddp_comm_state", None)
    if state is not None and not isinstance(state, torch.distributed.ProcessGroup):
        raise ValueError(
            f"ddp_comm_state={type(state).__name__} is not supported: it would be lost with its rank. Use a hook "
            "without state, such as fp16_compress_hook"
        )
    if entry.replica_size != 1:
        raise ValueError(
            f"replicas of {entry.replica_size} ranks are not supported with Lightning: let each rank hold a whole model"
        )


def check_fit(trainer: Trainer) -> None:
    """Raise ValueError if the set-up has a part that could not be resumed."""
    for callback in trainer.callbacks:
        for kind, reason in _REFUSED_CALLBACKS.items():
            if isinstance(callback, kind):
                raise ValueError(f"the callback {type(callback).__name__} is not supported: {reason}")
    if isinstance(trainer.strategy.checkpoint_io, AsyncCheckpointIO):
        raise ValueError(
            "AsyncCheckpointIO is not supported: a kill could lose a checkpoint that counts as written. Leave it out"
        )
    if is_param_in_hook_signature(trainer.lightning_module.training_step, "dataloader_iter", explicit=True):
        raise ValueError("training_step(dataloader_iter) is not supported: let it take (batch, batch_idx)")
    for optimizer in trainer.optimizers:
        if hasattr(optimizer, "consolidate_state_dict"):
            raise ValueError(
                f"{type(optimizer).__name__} is not supported: a shard of its state would be lost with its rank. Use "
                "the optimizer that it wraps"
            )


def has_own(trainer: Trainer, hooks: Iterable[str]) -> bool:
    """Whether the module or a callback has one of these hooks, with code that we know nothing about."""
    owners = [trainer.lightning_module, *trainer.callbacks]
    found = (getattr(owner, hook, None) for hook in hooks for owner in owners)
    return any(hook is not None and not str(getattr(hook, "__module__", "")).startswith(_QUIET) for hook in found)


def may_write_between_steps(trainer: Trainer) -> bool:
    """Whether a hook around an epoch or a validation might change weights."""
    return has_own(trainer, _BETWEEN_STEPS)


def can_vote_before_the_step(trainer: Trainer) -> bool:
    """Whether the update is a local function of the gradients, and the rest of the batch can run without the batch."""
    return (
        trainer.lightning_module.automatic_optimization
        and type(trainer.precision_plugin).__module__.startswith("lightning.")
        and all(type(each).__module__.startswith("torch.optim.") for each in trainer.optimizers)
        and not any(isinstance(each, torch.optim.LBFGS) for each in trainer.optimizers)
        and not has_own(trainer, ["optimizer_step", "optimizer_zero_grad", "on_train_batch_end", "on_save_checkpoint"])
    )
