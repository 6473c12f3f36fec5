"""The quick loop, with numbers in place of a model."""

import zlib
from typing import Any

from coxless import Iteration
from coxless_traces.simulation.rank import WatchedCrew
from coxless_traces.simulation.world import Place, World

State = tuple[Any, ...]
"""How many updates the state contains, and what they have made of it."""
TRANSFER_LIMIT = 20.0
"""How long (s) a rank waits for the state before it votes that it did not get it."""


def numbers(world: World, place: Place, crew: WatchedCrew) -> bool:
    """A loop on the bare crew, as in docs/training.md."""
    state: State | None = None
    trained: State | None = None
    while True:
        iteration = crew.advance(trained is not None, holds=None if trained else state is not None)
        if iteration.rejoined:
            state = None
        elif iteration.committed:
            state = trained
        trained = None
        if not any(iteration.holders):
            state = (0, 0)
        elif not iteration.holds:
            state = _receive(world, crew, iteration)
        if state is not None:
            world.observer.trains(world.scheduler.now, world.scheduler.running(), iteration.number, state)
        if world.is_last(iteration):
            return True
        if place.leaves:
            return False
        if world.computes(place) and state is not None:
            trained = (state[0] + 1, zlib.crc32(f"{state} {iteration.number} {iteration.epoch}".encode()))


def _receive(world: World, crew: WatchedCrew, iteration: Iteration) -> State | None:
    """Take the state from a holder, which may not have come to this iteration yet, or never comes."""
    until = world.scheduler.now + TRANSFER_LIMIT
    while (found := world.observer.state_of(iteration.number)) is None:
        if world.scheduler.now > until or crew.trouble() is not None:
            return None
        world.scheduler.sleep(0.05)
    world.scheduler.sleep(0.2)
    return found
