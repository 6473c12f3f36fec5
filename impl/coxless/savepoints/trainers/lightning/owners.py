"""The objects of a training, sorted by how their state is carried."""

import copy
import time
from typing import Any

from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from coxless.savepoints._internal.introspection.libraries import Without
from coxless.savepoints.rank.state.fields import Fields
from coxless.savepoints.trainers.lightning.packages import callbacks_of, stock


def tracked(trainer: Any) -> list[Any]:
    """What `coxless.track` would be given. A callback's modules are among it: averaged weights, and torchmetrics."""
    within = set(trainer.lightning_module.modules())
    held = [each for callback in trainer.callbacks for each in vars(callback).values() if isinstance(each, nn.Module)]
    averager = getattr(trainer.strategy, "_model_averager", None)
    return [
        trainer.model,
        *(each for each in held if each not in within),
        *trainer.optimizers,
        *(each.scheduler for each in trainer.lr_scheduler_configs),
        trainer.scaler,
        averager and Fields(averager),
    ]


class Structure:
    """The optimizers, schedulers and parameters that the set-up has built. A new start would build only these."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._objects, self._shapes = self._present_objects(), self._present_shapes()
        self._is_suspect = True
        self._hook = register_module_parameter_registration_hook(self._registered)
        self.is_changed = False

    def _registered(self, *_: object) -> None:
        self._is_suspect = True

    def _present_objects(self) -> list[object]:
        return [*self._trainer.optimizers, *(each.scheduler for each in self._trainer.lr_scheduler_configs)]

    def _present_shapes(self) -> dict[str, object]:
        parameters = self._trainer.lightning_module.named_parameters()
        return {  # ZeRO-3 empties and gathers a parameter in turns
            name: None if nn.parameter.is_lazy(each) else getattr(each, "ds_shape", each.shape)
            for name, each in parameters
        }

    def check(self, *, thoroughly: bool) -> None:
        """Update `is_changed`. Unless thoroughly, look at the parameters only if torch has registered one since."""
        self.is_changed |= self._present_objects() != self._objects
        if (thoroughly or self._is_suspect) and not self.is_changed:
            self.is_changed = self._present_shapes() != self._shapes
            self._is_suspect = None in self._shapes.values()  # a lazy one gets its shape without a hook

    def close(self) -> None:
        """Remove the hook."""
        self._hook.remove()


def stateful(trainer: Any) -> dict[str, Any]:
    """Those with a `state_dict` of Lightning's protocol, by a name that is the same in each start."""
    found = {f"callbacks[{index}]": each for index, each in enumerate(trainer.callbacks)}
    others = {"datamodule": trainer.datamodule, "precision": None if trainer.scaler else trainer.precision_plugin}
    return found | {name: each for name, each in others.items() if each is not None}


def with_attributes(trainer: Any) -> dict[str, Any]:
    """Those whose attributes are carried as well. A timer's are readings of this process's clock."""
    kinds = stock(trainer, "callbacks")
    passed_over = kinds.ProgressBar, kinds.Timer, type(trainer.precision_plugin)
    return {name: each for name, each in stateful(trainer).items() if not isinstance(each, passed_over)}


def reconsider_stop(trainer: Any) -> None:
    """A new launch goes on after a stop by a callback, unless one of Lightning's would stop it again as it is now."""
    stoppers = callbacks_of(trainer, "EarlyStopping")
    left = [each.time_remaining() for each in callbacks_of(trainer, "Timer")]
    is_late = any(each is not None and each <= 0 for each in left)
    stands = is_late or any(_still_stops(each, trainer) for each in stoppers)
    trainer.should_stop = trainer.strategy.reduce_boolean_decision(stands, all=False)
    for each in () if trainer.should_stop else stoppers:
        each.stopped_epoch, each.stopping_reason_message = 0, None
        each.stopping_reason = type(each.stopping_reason).NOT_STOPPED


def _still_stops(stopper: Any, trainer: Any) -> bool:
    if not stopper.stopping_reason.value or (score := trainer.callback_metrics.get(stopper.monitor)) is None:
        return False
    again = copy.copy(stopper)
    again.wait_count -= 1  # it has counted this score already
    return bool(again._evaluate_stopping_criteria(score.squeeze())[0])


def unused_clocks(trainer: Any) -> list[Without]:
    """The timer of each ModelCheckpoint that does not save by time. If carried, each new launch would warn of it."""
    savers = callbacks_of(trainer, "ModelCheckpoint")
    return [Without(each, ["_last_time_checked"]) for each in savers if each._train_time_interval is None]


def restart_clocks(trainer: Any) -> None:
    """The monotonic clock of another machine says nothing here."""
    for callback in trainer.callbacks:
        if getattr(callback, "_last_time_checked", None) is not None:
            callback._last_time_checked = time.monotonic()
