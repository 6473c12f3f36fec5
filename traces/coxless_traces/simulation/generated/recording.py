"""The part of a rank's `job` that tells a `History` what the rank sees, in the simulation and in a real process."""

from collections.abc import Callable
from typing import Any

import torch

from coxless.training import Batches, DataParallel, batch_at
from coxless_traces.simulation.generated.history import OUTSIDE, Attempt, History, Place, Saved, Site, flat
from coxless_traces.simulation.generated.watched import Job, generator_states


class RecordingJob(Job):
    """The `job` of a process that runs the real `DataParallel`."""

    _trainer: DataParallel

    def __init__(self, crew: Any, rank: int, shards: int, history: History) -> None:
        """shards: so many ranks share one sharded model."""
        self._crew, self.rank, self._shards, self._history = crew, rank, shards, history
        self._who, self._attempt = f"rank {rank}", Attempt(Place(0, OUTSIDE), ())
        self._step: Any = None

    def is_in_loop(self) -> bool:
        return self._trainer._driver.is_in_call

    def began(self, place: Place, step: Any) -> None:
        shards = self._shards  # the library counts replicas
        roster = tuple(replica * shards + shard for replica in step._work.roster for shard in range(shards))
        self._step, self._attempt = step, Attempt(place, roster)
        self._history.began(self._attempt)

    def averaged(self, gradients: list[torch.Tensor | None]) -> None:
        present = [each for each in gradients if each is not None]
        is_rounded = any(each.dtype != torch.float64 for each in present)
        if is_rounded and self._step._work.failure is None and all(each.isfinite().all() for each in present):
            self._attempt.mean = tuple(() if each is None else tuple(each.flatten().tolist()) for each in gradients)

    def committed(self, *, first: bool) -> None:
        self._history.committed(self._attempt)

    def saved(self, trainer: Any) -> None:
        self._history.saw_saved(Saved.of(trainer.state_dict()))

    def saw(self, site: Site, value: Callable[[], Any], *, in_attempt: bool, if_committed: bool = False) -> None:
        attempt = self._attempt if in_attempt else None
        self._history.saw(self._who, site, flat(value()), attempt, if_committed=if_committed)

    def draws(self, site: Site, seed: int | None) -> None:
        if self._step._work.failure is None:  # else the attempt is rolled back
            self._history.drew(self._who, site, seed, generator_states())

    def batch_at(self, position: int, *, samples: int, batch_size: int) -> torch.Tensor:
        rows, first = batch_at(position, samples=samples, batch_size=batch_size), position * batch_size
        places = list(range(first, first + batch_size))
        self._history.loaded(self._who, places, rows.tolist(), samples=samples, is_shuffled=True)
        return rows

    def batches(self, dataset: Any, *, batch_size: int) -> Callable[[Any], Any]:
        batches, is_shuffled = Batches(dataset, batch_size=batch_size), hasattr(dataset, "__len__")
        samples = sum(1 for _ in dataset)

        def load(step: Any) -> Any:
            batch = batches(step)
            places = (torch.arange(batch_size) + step.position * batch_size).tensor_split(step.size)[step.index]
            rows = [] if batch is None else batch[0].tolist()
            self._history.loaded(self._who, places.tolist(), rows, samples=samples, is_shuffled=is_shuffled)
            return batch

        return load
