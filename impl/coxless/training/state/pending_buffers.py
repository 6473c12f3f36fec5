"""Broadcast model buffers that all ranks adopt after the loop body, while the body still sees each rank's own.

Without a fault, `step.first` is true on the lowest rank, whose buffers are broadcast. After a fault it can be true on
another rank. That rank has to save the same with `model.state_dict()`, so hooks there put in the lowest rank's buffers.
The same goes for any rank that may keep such a state dict, as the best one so far.
"""

from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from coxless._internal.trees.pieces import same_bits
from coxless.training.state.buffers import Snapshot, all_buffer_slots, put_buffers
from coxless.training.state.contents import Contents

_shown: WeakKeyDictionary[nn.Module, list[tuple[PendingBuffers, str, str]]] = WeakKeyDictionary()
"""Each hooked module's pending buffers, named in the model and in the module. A deep copy of a module has no entry."""


class PendingBuffers:
    """The model buffers that the lowest rank has broadcast at `step.average()`, not yet written into this rank's model.

    Each is valid until the loop body changes this rank's own buffer of that name.
    """

    def __init__(self, contents: Contents, values: Mapping[str, Tensor], own: Snapshot | None = None) -> None:
        """Keeps the module buffers that the lowest rank has broadcast, without writing them into the model yet.

        Args:
            contents: Gives access to this rank's model and its buffers.
            values: The broadcast buffers, by name.
            own: A snapshot of this rank's buffers, to detect later changes. By default one is taken now.
        """
        self._contents, self._own = contents, (own or Snapshot(contents, values)).values() if values else {}
        self.values = {name: values[name] for name in self._own}
        self._hooks: dict[nn.Module, RemovableHandle] = {}

    def applies(self, name: str, own: Tensor | None) -> bool:
        """Whether the value that was broadcast for buffer `name` should still replace `own`, this rank's buffer.

        False if `own` is None, or has changed since the broadcast.
        """
        return own is not None and same_bits(own, self._own[name])

    def show(self) -> None:
        """Installs hooks, so that `state_dict` of the model and its submodules returns the broadcast buffers.

        A buffer that this rank has changed since the broadcast keeps its own value there. The model is not written to.
        """
        for name, module, own in all_buffer_slots(self._contents.model) if self.values and not self._hooks else ():
            if name in self.values:
                if module not in self._hooks:
                    self._hooks[module], _shown[module] = nn.Module.register_state_dict_post_hook(module, _show), []
                _shown[module].append((self, name, own))

    def hide(self) -> None:
        """Removes the hooks that `show` has installed, so that `state_dict` returns this rank's own buffers again."""
        while self._hooks:
            module, hook = self._hooks.popitem()
            hook.remove()
            _shown.pop(module, None)

    def take(self) -> None:
        """Writes the broadcast buffers into the model, except those that this rank has changed since the broadcast.

        Also removes the `state_dict` hooks that `show` has installed.
        """
        self.hide()
        held = self._contents.buffers()
        values = {name: each for name, each in self.values.items() if self.applies(name, held.get(name))}
        put_buffers(self._contents.model, values)


def _show(module: nn.Module, state: dict[str, Any], prefix: str, _: object) -> None:
    for pending, name, own in _shown.get(module, ()):
        if pending.applies(name, state.get(prefix + own)):
            state[prefix + own] = pending.values[name].clone()
