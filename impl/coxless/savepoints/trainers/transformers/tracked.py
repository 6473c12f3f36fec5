"""Which objects of a Trainer a savepoint holds."""

from argparse import Namespace
from typing import Any

from torch import nn
from transformers.trainer_callback import ExportableState

from coxless.savepoints._internal.introspection.libraries import Without
from coxless.savepoints.adapters.adapter import adapter_for
from coxless.savepoints.trainers.transformers.progress import COUNTERS, callbacks_of

_OF_THE_LOOP = (
    *("state", "control", "callback_handler", "accelerator", "_tr_loss", *COUNTERS),
    *("_memory_tracker", "_eval_dataloaders", "gather_function", "model_preparation_time", "push_in_progress"),
)
"""The Trainer's attributes that `Progress` saves, or that each start makes anew."""
_RENEWED = ("_gradient_checkpointing_func", "_require_grads_hook", "_require_grads_hooks")
"""TRL switches gradient checkpointing off and on again, which makes equal ones anew."""
_CACHED = ("_similarity", "_similarity_pairwise", "_similarity_fn_name")
"""sentence-transformers fills these in on first use."""


def things_of(trainer: Any) -> list[Any]:
    """Those that the engine saves through their own state, other than the loaders."""
    own = [trainer.model_wrapped, trainer.model, trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler]
    modules = [each for each in vars(trainer).values() if isinstance(each, nn.Module)]
    return own + [each for each in modules if adapter_for(type(each))]  # as TRL's reference model under DeepSpeed


def roots_of(trainer: Any) -> tuple[dict[str, object], list[object]]:
    """Those in which the engine looks for changes, and those in which it does not, even if a callback holds them."""
    handler, root = trainer.callback_handler, trainer
    if type(trainer).__module__.startswith("coxless."):  # the engine does not look into objects of this package
        root = Namespace()
        root.__dict__ = vars(trainer)
    callbacks = {name: each for name, each in callbacks_of(trainer).items() if not _reports(each)}
    left_alone = [trainer.state, trainer.control, handler, trainer.accelerator, *filter(_reports, handler.callbacks)]
    for module in trainer.model.modules():
        if names := [name for name in _RENEWED if name in vars(module)]:
            left_alone.append(Without(module, names))
    left_alone.append(Without(trainer.model, _CACHED))
    return {"trainer": root} | callbacks, [Without(root, _OF_THE_LOOP), *left_alone]


def _reports(callback: object) -> bool:
    """The framework's own callbacks hold only bars and connections, unless they export a state."""
    return type(callback).__module__.startswith("transformers.") and not isinstance(callback, ExportableState)
