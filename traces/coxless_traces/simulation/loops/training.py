"""A loop with `DataParallel`: process groups, two buckets, a buffer, the optimizer's state, and its transfer."""

from typing import Any

import torch

from coxless_traces.simulation.loops.tally import BATCH, SAMPLES, Leaves, Reference, Tally, backward, trainer_of
from coxless_traces.simulation.world import Place, World

REFERENCE = Reference(lambda position: [(position * position + 3 * place) % SAMPLES for place in range(BATCH)])


def training(world: World, place: Place, crew: Any) -> bool:
    """One loop, whose body stands in `with step:`."""
    scheduler, model = world.scheduler, Tally()
    trainer = trainer_of(world, crew, model)

    def check() -> None:
        if not REFERENCE.matches(model, trainer.position):
            world.observer.say(scheduler.now, f"rank {place.rank} has a wrong model at position {trainer.position}")

    total = max(3, round(world.ends / world.pace.step / 2))
    try:
        for step in trainer.steps(total):
            check()
            world.observer.trains(
                scheduler.now, scheduler.running(), crew.iteration.number, (step.position,), early=True
            )
            if place.leaves:
                raise Leaves
            with step:
                loss = model(step.shard(torch.tensor(REFERENCE.batch(step.position))))
                if not world.computes(place):
                    raise ArithmeticError("a simulated error")
                backward(model, step, loss)
    except Leaves:
        return False
    check()
    if trainer.position != total:
        world.observer.say(scheduler.now, f"rank {place.rank} ends at position {trainer.position} of {total}")
    return True
