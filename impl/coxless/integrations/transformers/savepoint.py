"""The state that all ranks of a Trainer share, as it was at a savepoint.

Weights and moments are not copied: the optimizer changes them only between a vote and the next savepoint. What else
writes them runs under `protecting`, which copies a tensor just before its first write.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from coxless.errors import StateMismatchError
from coxless.integrations.trees import NotPlainError, decode, encode
from coxless.training.elastic.buffers import version_of
from coxless.training.elastic.unwinding import TornSavepointError
from coxless.training.state.delta.rooms import copies_of, copy_of

_KEEP_THE_NUMBERS = frozenset({"requires_grad_", "share_memory_", "detach_"})


class SharedState:
    """A `Savepoint` of a Trainer."""

    def __init__(
        self, trainer: Any, parameters: dict[str, Tensor], others: dict[str, Any], *, gradients: bool = False
    ) -> None:
        """Note the state as it is now.

        Args:
            trainer: Within `train()`.
            parameters: Its model's, by name.
            others: More parts of the tree, which never change.
            gradients: Whether a callback will still read the gradients.
        """
        self._parameters, self._optimizer = parameters, trainer.optimizer
        self._versions = [version_of(each) for each in parameters.values()]
        self._copies: dict[int, Tensor] = {}
        self._by_storage: dict[int, list[Tensor]] | None = None
        self._groups = [
            {name: _copied(each) for name, each in group.items() if name != "params"}
            for group in trainer.optimizer.param_groups
        ]
        scaler = trainer.accelerator.scaler
        self._others = others | {
            "scheduler": _scheduler_tree(trainer.lr_scheduler),
            "scaler": None if scaler is None else scaler.state_dict(),
            "step_was_skipped": bool(trainer.accelerator.optimizer_step_was_skipped),
            "trainable": [each.requires_grad for each in parameters.values()],
            "gradients": {name: each.grad for name, each in parameters.items()} if gradients else {},
        }

    def state_dict(self) -> dict[str, Any]:
        """See `Savepoint`."""
        for (name, parameter), version in zip(self._parameters.items(), self._versions, strict=True):
            if version_of(parameter) != version and id(parameter) not in self._copies:
                raise TornSavepointError(
                    f"the parameter {name!r} was written outside of the optimizer's step and of callbacks: do that in "
                    "a callback's on_step_end"
                )
        optimizer = self._optimizer.state_dict()
        groups = [
            then | {"params": now["params"]} for now, then in zip(optimizer["param_groups"], self._groups, strict=False)
        ]
        moments = {
            index: {name: self._copies.get(id(each), each) for name, each in state.items()}
            for index, state in optimizer["state"].items()
        }
        return self._others | {
            "model": {name: self._copies.get(id(each), each).detach() for name, each in self._parameters.items()},
            "optimizer": optimizer | {"state": moments, "param_groups": groups},
        }

    def protecting(self) -> TorchFunctionMode:
        """A context in which weights and moments may be written."""
        return _BeforeWrites(self._copy_what_shares)

    def copy_weights(self) -> None:
        """From now on anything may write the weights. The copy lies on the CPU."""
        rest = [each for each in self._parameters.values() if id(each) not in self._copies]
        self._copies.update(zip(map(id, rest), copies_of(rest, "cpu"), strict=True))

    def drop_copies(self) -> None:
        """A later savepoint is committed."""
        self._copies.clear()

    def _copy(self, tensor: Tensor) -> None:
        if id(tensor) not in self._copies:
            self._copies[id(tensor)] = copy_of(tensor, "cpu")

    def _copy_what_shares(self, written: Tensor) -> None:
        if self._by_storage is None:
            self._by_storage = defaultdict(list)
            moments = (each for state in self._optimizer.state.values() for each in state.values())
            for tensor in (*self._parameters.values(), *(each for each in moments if isinstance(each, Tensor))):
                self._by_storage[_storage(tensor)].append(tensor)
        for tensor in self._by_storage.get(_storage(written), ()):
            self._copy(tensor)


def load_weights(parameters: dict[str, Tensor], shared: dict[str, Any]) -> None:
    """Raises StateMismatchError if the function has made another model this time."""
    saved = shared["model"]
    looks = [{name: (each.dtype, tuple(each.shape)) for name, each in side.items()} for side in (parameters, saved)]
    for name in (*parameters, *saved):
        if (now := looks[0].get(name, "missing")) != (then := looks[1].get(name, "missing")):
            raise StateMismatchError(
                f"the parameter {name!r} is {now} in the model, and {then} in the state to resume: make the same model "
                "in each call. A model from outside of the function must get its adapters outside, too"
            )
    for (name, tensor), trainable in zip(saved.items(), shared["trainable"], strict=True):
        parameters[name].detach().copy_(tensor)
        parameters[name].requires_grad_(trainable)
        gradient = shared["gradients"].get(name)
        parameters[name].grad = None if gradient is None else gradient.to(parameters[name].device, copy=True)


def load_optimization(trainer: Any, shared: dict[str, Any]) -> None:
    """Load the optimizer, the scheduler and the gradient scaler. The optimizer may take over the tree's tensors."""
    trainer.optimizer.load_state_dict(shared["optimizer"])
    trainer.optimizer._is_overflow = shared["step_was_skipped"]
    trainer.lr_scheduler.load_state_dict(decode(shared["scheduler"], trainer.args.device))
    if shared["scaler"] is not None:
        trainer.accelerator.scaler.load_state_dict(shared["scaler"])


def _scheduler_tree(scheduler: Any) -> Any:
    try:
        return encode(scheduler.state_dict())
    except NotPlainError as error:
        raise TypeError(
            f"the state_dict() of the scheduler {type(scheduler).__name__} holds {error.what}, which cannot be sent to "
            "another rank: let it return numbers, strings and tensors"
        ) from None


def _copied(value: Any) -> Any:
    return value.clone() if isinstance(value, Tensor) else value


def _storage(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if tensor.layout is torch.strided else 0


class _BeforeWrites(TorchFunctionMode):  # type: ignore[misc]
    """Tells of each tensor that is about to be written. Unlike a version counter, it sees writes through `.data`."""

    def __init__(self, tell: Callable[[Tensor], None]) -> None:
        super().__init__()
        self._tell = tell

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        for tensor in _written(func, args, kwargs):
            self._tell(tensor)
        return func(*args, **kwargs)


def _written(func: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Iterator[Tensor]:
    name = getattr(func, "__name__", "")
    if name == "__set__":
        in_place = getattr(getattr(func, "__self__", None), "__name__", "") == "data"
    elif name.endswith("__"):
        in_place = name in ("__setitem__", "__ipow__", "__iadd__", "__isub__", "__imul__", "__idiv__", "__itruediv__")
    else:
        writes = name.endswith("_") or name in ("broadcast", "all_reduce") or kwargs.get("inplace", False)
        in_place = writes and name not in _KEEP_THE_NUMBERS
    targets = [kwargs.get("out"), (args[0] if args else kwargs.get("tensor")) if in_place else None]
    for target in targets:
        for each in target if isinstance(target, list | tuple) else (target,):
            if isinstance(each, Tensor):
                yield each
