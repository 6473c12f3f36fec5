"""Calls the `state_dict` and `load_state_dict` of a script's object without changing the training.

Torch's `get_state_dict` and `set_state_dict` fill an empty optimizer by a step with zero gradients. Adam would then
count from 2, and each hook of the optimizer would run once too often.

Patches:
    - A hook on optimizers, while coxless calls a `state_dict`. If that fills an empty optimizer by a dummy step, the
      step is taken back and runs no hooks. So are its random draws, if the first call draws too.
"""

import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any

from torch.optim import Optimizer
from torch.optim.optimizer import _global_optimizer_post_hooks, register_optimizer_step_pre_hook

from coxless._internal.trees import generators

_drawing_nothing: weakref.WeakSet[type] = weakref.WeakSet()
"""The classes whose `state_dict` has left the generators alone. To reset those would disturb a thread that draws."""
_is_reading = ContextVar("is_reading", default=False)


def is_reading_state() -> bool:
    """Return whether a step is a dummy one. A global pre-hook has to ask, since it runs before it can be hidden."""
    return _is_reading.get()


def read_state(owner: Any) -> Any:
    """Return `owner.state_dict()`, and take back its dummy steps and its draws from the global generators."""
    before = None if type(owner) in _drawing_nothing else generators.capture()
    with _dummy_steps(undo=True):
        state = owner.state_dict()
    if before is not None and before != generators.capture():
        generators.restore(before)
    elif before is not None:
        _drawing_nothing.add(type(owner))
    return state


def write_state(owner: Any, state: Any) -> None:
    """Call `owner.load_state_dict(state)`, and hide its dummy steps from the optimizers' hooks."""
    with _dummy_steps(undo=False):
        owner.load_state_dict(state)


@contextmanager
def _dummy_steps(*, undo: bool) -> Iterator[None]:
    def before_step(optimizer: Optimizer, *_: object) -> None:
        own = optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks
        for hooks in (*own, _global_optimizer_post_hooks):
            afterwards.callback(hooks.update, dict(hooks))
            hooks.clear()
        if undo and not optimizer.state:
            afterwards.callback(optimizer.state.clear)
            for group in optimizer.param_groups:  # some optimizers count their steps there
                afterwards.callback(_reset_group, group, dict(group))

    with ExitStack() as afterwards, register_optimizer_step_pre_hook(before_step):
        afterwards.callback(_is_reading.reset, _is_reading.set(True))
        yield


def _reset_group(group: dict[str, Any], before: dict[str, Any]) -> None:
    for key in group.keys() - before.keys():
        del group[key]
    group.update({key: each for key, each in before.items() if key != "lr"})  # torch had set that to 0 for the step
