"""The state that Lightning's own protocol names: of callbacks, the DataModule, and the hooks of checkpoints.

It may differ between ranks, as a best score does that is not synchronized. So it is private, except for its large
tensors, such as averaged weights, which are taken to be the same on all ranks.
"""

from __future__ import annotations

from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.trainer import call
from torch import Tensor

from coxless.integrations.trees import decode, encode
from coxless.training.elastic.buffers import LARGE
from coxless.training.state.delta.rooms import copy_of

_UNSAVED = ("current_score", "_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
"""What decides about a ModelCheckpoint's next file, and is not in its `state_dict`."""
_CARRIED_ELSEWHERE = (
    *("loops", "optimizer_states", "lr_schedulers", "hyper_parameters", "hparams_type"),
    *("datamodule_hyper_parameters", "datamodule_hparams_type"),
)


def capture(trainer: Trainer, parameters: dict[str, Any], *, hooks: bool) -> tuple[dict[str, Any], list[Tensor]]:
    """Return the private tree, and copies of the large tensors.

    Args:
        trainer: Whose state.
        parameters: The model's, by name. They are only named in the tree.
        hooks: Whether there is an `on_save_checkpoint` to call.

    Raises:
        TypeError: The state has a value that cannot be sent.
    """
    large: list[Tensor] = []
    names = {_identity(each): name for name, each in parameters.items()} if hooks else {}

    def elsewhere(tensor: Tensor) -> str | int | None:
        if names and (name := names.get(_identity(tensor))) is not None:
            return name
        if tensor.nbytes <= LARGE:
            return None
        large.append(copy_of(tensor))
        return len(large) - 1

    def encoded(value: Any, origin: str) -> Any:
        try:
            return encode(value, elsewhere)
        except TypeError as error:
            raise TypeError(f"{origin}: {error}. Keep numbers, strings, tensors, and containers of these") from None

    callbacks = trainer.callbacks
    tree: dict[str, Any] = {
        "callbacks": [encoded(each.state_dict(), f"{type(each).__name__}.state_dict()") for each in callbacks],
        "unsaved": [encode([getattr(each, name) for name in _UNSAVED]) for each in _savers(trainer)],
    }
    if (datamodule := trainer.datamodule) is not None:
        tree["datamodule"] = encoded(datamodule.state_dict(), f"{type(datamodule).__name__}.state_dict()")
    if hooks:
        checkpoint = trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
        tree["checkpoint"] = {
            key: encoded(value, f"checkpoint[{key!r}] of on_save_checkpoint")
            for key, value in checkpoint.items()
            if key not in (*_CARRIED_ELSEWHERE, "callbacks")
        }
    return tree, large


def _identity(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype


def _savers(trainer: Trainer) -> list[ModelCheckpoint]:
    return [each for each in trainer.checkpoint_callbacks if isinstance(each, ModelCheckpoint)]


def restore(trainer: Trainer, tree: dict[str, Any], large: list[Tensor], shared: dict[str, Any]) -> None:
    """Undo `capture`, with the hooks that Lightning calls when it resumes from a file."""
    state = decode(
        tree, trainer.strategy.root_device, lambda key: shared["model"][key] if isinstance(key, str) else large[key]
    )
    callbacks = list(zip(trainer.callbacks, state["callbacks"], strict=True))
    if "checkpoint" in state:
        checkpoint = state["checkpoint"] | {
            "callbacks": {callback.state_key: saved for callback, saved in callbacks if saved},
            "optimizer_states": shared["optimizer"],
            "lr_schedulers": decode(shared["schedulers"], trainer.strategy.root_device),
            "loops": trainer._checkpoint_connector._get_loops_state_dict(),
            "hyper_parameters": dict(trainer.lightning_module.hparams),
        }
        call._call_lightning_module_hook(trainer, "on_load_checkpoint", checkpoint)
        call._call_callbacks_on_load_checkpoint(trainer, checkpoint)
    if state.get("datamodule"):
        trainer.datamodule.load_state_dict(state["datamodule"])
    for callback, saved in callbacks:
        if saved:
            callback.load_state_dict(saved)
    for saver, values in zip(_savers(trainer), state["unsaved"], strict=True):
        vars(saver).update(zip(_UNSAVED, values, strict=True))
