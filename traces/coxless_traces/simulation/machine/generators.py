"""Gives each simulated process its own global generators of torch and Python."""

import random
from typing import Any

import torch

from coxless_traces.simulation.machine.scheduler import Process


class OwnGenerators:
    """Swaps the states of the real generators. Only main threads draw from them."""

    def __init__(self) -> None:
        self._owner: Process | None = None

    def switch(self, process: Process) -> None:
        """The main thread of this process runs next."""
        if process is self._owner:
            return
        if self._owner is not None:
            self._owner.own[self] = torch.default_generator.get_state(), random.getstate()
        states: Any = process.own.get(self)
        if states is not None:
            torch.default_generator.set_state(states[0])
            random.setstate(states[1])
        self._owner = process
