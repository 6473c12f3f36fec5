"""Loads what Lightning's Trainer has saved in an elastic function, straight into a Trainer that is set up."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from coxless._internal.pytorch.private import buffers_of, mark_stepped
from coxless._internal.state.buffers import put_buffer
from coxless._internal.trees import generators
from coxless._internal.trees.mapping import copied
from coxless.errors import StateMismatchError
from coxless.savepoints.messages import STEP
from coxless.savepoints.rank.state.things import is_a
from coxless.savepoints.released.released import Released, Tree
from coxless.savepoints.released.trees import decode
from coxless.savepoints.trainers.lightning.logged import Logged
from coxless.savepoints.trainers.lightning.packages import callbacks_of, stock
from coxless.savepoints.trainers.lightning.progress import Progress
from coxless.training.state.optimizer_state import load_state

_UNSAVED = ("current_score", "_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
"""The attributes of a ModelCheckpoint that were saved beside its `state_dict`."""


def position(released: Released, rank: int) -> Tree:
    """What the set-up needs of an old rank's state, in today's form. Empty if it is not a Lightning Trainer's."""
    shared, private = released.shared, released.private_of(rank)
    if "phase" not in shared or "identity" not in private.get("rare", ()):
        return {}
    identity = private["rare"]["identity"]
    versions = [each for each in identity["versions"] if each is not None]
    outputs = {
        "run": identity["run"],
        "savepoints": shared.get("number", 0),
        "folders": {"trainer": 0, "versions": versions, "configs": []},
        "orphans": [],
        "obsolete": shared.get("to remove", []),
        "rows": private.get("rows", []),
    }
    if shared["phase"] == "begun":  # only the folders were fixed
        return {"outputs": outputs}
    in_epoch = shared["phase"] not in ("epoch", "ended")
    fetched = shared["progress"]["fit_loop.epoch_loop.batch_progress.current.ready"] if in_epoch else 0
    training = private["data"] | {"origin": private["rare"]["origin"] or None, "fetched": fetched, "attributes": None}
    return {"outputs": outputs, "setup": {"ckpt_path": shared["ckpt_path"]}, "training": training, "in epoch": in_epoch}


def restore(trainer: Any, session: Any, progress: Progress, move_loaders: Callable[[], None]) -> Callable[[], None]:
    """Load `session.released`. Returns what remains to be done of its last batch.

    Raises:
        StateMismatchError: The script has made other parameters or schedulers.
    """
    released, client, device = session.released, session.client, trainer.strategy.root_device
    donor, owners = client.rank % released.size, _owners(trainer)
    shared, private = released.shared, released.private_of(donor)
    counters = {key if "." in key else f"trainer.{key}": each for key, each in shared["progress"].items()}
    counters["validated"] = counters.pop("trainer.validated")
    for path in private["attributes"].keys() & owners.keys():
        if donor == client.rank or not _is_metric(owners[path]):  # a sample counts on one rank
            attributes = owners[path].__dict__
            for name, tree in private["attributes"][path].items():
                attributes[name] = decode(tree, device, live=attributes.get(name))
    _load_states(trainer, private["states"], shared)
    progress.load_state_dict(counters)
    move_loaders()
    _make_validation_loaders(trainer, shared["validation loaders"])
    progress.load_state_dict(counters)
    _load_weights(trainer, shared)
    _load_buffers(trainer.lightning_module, released.buffers_of(donor))
    logged = Logged(trainer, owners)
    logged.load_state_dict(_logged(private["logged"], device))
    if released.size != client.size:
        inherited = range(client.rank, released.size, client.size)
        logged.inherit([_logged(released.private_of(rank)["logged"], device) for rank in inherited])
    if donor == client.rank:
        generators.restore(private["generators"], device)
    client.step = client.row[STEP] = max(client.step, trainer.global_step)
    return partial(_finish_batch, trainer, shared["phase"])


def _is_metric(value: object) -> bool:
    return is_a(value, "torchmetrics", "Metric") or is_a(value, "torchmetrics", "MetricCollection")


def _owners(trainer: Any) -> Tree:
    """By the paths under which their attributes were saved."""
    owners = dict(trainer.lightning_module.named_modules(prefix="model"))
    for index, callback in enumerate(trainer.callbacks):
        owners[f"callbacks[{index}]"] = callback
        for name, value in vars(callback).items():
            if _is_metric(value):
                owners |= value.named_modules(prefix=f"callbacks[{index}].{name}")
    return owners


def _load_states(trainer: Any, tree: Tree, shared: Tree) -> None:
    """Those of Lightning's own protocol, with the hooks that it calls when it resumes from a file."""
    device, hooks = trainer.strategy.root_device, stock(trainer, "trainer.call")
    state = decode(tree, device, lambda key: shared["model"][key] if isinstance(key, str) else shared["large"][key])
    if len(state["callbacks"]) != len(trainer.callbacks):
        raise StateMismatchError(
            f"the checkpoint has {len(state['callbacks'])} callbacks, and the Trainer {len(trainer.callbacks)}: give "
            "it the same ones"
        )
    callbacks = list(zip(trainer.callbacks, state["callbacks"], strict=True))
    if "checkpoint" in state:
        checkpoint = state["checkpoint"] | {
            "callbacks": {callback.state_key: saved for callback, saved in callbacks if saved},
            "optimizer_states": copied(shared["optimizer"]),
            "lr_schedulers": decode(shared["schedulers"], device),
            "loops": trainer._checkpoint_connector._get_loops_state_dict(),
            "hyper_parameters": dict(trainer.lightning_module.hparams),
        }
        hooks._call_lightning_module_hook(trainer, "on_load_checkpoint", checkpoint)
        hooks._call_callbacks_on_load_checkpoint(trainer, checkpoint)
    for owner, saved in [(trainer.datamodule, state.get("datamodule")), *callbacks]:
        if saved:
            owner.load_state_dict(saved)
    for saver, values in zip(callbacks_of(trainer, "ModelCheckpoint"), state["unsaved"], strict=True):
        vars(saver).update(zip(_UNSAVED, values, strict=True))


def _make_validation_loaders(trainer: Any, made: Tree | None) -> None:
    if made is None:
        return
    loop, epochs = trainer.fit_loop.epoch_loop.val_loop, trainer.fit_loop.epoch_progress.current
    epochs.processed = epochs.completed = made["epoch"]
    if trainer.reload_dataloaders_every_n_epochs:
        loop._combined_loader = None
    trainer.validating = True
    loop.setup_data()
    trainer.training = True
    for loader, was_running in zip(loop._combined_loader.flattened, made["workers"], strict=True):
        if was_running and loader._iterator is None:  # persistent workers draw their seed only once
            iter(loader)


def _load_weights(trainer: Any, shared: Tree) -> None:
    device, saved = trainer.strategy.root_device, shared["model"]
    named = _parameters(trainer.lightning_module, trainer.optimizers)
    fitting = {name for name in saved.keys() & named.keys() if saved[name].shape == named[name].shape}
    if unfit := (saved.keys() | named.keys()) - fitting:
        raise StateMismatchError(f"the parameter {min(unfit)!r} is not as in the checkpoint: build the same model")
    if (len(shared["optimizer"]), len(shared["schedulers"])) != (
        len(trainer.optimizers),
        len(trainer.lr_scheduler_configs),
    ):
        raise StateMismatchError("the checkpoint has other optimizers or schedulers: configure the same ones")
    with torch.no_grad():
        for name, parameter in named.items():
            parameter.copy_(saved[name]).requires_grad_(name not in shared["frozen"])
            if name in shared.get("gradients", ()):
                parameter.grad = torch.empty_like(parameter).copy_(shared["gradients"][name])
    for optimizer, groups, state in zip(trainer.optimizers, shared["groups"], shared["optimizer"], strict=True):
        for group in groups[len(optimizer.param_groups) :]:  # a hook has added them
            optimizer.add_param_group({"params": [named[name] for name in group]})
        load_state(optimizer, copied(state), keep_dtypes=True)
        mark_stepped(optimizer)
    for config, state in zip(trainer.lr_scheduler_configs, shared["schedulers"], strict=True):
        config.scheduler.load_state_dict(decode(state, device))
    if precision := decode(shared["precision"], device):
        trainer.precision_plugin.load_state_dict(precision)
    if shared["broadcasts buffers"] is not None:
        trainer.model.require_forward_param_sync = shared["broadcasts buffers"]


def _parameters(model: nn.Module, optimizers: list[Optimizer]) -> dict[str, nn.Parameter]:
    """Those that only an optimizer knows count as the model's."""
    named = dict(model.named_parameters())
    names = {id(parameter): name for name, parameter in named.items()}
    for number, optimizer in enumerate(optimizers):
        for index, parameter in enumerate(each for group in optimizer.param_groups for each in group["params"]):
            named[names.setdefault(id(parameter), f"optimizers[{number}][{index}]")] = parameter
    return named


def _load_buffers(model: nn.Module, buffers: dict[str, torch.Tensor | None]) -> None:
    for name, value in buffers.items():
        prefix, _, own = name.rpartition(".")
        module = model.get_submodule(prefix)
        if value is None or buffers_of(module).get(own) is None:  # a forward pass may have registered it
            buffers_of(module)[own] = value if value is None else value.to(model.device, copy=True)
        else:
            put_buffer(model, module, own, value)


def _logged(tree: Tree, device: torch.device) -> Tree:
    results = {key: each | {"held": decode(each["held"], device)} for key, each in tree["results"].items()}
    return {"results": results, "connector": decode(tree["connector"], device)}


def _finish_batch(trainer: Any, phase: str) -> None:
    """A savepoint could lie just after the optimizer's step if no hook after it read the batch or the outputs."""
    loop = trainer.fit_loop.epoch_loop
    if phase == "stepped":
        loop.batch_progress.increment_processed()
        loop.update_lr_schedulers("step", update_plateau_schedulers=False)
        if loop._num_ready_batches_reached():
            loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        stock(trainer, "trainer.call")._call_callback_hooks(trainer, "on_train_batch_end", {}, None, loop.batch_idx)
        trainer._logger_connector.on_batch_end()
        loop.batch_progress.increment_completed()
        trainer._logger_connector.update_train_step_metrics()
    if phase != "validated":
        loop.on_advance_end(trainer.fit_loop._data_fetcher)
    loop.on_iteration_done()
