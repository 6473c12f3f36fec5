"""The reference: a script's ranks as replicas in one process, on plain torch, without faults or a network.

It restates what the manual promises of `DataParallel`. All replicas run every step, so none ever needs another's state.
One that is not in a step's roster mirrors the first that is, and counts for nothing.
"""

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from greenlet import getcurrent, greenlet
from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from coxless_traces.simulation.generated.history import History, Mean, Place, Results, Roster, Rosters, Site, flat
from coxless_traces.simulation.generated.watched import (
    Job,
    Train,
    generator_states,
    listed,
    one_module,
    optimized,
    set_generator_states,
)

ROUNDINGS = 2
"""By so many units in the last place of the step's largest gradient a mean may differ from the reference's."""


def run_reference(train: Train, ranks: int, history: History, rosters: Rosters, *, shards: int = 1) -> Results:
    """Run the script as far as the rosters go, and return the values that it gets. For `shards`, see `Replica`."""
    results: Results = {}
    replicas = [Replica(rank, shards, history, rosters, results) for rank in range(ranks)]
    threads = [greenlet(lambda _, each=each: each.run(train, None)) for each in replicas]
    parts: list[Any] = []
    try:
        while not any(each is None for each in parts):
            parts = [each.switch(parts) for each in threads]  # each runs up to its next collective, or its end
        return dict(results)
    finally:
        for each in threads:
            each.throw()


class Replica(Job):
    """One rank of the reference."""

    is_reference = True

    def __init__(self, rank: int, shards: int, history: History, rosters: Rosters, results: Results) -> None:
        self.shards = shards
        """So many ranks would share one sharded model. They take the buffers of the first, and pad their passes."""
        self.rank, self._history, self._rosters, self._results = rank, history, rosters, results
        self._hub = getcurrent()
        self.roster: Roster | None = None
        """That of the present step; None if the history does not go so far."""

    def gather(self, value: Any) -> list[Any]:
        """Return the `value` of each replica, by rank."""
        states = generator_states()
        parts: list[Any] = self._hub.switch(value)
        set_generator_states(states)
        return parts

    def make_trainer(self, crew: Any, *arguments: Any, **options: Any) -> Trainer:
        self._trainer = Trainer(self, *arguments, **options)
        return self._trainer

    def is_in_loop(self) -> bool:
        return self._trainer.step is not None

    def began(self, place: Place, step: Any) -> None:
        self.roster = step.roster = self._rosters.get(place)
        step.mean = self._rosters.get(place._replace(is_mean=True))

    def computes(self, share: float) -> None:
        if self.is_in_loop() and self.roster is None:
            self._hub.switch(None)

    def saw(self, site: Site, value: Callable[[], Any], *, in_attempt: bool, if_committed: bool = False) -> None:
        if site not in self._results:
            self._results[site] = flat(value())

    def draws(self, site: Site, seed: int | None) -> None:
        if (states := self._history.generators.get((site, seed))) is not None:
            set_generator_states(states)

    def _rows(self, places: Tensor) -> Tensor:
        rows = [self._history.samples.get(each) for each in places.tolist()]
        if None in rows:  # the rank died before it loaded them, so nothing that follows was seen
            self._hub.switch(None)
        return torch.tensor(rows, dtype=torch.int64)

    def batch_at(self, position: int, *, samples: int, batch_size: int) -> Tensor:
        return self._rows(torch.arange(batch_size) + position * batch_size)

    def batches(self, dataset: Any, *, batch_size: int) -> Callable[[Any], Any]:
        def load(step: Any) -> list[Tensor] | None:
            rows = self._rows(step.shard(torch.arange(batch_size) + step.position * batch_size))
            return [rows] if len(rows) else None

        return load


class Reported(NamedTuple):
    """By name, each reported number with its weight."""

    numbers: dict[str, list[tuple[float, float]]]

    def sum(self, name: str) -> float:
        return float(sum(value for value, _ in self.numbers.get(name, ())))

    def mean(self, name: str) -> float:
        return _mean(self.numbers.get(name, []))

    def any(self, name: str) -> bool:
        return any(value for value, _ in self.numbers.get(name, ()))


class Part(NamedTuple):
    """What one rank brings to the average."""

    weight: float
    gradients: list[Tensor | None]
    buffers: dict[str, Tensor]
    metric: float | None
    reports: list[tuple[str, float, float]]


class Step:
    """As the library's `Step`."""

    roster: Roster
    mean: Mean | None
    """The mean gradients as the library has rounded them."""
    failed = False

    def __init__(self, trainer: Trainer) -> None:
        self._trainer, self._replica, self.position = trainer, trainer.replica, trainer.position
        self.weight, self.metric = 1.0, None
        self.before = _buffers(trainer.model)
        self.parts: list[Part] = []
        """Those of the roster, once they are averaged. One without a gradient has the weight 0."""
        self._reports: list[tuple[str, float, float]] = []
        self._share = 1.0
        self._gathered: list[tuple[Tensor, Tensor, slice]] = []

    def __enter__(self) -> None:
        """Nothing fails here."""

    def __exit__(self, *error: object) -> None:
        """Nothing is retried."""

    @property
    def index(self) -> int:
        return self.roster.index(self._replica.rank) if self._replica.rank in self.roster else 0

    @property
    def size(self) -> int:
        return len(self.roster)

    @property
    def lowest(self) -> int:
        """The index of the lowest rank with samples, whose buffers count."""
        index = next((index for index, part in enumerate(self.parts) if part.weight), 0)
        return index - index % self._replica.shards

    @property
    def first(self) -> bool:
        return self._replica.rank == self.roster[self.lowest]

    def gather(self, value: Any) -> list[Any]:
        """Return the `value` of each rank of the roster."""
        parts = self._replica.gather(value)
        return [parts[rank] for rank in self.roster]

    def shard(self, batch: Tensor) -> Tensor:
        part = batch.tensor_split(self.size)[self.index]
        self.weight = len(part)
        return part

    def micro_batches(self, rows: Tensor, most: int, weight: Callable[[Tensor], Any] | None = None) -> Iterator[Tensor]:
        count = math.ceil(len(rows) / most)
        pieces = [rows[len(rows) * each // count : len(rows) * (each + 1) // count] for each in range(count)]
        weights = [float((weight or len)(piece)) for piece in pieces]
        self.weight = sum(weights) if weight else self.weight
        parameters = self._trainer.parameters
        passes = [(piece, own) for piece, own in zip(pieces, weights, strict=True) if own]
        if (shards := self._replica.shards) > 1:
            counts = self.gather(len(passes))[self.index - self.index % shards :][:shards]
            passes += [([rows, *pieces][-1], 0.0)] * (max(counts) - len(passes))
        for piece, own in passes:
            earlier, self._share = [each.grad for each in parameters], own and own / sum(weights)
            self._trainer.drop_gradients()
            yield piece
            for each, before in zip(parameters, earlier, strict=True):
                each.grad = _weighted([(before, 1.0), (each.grad, self._share)])
        self._share = 1.0

    def report(self, **numbers: Any) -> None:
        for name, each in numbers.items() if self._share else ():
            self._reports.append((name, float(torch.as_tensor(each).detach()), self._share))

    def all_gather(self, tensor: Tensor) -> Tensor:
        parts = self.gather(tensor.detach())
        start, whole = sum(map(len, parts[: self.index])), torch.cat(parts).requires_grad_()
        self._gathered.append((tensor, whole, slice(start, start + len(tensor))))
        return whole

    def _finish_gathers(self) -> None:
        """Backpropagate into each tensor that this rank gave to `all_gather` its rows of all ranks' gradients.

        Those are summed by the ranks' weights, and divided by this rank's, which the average multiplies in again.
        """
        while self._gathered:
            tensor, whole, rows = self._gathered.pop()
            total = _weighted(self.gather((whole.grad, self.weight)))
            if total is not None and self.weight:
                tensor.backward(total[rows] / self.weight)

    def average(self, *, again: bool = False) -> None:
        if self.parts and not again:
            return
        has_gathered = bool(self._gathered)
        self._finish_gathers()
        trainer = self._trainer
        gradients = [each.grad if self.weight else None for each in trainer.parameters]
        weight = self.weight if any(each is not None for each in gradients) else 0.0
        self.parts = self.gather(Part(float(weight), gradients, _buffers(trainer.model), self.metric, self._reports))
        total = sum(part.weight for part in self.parts)
        for number, each in enumerate(trainer.parameters):
            mean = _weighted([(part.gradients[number], part.weight / total) for part in self.parts if total])
            each.grad = mean if mean is None else torch.empty_like(each, dtype=mean.dtype).copy_(mean)  # its strides
        if not total:
            _put_buffers(trainer.model, self.before)
        elif self.mean is not None and len(self.mean) == len(trainer.parameters):
            self._round_like(self.mean, has_gathered=has_gathered)

    def _round_like(self, mean: Mean, *, has_gathered: bool) -> None:
        """Take each of the library's mean gradients that differs from this one only by the order of its sums."""
        terms = [each for part in self.parts for each in part.gradients if each is not None]
        largest = max(each.abs().max().item() for each in terms)
        for each, elements in zip(self._trainer.parameters, mean, strict=True):
            if each.grad is not None and len(elements) == each.numel():
                theirs = torch.tensor(elements, dtype=torch.float64).view(each.shape)
                # A gather sums in the middle of the backward pass, whose rest rounds again.
                unit = 4 * torch.finfo(each.dtype).eps if has_gathered else torch.finfo(each.grad.dtype).eps
                if (theirs - each.grad).abs().max() <= ROUNDINGS * unit * largest:
                    each.grad = torch.empty_like(each, dtype=each.grad.dtype).copy_(theirs)

    def reported(self) -> Reported:
        numbers: dict[str, list[tuple[float, float]]] = {}
        for part in self.parts:
            for name, value, share in part.reports:
                shares = sum(each for other, _, each in part.reports if other == name)
                numbers.setdefault(name, []).append((value, part.weight * share / shares))
        return Reported(numbers)


class Values:
    """As the object that `keep` returns."""

    def state_dict(self) -> dict[str, Any]:
        return vars(self)


class Trainer:
    """As `DataParallel`. It ignores the options that must not change the result."""

    def __init__(self, replica: Replica, model: Any, optimizer: Any, scheduler: Any, **options: Any) -> None:
        self.replica, self.model = replica, one_module(model)
        self._optimizers, self._schedulers = listed(optimizer), listed(scheduler)
        self._scaler: Any = options.get("scaler")
        if self._scaler is not None:
            self._scaler.scale(torch.zeros(()))  # or a rank without samples could not unscale
        self._observer = options["observer"]
        self.position, self.reported, self.first = 0, Reported({}), True
        self.step: Step | None = None

    @property
    def parameters(self) -> list[Tensor]:
        return optimized(self._optimizers)

    def drop_gradients(self) -> None:
        for each in self.parameters:
            each.grad = None

    def keep(self, **initial: Any) -> Values:
        vars(values := Values()).update(initial)
        return values

    def register(self, name: str, thing: Any) -> None:
        """Nothing is ever sent or rolled back."""

    def local(self, *names: str) -> None:
        """No variable is refused."""

    def steps(self, total: int) -> Iterator[Step]:
        try:
            while self.position < total:
                self.drop_gradients()
                self.step = step = Step(self)
                yield step
                step.average()
                _put_buffers(self.model, step.gather(_buffers(self.model))[step.lowest])
                self._update(step)
                self.position, self.reported = self.position + 1, step.reported()
                self._observer("applied", None, {})
        except GeneratorExit:  # a `break`
            if any(part.weight for part in step.parts):
                _put_buffers(self.model, step.parts[step.lowest].buffers)
        self.step = None
        self._observer("loop ended", None, {})

    def _update(self, step: Step) -> None:
        gradients = [each.grad for each in self.parameters if each.grad is not None]
        if not any(part.weight for part in step.parts):
            if self._scaler is not None:
                self._forget_unscaling()
            return
        if self._scaler is not None:
            for optimizer in self._optimizers:
                if any(each.grad is not None for group in optimizer.param_groups for each in group["params"]):
                    self._scaler.step(optimizer)
            self._scaler.update()
        elif all(each.isfinite().all() for each in gradients):
            for optimizer in self._optimizers:
                optimizer.step()
        else:
            _put_buffers(self.model, step.before)
            return
        metrics = [(float(part.metric), part.weight) for part in step.parts if part.metric is not None and part.weight]
        for scheduler in self._schedulers:
            if not isinstance(scheduler, ReduceLROnPlateau):
                scheduler.step()
            elif metrics:
                scheduler.step(_mean(metrics))

    def _forget_unscaling(self) -> None:
        self._scaler.update(self._scaler.get_scale())

    def _on_shared_buffers(self, function: Callable[[], Any]) -> Any:
        if self.step is None or not self.step.parts:
            return function()
        own = _buffers(self.model)
        _put_buffers(self.model, self.step.gather(own)[self.step.lowest])
        result = function()
        _put_buffers(self.model, own)
        return result

    def evaluate(self, function: Callable[[Tensor], tuple[Tensor, ...]], rows: Tensor, *, batch_size: int) -> Any:
        modes = {module: module.training for module in self.model.modules()}
        self.model.eval()
        sums = self._on_shared_buffers(lambda: list(map(torch.no_grad()(function), rows.split(batch_size))))
        for module, training in modes.items():
            module.training = training
        totals = [torch.stack(parts).double().sum(0) for parts in zip(*sums, strict=True)]
        return tuple(each if each.dim() else each.item() for each in totals)

    def once(self, function: Callable[[], object]) -> None:
        self._on_shared_buffers(function)

    def _gather(self, value: Any) -> list[Any]:
        return [value] if self.step is None else self.step.gather(value)  # after a loop all have the same

    def sum(self, value: float) -> float:
        return float(sum(self._gather(float(value))))

    def mean(self, value: float, weight: float) -> float:
        return _mean(self._gather((float(value), weight)))

    def all_reduce(self, tensor: Tensor) -> Tensor:
        return torch.stack(self._gather(tensor.clone())).sum(0)


def _mean(parts: list[tuple[float, float]]) -> float:
    total = sum(weight for _, weight in parts)
    return sum(value * weight for value, weight in parts if weight) / total if total else math.nan


def _weighted(parts: list[tuple[Tensor | None, float]]) -> Tensor | None:
    terms = [(each, weight) for each, weight in parts if each is not None and weight]
    return torch.stack([each.double() * weight for each, weight in terms]).sum(0).to(terms[0][0]) if terms else None


def _buffers(model: nn.Module) -> dict[str, Tensor]:
    return {name: each.clone() for name, each in model.named_buffers()}


def _put_buffers(model: nn.Module, buffers: dict[str, Tensor]) -> None:
    for name, value in buffers.items():
        owner, _, own = name.rpartition(".")
        setattr(model.get_submodule(owner), own, value.clone())
