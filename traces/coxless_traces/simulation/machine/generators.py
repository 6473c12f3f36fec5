"""Gives each simulated process a global generator of torch of its own."""

import torch

from coxless_traces.simulation.machine.scheduler import Process


class OwnGenerators:
    """Swaps the state of the one real generator. Only main threads draw from it."""

    def __init__(self) -> None:
        self._owner: Process | None = None

    def switch(self, process: Process) -> None:
        """The main thread of this process runs next."""
        if process is self._owner:
            return
        if self._owner is not None:
            self._owner.own[self] = torch.default_generator.get_state()
        if self in process.own:
            torch.default_generator.set_state(process.own[self])
        self._owner = process
