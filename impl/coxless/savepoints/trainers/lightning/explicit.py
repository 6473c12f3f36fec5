"""What a checkpoint of Lightning has besides weights, optimizers and loops. It is saved under `--state explicit`."""

from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any

from torch.optim import Optimizer

from coxless.savepoints.trainers import exported
from coxless.savepoints.trainers.lightning.packages import callbacks_of, stock

Tree = dict[str, Any]
_OF_A_SAVER = ("_last_global_step_saved", "_last_checkpoint_saved")
"""Without them a resumed ModelCheckpoint would save one step twice."""


class ExplicitState:
    """The `state_dict`s of callbacks and the DataModule, and what the script's `on_save_checkpoint` hooks add."""

    def __init__(self, trainer: Any, states: Tree) -> None:
        """states: the caller fills it with the `state_dict`s before a save, and takes them from it after a load."""
        self._trainer, self._states = trainer, states
        self._added: Tree = {}
        self._savers = {each.state_key: each for each in callbacks_of(trainer, "ModelCheckpoint")}

    def state_dict(self) -> Tree:
        """Raises TypeError for a value that cannot be saved."""
        savers = {key: {name: getattr(each, name) for name in _OF_A_SAVER} for key, each in self._savers.items()}
        return {
            "states": {name: exported.encode(each, f"{name}.state_dict()") for name, each in self._states.items()},
            "added": exported.encode(self._call_save_hooks(), "on_save_checkpoint's checkpoint"),
            "savers": savers,
        }

    def load_state_dict(self, tree: Tree) -> None:
        """Undo `state_dict`, except for `call_load_hooks`."""
        self._states.update({name: exported.decode(each) for name, each in tree["states"].items()})
        self._added = exported.decode(tree["added"])
        for key in self._savers.keys() & tree["savers"].keys():
            vars(self._savers[key]).update(tree["savers"][key])

    def _call_save_hooks(self) -> Tree:
        """Return the entries that they have added or replaced, also within a stock entry such as "state_dict"."""
        if not (hooks := self._hooks("on_save_checkpoint")):
            return {}
        before = self._stock_entries()
        checkpoint = {key: dict(each) if type(each) is dict else each for key, each in before.items()}
        for hook in hooks:
            hook(checkpoint)
        added = _replaced(checkpoint, before)
        return added | {key: _replaced(added[key], before[key]) for key in _tables(added, before)}

    def call_load_hooks(self, load_weights: Callable[[], None]) -> None:
        """Give the script's `on_load_checkpoint` hooks the restored training, with the saved entries."""
        added, self._added = self._added, {}
        if hooks := self._hooks("on_load_checkpoint"):
            load_weights()
            now = self._stock_entries()
            checkpoint = now | added | {key: now[key] | added[key] for key in _tables(added, now)}
            for hook in hooks:
                hook(checkpoint)

    def _hooks(self, name: str) -> list[Callable[[Tree], object]]:
        """In Lightning's order. Its own hooks move the weights of modules, which a savepoint has anyway."""
        trainer, module = self._trainer, self._trainer.lightning_module
        hooks = [partial(getattr(each, name), trainer, module) for each in trainer.callbacks]
        hooks.insert(0 if name == "on_load_checkpoint" else len(hooks), partial(getattr(module, name)))
        return [each for each in hooks if not is_stock(each.func)]

    def _stock_entries(self) -> Tree:
        """This rank's part of each: `dump_checkpoint` would gather a sharded model."""
        trainer, module = self._trainer, self._trainer.lightning_module
        tensors = chain(module.named_parameters(remove_duplicate=False), module.named_buffers(remove_duplicate=False))
        plain = [each for each in trainer.optimizers if type(each).state_dict is Optimizer.state_dict]
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": stock(trainer, "trainer.trainer").pl.__version__,
            "state_dict": {name: each.detach() for name, each in tensors},
            "loops": trainer._checkpoint_connector._get_loops_state_dict(),
            "callbacks": {each.state_key: state for each in trainer.callbacks if (state := each.state_dict())},
            "optimizer_states": [each.state_dict() for each in plain],
            "lr_schedulers": [each.scheduler.state_dict() for each in trainer.lr_scheduler_configs],
            "hyper_parameters": dict(module.hparams),
        }


def is_stock(definition: object) -> bool:
    """Return whether Lightning has defined a class or a method."""
    return str(getattr(definition, "__module__", "")).startswith(("lightning.pytorch.", "pytorch_lightning."))


def _replaced(now: Tree, before: Tree) -> Tree:
    return {key: each for key, each in now.items() if key not in before or before[key] is not each}


def _tables(added: Tree, entries: Tree) -> list[str]:
    return [key for key, each in added.items() if isinstance(each, dict) and isinstance(entries.get(key), dict)]
