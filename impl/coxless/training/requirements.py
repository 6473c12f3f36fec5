"""Checks of the model, the optimizers and the loop body for what `DataParallel` does not support.

Each of these mistakes would otherwise end all ranks later.
"""

import inspect
import weakref
from collections.abc import Iterable, Sequence

from torch import Tensor, nn
from torch.amp import GradScaler
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from coxless._internal.pytorch.dtensors import is_dtensor
from coxless._internal.pytorch.gradient_hooks import GradientHook
from coxless._internal.pytorch.private import has_scheduler, notes_of, tree_leaves
from coxless.errors import LoopRuleError
from coxless.runtime.crew import Crew
from coxless.training.rules.gradients import has_nonzero_gradient
from coxless.training.rules.passes import DROPPED, Passes, Strictness

_GUIDE = "The manual shows the changes, under 'Port a DDP script' in docs/training.md"
_WRAPPERS = {
    "FullyShardedDataParallel": "its flat parameters cannot be sent to another replica. Shard the model with "
    "fully_shard instead, or protect it by savepoints, with coxless.track",
    "DistributedDataParallel": "it averages the gradients itself, over a process group that does not survive. Give the "
    f"model without it. {_GUIDE}",
    "SyncBatchNorm": "it needs a process group of torch.distributed. Without one, it is a BatchNorm that goes by the "
    "samples of its own rank, and says nothing. Take nn.BatchNorm2d, or another normalisation",
}
_DISTRIBUTED_OPTIMIZERS = {
    "ZeroRedundancyOptimizer": "each rank holds only a part of its state, so no rank could give the whole state to "
    "another one. Give the optimizer that it wraps, such as torch.optim.AdamW, or protect a script on "
    "DistributedDataParallel by savepoints, with coxless.track",
    "PostLocalSGDOptimizer": "it averages the weights itself, over a process group that does not survive. Give the "
    "optimizer that it wraps, or protect a script on DistributedDataParallel by savepoints, with coxless.track",
    "DistributedOptimizer": "it updates the parameters of other processes by RPC, and here each rank updates its own. "
    "Give an optimizer of torch.optim",
}


def check_trainable(model: nn.Module, optimizers: Iterable[Optimizer]) -> None:
    """Check that `DataParallel` supports this model and these optimizers.

    Raises:
        ValueError: A parameter is lazy, or on the device "meta".
        TypeError: The model has a DDP, FSDP1 or SyncBatchNorm module, or an optimizer is distributed or needs a
            closure.
    """
    for module in model.modules():
        if reason := _WRAPPERS.get(type(module).__name__):
            raise TypeError(f"a {type(module).__name__} cannot be trained by DataParallel: {reason}")
    if without := [name for name, parameter in model.named_parameters() if parameter.is_meta]:
        raise ValueError(
            f"parameter {without[0]!r} is on the device 'meta' and has no numbers: move the model with to_empty(), and "
            "initialise it or load its weights"
        )
    if lazy := [name for name, parameter in model.named_parameters() if is_lazy(parameter)]:
        raise ValueError(
            f"parameter {lazy[0]!r} has no shape yet: run one batch through the model, and make the optimizer after "
            "that"
        )
    for optimizer in optimizers:
        refuse_distributed(optimizer)
        closure = inspect.signature(optimizer.step).parameters.get("closure")
        if closure is not None and closure.default is inspect.Parameter.empty:
            raise TypeError(
                f"{type(optimizer).__name__} computes the loss several times in one update, by a closure, and the "
                "ranks average once: take an optimizer whose step() needs none"
            )


def check_sharded(crew: object, scaler: GradScaler | None) -> None:
    """Raise TypeError if a sharded model cannot be trained: `crew` is not one of hosts, or `scaler` is enabled."""
    if isinstance(crew, Crew):
        raise TypeError(
            "the model is sharded over ranks (it has DTensors), and each rank of this crew needs a whole one. Start "
            "each replica with `coxless run --sharded`, call coxless.hosts.join_from_env(), and shard over "
            "crew.device_mesh(). Or protect the script by savepoints, with coxless.track"
        )
    if scaler is not None and scaler.is_enabled():
        raise TypeError("a GradScaler cannot be used with a sharded model: train in bfloat16, which needs none")


def refuse_shards(*arguments: object) -> None:
    """Raise TypeError if these arguments for `DataParallel.once` contain a DTensor.

    `once` runs its function on one rank, which would see only its own shard.
    """
    if any(map(is_dtensor, tree_leaves(arguments))):
        raise TypeError(
            "once() got a DTensor, and its function runs on one rank, which has one shard: call full_tensor() on all "
            "ranks first, or take coxless.training.whole_weights() of a checkpoint"
        )


def refuse_distributed(optimizer: object) -> None:
    """Raise TypeError for an optimizer that talks to other ranks, a wrapper of one, or an object of Accelerate."""
    parts = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    if prepared := [type(each).__name__ for each in parts if type(each).__module__.startswith("accelerate.")]:
        raise TypeError(
            f"Accelerate's {prepared[0]} cannot be used with DataParallel: its process group does not survive. Leave "
            f"out the Accelerator and its prepare(). {_GUIDE}. Or protect the script by savepoints, with coxless.track"
        )
    for each in (optimizer, *getattr(optimizer, "__dict__", {}).values()):
        for kind in type(each).__mro__:
            reason = _DISTRIBUTED_OPTIMIZERS.get(kind.__name__)
            if reason is not None and kind.__module__.startswith("torch.distributed.optim"):
                raise TypeError(f"a {kind.__name__} cannot be used with DataParallel: {reason}")


def check_scheduled(optimizers: Iterable[Optimizer], schedulers: Iterable[object]) -> None:
    """Raise ValueError if an optimizer has a learning rate scheduler that is not part of the training state.

    A joining rank would train with another learning rate. `schedulers` has what is in the training state: the
    schedulers given to `DataParallel`, and all objects given to its `register`.
    """
    known = {id(getattr(each, "optimizer", None)) for each in schedulers}
    # This reads a flag that torch itself sets, to see whether scheduler and optimizer step in the right order.
    if any(has_scheduler(each) and id(each) not in known for each in optimizers):
        raise ValueError(
            "the optimizer has a scheduler of its learning rate, which DataParallel does not know: give it as the "
            "fourth argument, and leave its step() out of the loop; or `register` it, and make its step in an observer "
            "at 'applied'"
        )


_LEAVE_OUT = (
    "the loop body called step() of the {}: leave that out. DataParallel makes the update itself, once the crew has "
    "committed it, and the scheduler's step after it"
)


class LoopBodyGuard:
    """Raises an error if the loop body calls `step()`, `update()` or `zero_grad()`, which the trainer does itself.

    A ported loop may still have these calls. With `optimizer.step()` each rank would apply its own gradients, and a
    single rank would apply them twice. A scheduler's step would count twice. After `scaler.update()` the gradients
    would be unscaled a second time. With `zero_grad()` at its end, a loop would train nothing.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        schedulers: Iterable[object],
        scaler: GradScaler | None = None,
        *,
        allow_gradient_changes: bool = False,
    ) -> None:
        self.strictness = Strictness(allow_gradient_changes)
        self.passes: Passes | None = None
        """Observes the backward passes of the present loop body, until `release`."""
        self._refusing = False
        self._optimizers, self._schedulers, self._scaler = list(optimizers), list(schedulers), scaler
        self._had_gradients = False
        self._before: tuple[object, object] = None, None
        self._hooks: list[GradientHook] = []
        me = weakref.ref(self)

        def refuse(*_: object) -> None:
            own = me()
            if own is not None and own._refusing:
                raise LoopRuleError(_LEAVE_OUT.format("optimizer"))

        for optimizer in optimizers:
            weakref.finalize(self, optimizer.register_step_pre_hook(refuse).remove).atexit = False

    def watch(self, *, first: bool = False) -> None:
        """Start to detect calls that the loop body must leave to the trainer, such as `optimizer.step()`.

        `first` means that this is the process's first update. Hooks then record whether the body computes any gradient,
        so that `check_gradients` can detect a `zero_grad()` after the backward pass.
        """
        if first and self._scaler is not None:  # a rank without samples scales nothing, and `unscale_` insists on it
            self._scaler.scale(self._optimizers[0].param_groups[0]["params"][0].detach().new_zeros(()))
        self._refusing, self._had_gradients, self._before = True, False, (self._made(), notes_of(self._scaler))
        self._hooks = (
            [GradientHook(each, self._look, has_nonzero_gradient) for each in self._trained()] if first else []
        )

    def release(self) -> None:
        """Allow `optimizer.step()` again and remove the gradient hooks, since the loop body has ended or was left."""
        self._refusing = False
        if self.passes is not None:
            self.passes.end()
            self.passes = None
        while self._hooks:
            hook = self._hooks.pop()
            hook.remove()
            self._had_gradients = self._had_gradients or bool(hook.traced)

    def check(self) -> None:
        """Raise LoopRuleError if the loop body has called `scheduler.step()` or `scaler.update()` since `watch`."""
        made, noted = self._before
        if self._made() != made:
            raise LoopRuleError(_LEAVE_OUT.format("scheduler"))
        if notes_of(self._scaler) is not noted:
            raise LoopRuleError(
                "the loop body called update() of the GradScaler: leave that out. DataParallel does it after the update"
            )

    def check_gradients(self) -> None:
        """Raise LoopRuleError if the loop body computed gradients and then dropped them, as by `zero_grad()`.

        It checks only after `watch(first=True)`, and raises if all averaged gradients are None or zero. So call it
        after the all-reduce, and not if all ranks had weight 0, which leaves no gradient.
        """
        if self._had_gradients and not any(map(has_nonzero_gradient, self._trained())):
            raise LoopRuleError(DROPPED)

    def _trained(self) -> list[Tensor]:
        groups = (group for optimizer in self._optimizers for group in optimizer.param_groups)
        return [parameter for group in groups for parameter in group["params"] if parameter.requires_grad]

    def _look(self, parameter: Tensor) -> None:
        self._had_gradients = self._had_gradients or bool(has_nonzero_gradient(parameter))

    def _made(self) -> object:
        return [getattr(scheduler, "last_epoch", None) for scheduler in self._schedulers]
