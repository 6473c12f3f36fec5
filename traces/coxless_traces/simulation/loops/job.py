"""A whole script: a loader, checkpoints, kept values, sums, evaluations, two phases, and a final save.

Each value that the script sees is compared with that of one process that never fails.
"""

from contextlib import nullcontext
from functools import cache
from typing import Any

import torch
from torch.utils.data import TensorDataset

from coxless.errors import IncompleteSumError
from coxless.training import Batches, Step, batch_at
from coxless.training.data.sharding import generator
from coxless_traces.simulation.disk import EVERY
from coxless_traces.simulation.loops.tally import BATCH, SAMPLES, Leaves, Reference, Tally, backward, trainer_of
from coxless_traces.simulation.rank import LEFT_ALONE
from coxless_traces.simulation.world import Place, World

REFERENCE = Reference(lambda position: batch_at(position, samples=SAMPLES, batch_size=BATCH).tolist())
# What a step does besides its update, by the period in positions. They are coprime, so all combinations occur.
SUMS, EVALUATES, CALLS_ONCE, UNWINDS = 2, 3, 5, 7
LONGEST_GAP = 5.0
"""The time (s) that the code between two calls takes at most."""


def job(world: World, place: Place, crew: Any) -> bool:
    """Run the script."""
    try:
        _Script(world, place, crew).run()
    except Leaves:
        return False
    except IncompleteSumError:
        if not crew.iteration.rejoined:  # only a rank that was left behind cannot learn its sum
            raise
        raise SystemExit(LEFT_ALONE) from None
    return True


@cache
def _score(position: int) -> int:
    """What an evaluation gives."""
    return sum(map(round, REFERENCE.weights(position)))


@cache
def _summed(position: int) -> int:
    """What the sum in a step gives."""
    return sum(REFERENCE.batch(position))


class _Script:
    def __init__(self, world: World, place: Place, crew: Any) -> None:
        self._world, self._place, self._crew = world, place, crew
        self._total = max(8, round(world.ends / world.pace.step / 5))
        self._stop = self._total // 2 // EVALUATES * EVALUATES
        """The position at which the first phase breaks."""
        torch.default_generator.manual_seed(0)
        self._model, self._samples = Tally(), TensorDataset(torch.arange(SAMPLES))
        self._batches = Batches(self._samples, batch_size=BATCH)
        self._trainer = trainer_of(world, crew, self._model, checkpoint=world.disk.folder, every=EVERY)
        self._kept = self._trainer.keep(evaluations=0, scores=0, sums=0)

    def run(self) -> None:
        world, trainer = self._world, self._trainer
        process, disk, final = world.scheduler.running(), world.disk, REFERENCE.weights(self._total)
        say = world.observer.say
        # It must not refer to the trainer, which has to end with the script.
        process.at_end.append(
            lambda: process.code or disk.result == final or say(world.scheduler.now, "exit 0 without the final save")
        )
        for step in trainer.steps(self._total - 1):
            if self._step(step, stopped=False):
                break
        self._between(self._stop)
        self._expect("an evaluation", self._evaluate(), _score(self._stop))
        self._between(self._stop)
        if not world.setup.hosts:  # a crew of hosts waits for nobody
            self._expect("a mean", trainer.mean(sum(map(round, self._model.weights()))), _score(self._stop))
        for step in trainer.steps(self._total):
            self._step(step, stopped=True)
        self._between(self._total)
        trainer.once(self._save)
        self._between(self._total)
        self._check(self._total, stopped=True)

    def _step(self, step: Step, *, stopped: bool) -> bool:
        """Returns whether the first phase is over."""
        world, place, kept, position = self._world, self._place, self._kept, step.position
        number = self._crew.iteration.number
        self._check(position, stopped=stopped)
        self._expect("a report", self._trainer.reported.sum("rows"), _summed(position - 1) if position else 0)
        self._expect("a draw", torch.rand(()), torch.rand((), generator=generator(0, "global", position)))
        world.observer.trains(world.scheduler.now, world.scheduler.running(), number, (position,), early=True)
        world.disk.reached(number, position)
        if place.leaves:
            raise Leaves
        unwinds = position % UNWINDS == 1 or world.setup.hosts
        with step if unwinds else nullcontext():
            if position % EVALUATES == 0:
                score = self._evaluate()
                self._expect("an evaluation", score, _score(position))
                kept.evaluations, kept.scores = kept.evaluations + 1, kept.scores + score
                if not stopped and kept.evaluations > self._stop // EVALUATES:
                    return True
            (rows,) = self._batches(step)
            loss = self._model(rows)
            if not world.computes(place) and unwinds:
                raise ArithmeticError("a simulated error")
            step.report(rows=rows.sum())
            backward(self._model, step, loss)
            if position % SUMS == 0:
                world.scheduler.sleep(world.pace.step / 4)
                total = self._trainer.sum(int(rows.sum()))
                self._expect("a sum", total, _summed(position))
                kept.sums += total
            if position % CALLS_ONCE == 0:
                self._trainer.once(world.scheduler.sleep, world.pace.step / 4)
        return False

    def _evaluate(self) -> Any:
        weights = self._model.weights
        return self._trainer.evaluate(
            lambda batch: sum(round(weights()[row]) for row in batch[0]), self._samples, batch_size=5
        )

    def _save(self) -> None:
        self._world.disk.takes_time()
        self._check(self._total, stopped=True)
        self._world.disk.result = self._model.weights()

    def _between(self, position: int) -> None:
        """The code after a call. Only the first participant is promised the state of that moment."""
        world = self._world
        world.disk.in_loop = False
        self._expect("the position", self._trainer.position, position)
        if self._trainer.first:
            self._check(position, stopped=True)
        world.scheduler.sleep(world.scheduler.random.uniform(0.0, min(LONGEST_GAP, world.ends / 15)))

    def _check(self, position: int, *, stopped: bool) -> None:
        """Compare the state at the beginning of a step. What the step with the `break` has changed stays."""
        evaluated = [*range(0, position, EVALUATES), *[self._stop] * stopped]
        kept = {
            "evaluations": len(evaluated),
            "scores": sum(map(_score, evaluated)),
            "sums": sum(map(_summed, range(0, position, SUMS))),
        }
        self._expect("kept values", self._kept.state_dict(), kept)
        self._expect("weights", self._model.weights(), REFERENCE.weights(position))
        self._expect("a buffer", int(self._model.steps), position)

    def _expect(self, what: str, seen: object, wanted: object) -> None:
        if seen != wanted:
            scheduler = self._world.scheduler
            told = f"{scheduler.running().name} sees {what} of {seen}, not {wanted}, at {self._trainer.position}"
            self._world.observer.say(scheduler.now, told)
