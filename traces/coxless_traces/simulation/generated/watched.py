"""Wraps a script's trainer, real or reference, and reads each value that the script gets from it."""

import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import FunctionType
from typing import Any

import torch
from torch import nn

from coxless_traces.simulation.generated.history import ONCE, OUTSIDE, SAVABLE, STATE, Place, Site

Train = Callable[[Any, "Job"], object]
"""A script's function `train(crew, job)`."""


def generator_states() -> tuple[Any, ...]:
    """Return the states of the global generators of torch and Python."""
    return torch.get_rng_state().numpy().tobytes(), random.getstate()


def set_generator_states(states: tuple[Any, ...]) -> None:
    """Restore what `generator_states` has returned."""
    torch.set_rng_state(torch.frombuffer(bytearray(states[0]), dtype=torch.uint8))
    random.setstate(states[1])


def listed(several: Any) -> list[Any]:
    """Return an argument that is None, one object or a sequence of them, as a list."""
    return [] if several is None else list(several) if isinstance(several, Sequence) else [several]


def one_module(models: Any) -> nn.Module:
    """Return one model, or a list of them, as one module."""
    return models if isinstance(models, nn.Module) else nn.ModuleList(models)


def optimized(optimizers: Any) -> list[torch.Tensor]:
    """Return the parameters of one optimizer, or of a list of them."""
    return [each for one in listed(optimizers) for group in one.param_groups for each in group["params"]]


class Job(ABC):
    """What a script gets besides its crew. Each process of a rank has one, and so has each replica of the reference."""

    rank: int
    folder: Any = None
    """For the checkpoints."""
    nccl: Any = None
    """A backend that fails as NCCL does."""
    is_reference = False
    """Whether this is plain torch. A script that breaks a rule says there what it means."""
    trainer: WatchedTrainer
    _crew: Any = None

    def run(self, train: Train, crew: Any) -> None:
        """Call the script's function, with the names that it has imported from `coxless.training` replaced."""
        assert isinstance(train, FunctionType)
        names = {"DataParallel": self._watched, "Batches": self.batches, "batch_at": self.batch_at}
        FunctionType(train.__code__, train.__globals__ | names)(crew, self)
        self.trainer.next_call()

    def _watched(self, *arguments: Any, **options: Any) -> WatchedTrainer:
        self.trainer = WatchedTrainer(self, *arguments, **options)
        return self.trainer

    def compare(self, what: str, value: Any) -> None:
        """Have a value of the loop body compared with the reference, if the step is committed."""
        self.saw(self.trainer.site(what), lambda: value, in_attempt=True, if_committed=True)

    def logs(self, what: str, value: Any) -> None:
        """Have a value of the loop body compared with the reference, even if the step is repeated."""
        self.saw(self.trainer.site(what), lambda: value, in_attempt=True)

    def fault(self, kind: str, **details: Any) -> None:  # noqa: B027
        """Inject a fault. The reference has none."""

    def shard(self, model: Any) -> None:
        """Shard the model over the ranks of this host. Each replica of the reference has the whole one."""
        if self._crew is not None:
            from torch.distributed.fsdp import fully_shard

            mesh = self._crew.device_mesh("cpu")
            for module in (model.head, model):
                fully_shard(module, mesh=mesh)

    def mistake(self, error: str, *, saying: str) -> None:  # noqa: B027
        """Announce that the script is about to break a rule, so that some rank has to end with an exception.

        Args:
            error: The name of the exception's class.
            saying: Words that its message has to contain.
        """

    def breaks_a_rule(self, *, culprit: str) -> None:  # noqa: B027
        """Announce that the library may refuse this script, with a LoopRuleError that names the `culprit`."""

    def computes(self, share: float) -> None:  # noqa: B027
        """Let this share of a step's time pass."""

    def began(self, place: Place, step: Any) -> None:  # noqa: B027
        """Note that a loop body begins."""

    def averaged(self, gradients: list[torch.Tensor | None]) -> None:  # noqa: B027
        """Note the gradients of the optimized parameters, which the trainer has just averaged."""

    def raised(self, error: BaseException) -> None:  # noqa: B027
        """Note that this exception leaves `with step:`, which may hide it."""

    def committed(self, *, first: bool) -> None:  # noqa: B027
        """Note that the update of the latest loop body is applied, and what `trainer.first` says then."""

    def saved(self, trainer: Any) -> None:  # noqa: B027
        """Have `trainer.state_dict()` compared as a checkpoint is."""

    def waits_for_all(self) -> None:  # noqa: B027
        """Note that the script calls `sum` or `mean`, which need each rank."""

    def calling(self, what: str) -> AbstractContextManager[None]:
        """Return a context for a call of the trainer that may be a collective."""
        return nullcontext()

    @abstractmethod
    def make_trainer(self, crew: Any, *arguments: Any, **options: Any) -> Any:
        """Return a trainer for the arguments of `DataParallel`."""

    @abstractmethod
    def is_in_loop(self) -> bool:
        """Return whether a loop body is running."""

    @abstractmethod
    def batches(self, dataset: Any, *, batch_size: int) -> Callable[[Any], Any]:
        """As `Batches`, for a dataset of sample numbers."""

    @abstractmethod
    def batch_at(self, position: int, *, samples: int, batch_size: int) -> torch.Tensor:
        """As the library's function."""

    @abstractmethod
    def saw(self, site: Site, value: Callable[[], Any], *, in_attempt: bool, if_committed: bool = False) -> None:
        """Record a value that the script gets, for the comparison.

        Args:
            site: Where the script gets it.
            value: Returns it.
            in_attempt: It depends on the roster of the running attempt.
            if_committed: Compare it only if that attempt is committed.
        """

    @abstractmethod
    def draws(self, site: Site, seed: int | None) -> None:
        """Mark a site at which the library has seeded the global generators.

        A simulated rank records their states, and the reference restores those, so both draw the same numbers. `seed`
        is the script's own seed, or None where the states must be the same on all ranks.
        """


class WatchedTrainer:
    """Has the methods of `DataParallel` that the scripts use."""

    def __init__(self, job: Job, crew: Any, model: Any, optimizer: Any, scheduler: Any = None, **options: Any):
        self._job, self._model, self._seed = job, one_module(model), torch.initial_seed()
        self._optimizer, self._scheduler, self._observer = optimizer, scheduler, options.pop("observer", None)
        self._registered = {"scaler": options["scaler"]} if "scaler" in options else {}
        self._kept: Any = None
        self._place, self._calls, self._ordinal = Place(0, OUTSIDE), 0, 0
        self._loops, self._is_averaged = 0, False
        self._trainer = job.make_trainer(crew, model, optimizer, scheduler, observer=self._observe, **options)
        listed(optimizer)[0].register_step_pre_hook(lambda *_: job.draws(Site(self._place, 0, "the update"), None))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._trainer, name)

    def site(self, what: str) -> Site:
        """Return the site of a value that the script gets now."""
        return Site(self._place, self._ordinal, what)

    def _state(self) -> dict[str, Any]:
        """Read the training state from the script's own objects, in the layout of a checkpoint."""
        model, trainer = self._model, self._trainer
        tensors = dict(model.named_parameters(remove_duplicate=False)) | dict(model.named_buffers())
        persistent = model.state_dict().keys()
        return {
            "position": trainer.position,
            "model": {name: each for name, each in tensors.items() if name in persistent},
            "buffers": {name: each for name, each in tensors.items() if name not in persistent},
            "loose": [getattr(each, "loose", ()) for each in (model, *model.children())],
            "trained": {name: each.requires_grad for name, each in model.named_parameters()},
            "modes": {name: each.training for name, each in model.named_modules()},
            "optimizer": _state_of(self._optimizer),
            "scheduler": _state_of(self._scheduler),
            "registered": {name: each.state_dict() for name, each in self._registered.items()},
            "values": {} if self._kept is None else self._kept.state_dict(),
            "reported": {"sum": trainer.reported.sum("rows"), "mean": trainer.reported.mean("loss")},
        }

    def _observe(self, event: str, iteration: Any, details: Any) -> None:
        if self._observer is not None:
            self._observer(event, iteration, details)
        following = self._place._replace(position=self._place.position + 1)
        if event == "averaged":
            self._job.averaged([each.grad for each in optimized(self._optimizer)])
        elif event == "applied":
            self._job.committed(first=self._trainer.first)
            self._job.saw(Site(following, 0, STATE), self._state, in_attempt=False)
        elif event == "loop ended":  # only the reference tells that
            self._job.saw(Site(following, 0, SAVABLE), self._state, in_attempt=False)

    def next_call(self) -> None:
        """Note that the script has come to a call outside of a loop, or to its end."""
        self._place, self._ordinal, self._is_averaged = Place(self._calls, OUTSIDE, self._loops), 0, False
        self._calls += 1
        self._job.computes(0.2)
        if self._loops and self._trainer.first:  # only that rank is promised the state of this moment
            self._job.saw(self.site(STATE), self._state, in_attempt=False)

    def keep(self, **initial: Any) -> Any:
        self._kept = self._trainer.keep(**initial)
        return self._kept

    def register(self, name: str, thing: Any) -> None:
        self._registered[name] = thing
        self._trainer.register(name, thing)

    def state_dict(self) -> None:
        self._job.saved(self._trainer)

    def steps(self, total: int) -> Iterator[WatchedStep]:
        self.next_call()
        self._loops += 1
        return map(self._begin, self._trainer.steps(total))  # a generator would hide a `break` from the library

    def _begin(self, step: Any) -> WatchedStep:
        self._place, self._ordinal, self._is_averaged = self._place._replace(position=step.position), 0, False
        self._job.began(self._place, step)
        self._job.saw(self.site(STATE), self._state, in_attempt=False)
        self._job.draws(self.site("the loop body"), self._seed)
        self._job.computes(0.5)
        return WatchedStep(self, step)

    def averaged(self) -> None:
        """Note that `step.average()` has returned."""
        if not self._is_averaged:  # a rank that joins a suspended step gets the mean without an event
            self._job.averaged([each.grad for each in optimized(self._optimizer)])
            self._ordinal, self._is_averaged = self._ordinal + 1, True
        self._job.draws(self.site("the code after the average"), self._seed)
        self._job.computes(0.1)

    def _call(self, what: str, call: Callable[[], Any], *, seeds: bool = False) -> Any:
        in_loop = self._job.is_in_loop()
        if not in_loop:
            self.next_call()
        self._ordinal += 1
        with self._job.calling(what):
            result = call()
        if result is not None:
            # After an average that has failed, a rank evaluates with its own buffers.
            self._job.saw(self.site(what), lambda: result, in_attempt=in_loop, if_committed=seeds and self._is_averaged)
        if seeds and in_loop:
            self._job.draws(self.site(f"the code after {what}"), self._seed)
        self._job.computes(0.1)
        return result

    def evaluate(self, *arguments: Any, **options: Any) -> Any:
        return self._call("evaluate()", lambda: self._trainer.evaluate(*arguments, **options), seeds=True)

    def once(self, function: Callable[[], object]) -> None:
        def watched() -> None:
            self._job.computes(0.3)
            function()
            in_loop = self._place.position != OUTSIDE
            self._job.saw(self.site(ONCE), self._state, in_attempt=in_loop, if_committed=self._is_averaged)

        self._call("once()", lambda: self._trainer.once(watched), seeds=True)

    def sum(self, value: float) -> Any:
        self._job.waits_for_all()
        return self._call("sum()", lambda: self._trainer.sum(value))

    def mean(self, value: float, weight: float = 1.0) -> Any:
        self._job.waits_for_all()
        return self._call("mean()", lambda: self._trainer.mean(value, weight))

    def all_reduce(self, tensor: torch.Tensor) -> Any:
        return self._call("all_reduce()", lambda: self._trainer.all_reduce(tensor))


class WatchedStep:
    """Has the attributes of a `Step`."""

    _trainer: WatchedTrainer
    _step: Any

    def __init__(self, trainer: WatchedTrainer, step: Any) -> None:
        vars(self).update(_trainer=trainer, _step=step)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._step, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._step, name, value)

    def __enter__(self) -> None:
        self._step.__enter__()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> Any:
        if error is not None:
            self._trainer._job.raised(error)
        return self._step.__exit__(kind, error, traceback)

    def average(self, *, again: bool = False) -> None:
        self._step.average(again=again)
        self._trainer.averaged()


def _state_of(several: Any) -> Any:
    if isinstance(several, Sequence):
        return [each.state_dict() for each in several]
    return {} if several is None else several.state_dict()
