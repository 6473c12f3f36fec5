"""The optimizers of bitsandbytes. Paged moments lie in managed memory, which torch takes for that of the CPU."""

from typing import Any

import torch
from torch import Tensor

from coxless.savepoints.adapters.adapter import Resizable, register

_MOMENTS = ("state1", "state2")


@register("bitsandbytes.optim.optimizer.Optimizer8bit")
class OptimizerAdapter(Resizable):
    """Avoids their `load_state_dict`, which copies all moments, and moves the paged ones to the GPU."""

    name = "bitsandbytes"

    def __init__(self, target: Any) -> None:
        super().__init__(target)
        self._pages: dict[tuple[int, str], Tensor] = {}
        """The library never frees one, so each load uses the same."""

    def parts(self) -> list[Any]:
        """Track it by its `state` and `param_groups`."""
        return [self.target]

    def left_alone(self) -> list[Any]:
        """Each process has to apply the overrides in its first step, and has its own pages and tables."""
        optimizer = self.target
        return [(optimizer, ("initialized", "name2qmap", "_paged_fallback_warned")), optimizer.mng, optimizer.page_mng]

    def before_load(self) -> None:
        """Keep the pages that the optimizer has."""
        self._pages |= {
            (id(parameter), key): state[key]
            for parameter, state in self.target.state.items()
            for key in _MOMENTS
            if getattr(state.get(key), "is_paged", False)
        }

    def after_load(self) -> None:
        """Put the moments where the library would have made them."""
        for parameter, state in self.target.state.items() if self.target.is_paged else ():
            for key in (each for each in _MOMENTS if each in state):
                if (buffer := self._pages.get((id(parameter), key))) is None:
                    buffer = self.target.get_state_buffer(parameter, dtype=state[key].dtype)
                    if buffer.device != parameter.device:  # a kernel is filling it with zeros
                        torch.accelerator.synchronize(parameter.device)
                state[key] = buffer.copy_(state[key])
