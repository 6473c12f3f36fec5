"""Data-parallel training that goes on when ranks die, leave, return or join."""

from __future__ import annotations

import math
import os
import weakref
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

import coxless_deprecated as deprecated
from coxless._internal.state.scaler import Scaler
from coxless._internal.state.values import Values
from coxless.errors import TrainingFinishedError
from coxless.runtime.config import COLLECTIVE_TIMEOUT, Settings, check_duration, duration_from_env
from coxless.runtime.fault_injection import observers_of_training
from coxless.training.driver.attempt import OnError, barrier, sum_of
from coxless.training.driver.context import Policy
from coxless.training.driver.driver import Driver
from coxless.training.driver.evaluation import Evaluation
from coxless.training.driver.loop import Loop
from coxless.training.driver.participants import Transport
from coxless.training.driver.storage import Storage
from coxless.training.group.bucket import BUCKET_BYTES
from coxless.training.group.crew_interface import CrewLike, IterationLike
from coxless.training.group.epoch_group import MakeBackend
from coxless.training.group.recovery_times import RecoveryTimes
from coxless.training.machine.state import Kind
from coxless.training.recorded_steps import RecordedSteps
from coxless.training.requirements import OwnSteps, check_scheduled, check_trainable
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.saver import Saver
from coxless.training.state.several import Optimizers, Schedulers, optimizers_of, schedulers_of
from coxless.training.state.training_state import Stateful, TrainingState
from coxless.training.step import Observer, Step, all_observers

__all__ = ["CrewLike", "DataParallel", "IterationLike", "Observer", "Step", "TrainingFinishedError"]

_trainers: weakref.WeakKeyDictionary[Any, weakref.ref[DataParallel]] = weakref.WeakKeyDictionary()
_trained: weakref.WeakSet[Any] = weakref.WeakSet()
"""The crews that have trained. Their record is about the updates of their trainer, so no other one can go on from
it."""


class DataParallel:
    """Fault-tolerant data-parallel training of a model, on the ranks of a crew (the result of `coxless.join`).

        trainer = DataParallel(crew, model, optimizer)
        for step in trainer.steps(500):
            rows = step.shard(batch_at(step.position, samples=len(x), batch_size=64))
            loss(model(x[rows]), y[rows]).backward()

    The gradients are averaged while the backward pass goes on. After the loop body the ranks vote. The optimizer steps
    only if the iteration is committed, which means that it succeeded on all ranks that go on. Otherwise the same
    position (the number of updates so far) is tried again. The ranks in an iteration are its participants.

    A rank that joins gets the whole state from one that holds it: the model with all its buffers, optimizer, scheduler,
    position, kept values, which parameters are frozen, and what is registered. It checks a digest of all this before it
    takes part. A transfer that fails affects only that rank.

    Ranks compare what they train before they exchange anything. Within `compare_every` updates, and at the end,
    they compare all their weights by digests. A rank that trains something else gets StateMismatchError. Ranks whose
    weights differ get DivergedError, and a weight that is NaN raises NoProgressError.

    A failed step, or an exception that leaves the loop, rolls back what the loop body has changed. A tensor above 1 MiB
    is snapshotted only once it was seen to be written: if a step that writes it fails before that, the change stays,
    and the log says so. State that is received or loaded returns to the model's device.

    Buffers are those of the lowest rank with samples, as in torch's DistributedDataParallel. The global random
    generators are seeded by the position, so a repeated step is the same step. The weights depend only on the
    participants at each position. A single process that averages the same parts gets the same weights, up to rounding.

    The code after the loop is protected too: the ranks leave the crew only when all have finished it, and one
    that dies there gets the final state and runs it again.

    A rank that gets SIGTERM finishes its loop body and ends with exit code 143. The others complete the update.

    The observer sees these events: "opened" (a process group), "received" (the state), "shared" (the state, with
    all that lacked it), "bucket" (before it is sent), "averaged", "failed", "decided" (the crew has advanced),
    "applied" (the optimizer made its step).
    """

    def __init__(
        self,
        crew: CrewLike,
        model: nn.Module | Sequence[nn.Module],
        optimizer: Optimizer | Sequence[Optimizer],
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        *,
        scaler: GradScaler | None = None,
        backend: str | MakeBackend = "gloo",
        timeout: timedelta = timedelta(minutes=5),
        bucket_bytes: int = BUCKET_BYTES,
        reduce_dtype: torch.dtype | None = None,
        max_attempts: int = 10,
        compare_every: int = 100,
        start_over: bool = False,
        on_error: OnError = "retry",
        checkpoint: str | os.PathLike[str] | None = None,
        every: int = 100,
        keep: int = 3,
        observer: Observer | None = None,
        check_finite: bool = True,
        seed_generators: bool = True,
    ) -> None:
        """Sets up the training, without communicating with other ranks yet.

        Args:
            crew: The ranks that train together.
            model: One model, or a sequence of models.
            optimizer: One optimizer, or a sequence of them.
            scheduler: One scheduler, or a sequence of them. They step after each committed update.
            scaler: Steps the optimizers, for mixed precision with float16.
            backend: "gloo", "nccl", or a function that makes a process group. Any group but Gloo's is treated as NCCL
                needs it: it is aborted after a failure, and an update counts only if every participant has voted yes.
                The function gets `store, rank, size, timeout`; its group has `allreduce`, `broadcast` and `abort`.
                A rank that is alone needs no backend, and only logs it if the backend fails.
            timeout: How long a collective may take. Choose it longer than anything that one rank does while the others
                wait, such as an evaluation: a rank that takes longer is evicted.
                `coxless run --collective-timeout` wins over it.
            bucket_bytes: How many bytes of gradients are sent at once.
            reduce_dtype: The type in which gradients are sent and summed, if it is not their own. With torch.bfloat16,
                float32 gradients take half the bytes. With torch.float32, bfloat16 gradients lose nothing in the sum.
            max_attempts: After this many failed attempts at one position with the same participants, `steps` raises
                AttemptsFailedError, unless one rank is at fault and the others can go on without it. The model is
                still in memory then: a script that catches the error can save it, or call `steps` again.
            compare_every: Within this many updates the ranks compare every bit of their weights. Above 16 MiB they
                compare an eighth at a time, and all of it before the first checkpoint after each multiple of this
                number.
            start_over: Begin again from nothing when every rank that held the state is gone, instead of raising
                StateLostError.
            on_error: What follows an error inside of `with step:`. "retry": the attempt fails on all ranks, and is made
                again. "leave": this rank gets the error, and the others go on.
            checkpoint: A folder or URL. The first participant saves there. When all ranks begin anew, each looks
                there, and the furthest state goes on. `coxless run --checkpoint` wins over it.
            every: After the death of all ranks, at most this many updates are repeated. So a checkpoint begins after
                half as many, and the training waits for a disk that needs longer than the other half.
            keep: The number of checkpoints to keep.
            observer: Called on the training thread with the name of an event, the iteration and details.
            check_finite: An update whose gradients are NaN or infinite is tried once more, and then skipped. After
                `max_attempts` of them in a row, `steps` raises NoProgressError. A `scaler` does its own skipping.
            seed_generators: Seed the generators of torch, Python and numpy before each step, by the position and by
                the seeds that the script has given them before its first loop.

        Raises:
            ValueError: A number is below 1, `timeout` is not positive, `reduce_dtype` is no floating-point type,
                `checkpoint` is a file, or a parameter has no shape yet.
            RuntimeError: Another DataParallel trains with this crew.
            TypeError: `timeout` is no timedelta, an optimizer needs a closure, or the state cannot be sent to a rank
                that joins.
        """
        for name, value in (("max_attempts", max_attempts), ("compare_every", compare_every), ("every", every)):
            if value < 1:
                raise ValueError(f"{name} is {value}: it must be at least 1")
        check_duration("timeout", timeout)
        if reduce_dtype is not None and not reduce_dtype.is_floating_point:
            raise ValueError(f"reduce_dtype is {reduce_dtype}, and gradients are summed in a floating-point type")
        if crew in _trained or _trainers.get(crew, lambda: None)() is not None:
            raise RuntimeError(
                "this crew trains with another DataParallel already, and a crew agrees on one update at a time: give "
                "one DataParallel a list of models and of optimizers, or `register` what else changes; to train on, "
                "call steps() of the first one again"
            )
        whole = model if isinstance(model, nn.Module) else nn.ModuleList(model)
        optimizers = [optimizer] if isinstance(optimizer, Optimizer) else list(optimizer)
        schedulers = [] if scheduler is None else list(scheduler) if isinstance(scheduler, Sequence) else [scheduler]
        check_trainable(whole, optimizers)
        self.crew = crew
        self._state = TrainingState(
            whole,
            optimizers[0] if isinstance(optimizer, Optimizer) else Optimizers(optimizers),
            Schedulers(schedulers) if isinstance(scheduler, Sequence) else scheduler,
            None if scaler is None else Scaler(scaler),
            {"bucket_bytes": bucket_bytes, "reduce_dtype": reduce_dtype, "compare_every": compare_every},
        )
        self._state.check()
        _trainers[crew] = weakref.ref(self)
        timeout, folder = duration_from_env(COLLECTIVE_TIMEOUT, timeout), Settings().checkpoint() or checkpoint
        patience = timeout.total_seconds() / 2  # the others wait for a rank that waits for its disk
        saver = None if folder is None else Saver(Checkpoints(folder, keep=keep), every, patience=patience)
        until = math.inf if start_over else 0 if saver is None else every  # the first checkpoint may still be due
        recorded = RecordedSteps()
        self._driver = Driver(
            crew,
            self._state,
            Transport(backend, timeout, bucket_bytes, reduce_dtype),
            Policy(max_attempts, compare_every, until, on_error, check_finite, seed_generators),
            Storage(self._state, saver, crew),
            OwnSteps(optimizers, schedulers, scaler),
            all_observers(
                RecoveryTimes(), recorded, *([] if observer is None else [observer]), *observers_of_training()
            ),
            recorded,
        )

    @property
    def model(self) -> nn.Module:
        """The model, or a ModuleList if several were given."""
        return self._state.model

    @property
    def optimizer(self) -> Optimizer:
        """The optimizer."""
        return self._state.optimizer

    @property
    def scheduler(self) -> LRScheduler | None:
        """The learning rate scheduler, if one was given."""
        return self._state.scheduler

    @property
    def position(self) -> int:
        """The number of updates applied to the model so far."""
        return self._state.position

    @property
    def first(self) -> bool:
        """Whether this is the one rank that should write logs and files: the one that has taken part longest.

        In a loop body it equals `Step.first`. After a loop it keeps the value from the loop's end.

        Raises:
            RuntimeError: Before the first loop. Use `once` there.
        """
        return self._driver.place()[2]

    def steps(self, total: int) -> Loop[Step]:
        """Yields a `Step` for each attempt at an update, until `total` updates are committed on all participants.

        `break` ends the loop for the crew, once all of the longest-serving ranks have left it. Nothing is rolled
        back then. To leave alone in any case, call `crew.leave()` in the loop body first.

        A rank that comes back skips the loops that the crew has ended, and runs the code between them. There `evaluate`
        and the sums return what they returned then, `once` does nothing, and `first` is false.

        Call it again with a larger total for another phase, or to retry after an error such as a timeout. If the ranks
        had not finished voting on an update, the new call waits for the result: leave the gradients alone until then.
        An attempt that an error has ended is rolled back.

        It raises what `Crew.advance` raises, and the errors of the training. If the job has ended without this rank,
        it raises `TrainingFinishedError`, which ends the process with exit code 0.
        """
        token = object()
        steps = (step for step in self._turns(total, token) if step is not None)
        return Loop(steps, partial(self._driver.leave, token))

    def turns(self, total: int) -> Loop[Step | None]:
        """Like `steps`, but also yields None after each attempt has been committed or rejected.

        The next attempt has not begun then. What changes there belongs to the update: it goes to ranks that join, and
        it is rolled back with an update that does not count.
        """
        token = object()
        return Loop(self._turns(total, token), partial(self._driver.leave, token))

    def _turns(self, total: int, token: object) -> Generator[Step | None, None, None]:
        check_scheduled(
            optimizers_of(self.optimizer), [*schedulers_of(self.scheduler), *self._state.registered.values()]
        )
        _trained.add(self.crew)
        # For a GPU, autograd would run the hooks on a thread of its own, and no signal handler would run meanwhile.
        with nullcontext() if self._state.device.type == "cpu" else torch.autograd.set_multithreading_enabled(False):
            yield from self._driver.turns(total, token)

    def evaluate(self, function: Callable[[Any], Any], dataset: Any, *, batch_size: int, **options: Any) -> Any:
        """Returns the sum of `function` over all batches of a dataset. Each sample counts once, even if ranks die.

            right = trainer.evaluate(lambda b: (model(b[0]).argmax(1) == b[1]).sum(), test_set, batch_size=256)

        All ranks call it at the same place: outside of a loop, or in a loop body before the forward pass or after
        `step.average()`. They share the batches, with the model in eval mode and without gradients.

        Args:
            function: Gets a batch, and returns sums over its samples: a number, a tensor, or a tuple or dictionary of
                them. The result has the same form, summed in float64, with floats for scalars.
            dataset: A map-style dataset, the same on all ranks.
            batch_size: The most samples in one call of the function.
            options: For torch's DataLoader, such as `collate_fn` and `num_workers`.
        """
        driver, participants = self._driver, self._driver.participants
        evaluation = Evaluation(self.model, function, dataset, batch_size, partial(driver.seed, "batch"), options)
        result = driver.together(Kind.EVALUATE, lambda: evaluation.total(participants.group, participants.device))
        return evaluation.total(None, participants.device) if result is None else result

    def once(self, function: Callable[..., object], *arguments: Any, **named: Any) -> None:
        """Calls a function, such as `torch.save`, on one rank only. If that rank dies, another calls it.

        It runs on the rank whose `first` is true. All ranks call `once` at the same place, as `evaluate`, and wait for
        it. The function may run more than once, so let it replace what it writes. An error in it is raised on the rank
        that runs it.
        """
        driver = self._driver
        done: list[object] = []

        def work() -> bool:
            if driver.machine.first and not done:
                done.append(function(*arguments, **named))
            return driver.in_body() is None or barrier(driver.participants)  # outside of a loop the vote tells it

        driver.together(Kind.ONCE, work)

    def sum(self, value: float) -> float:
        """Returns the sum of a number over the participants. It is exact for integers below 2**53.

        All participants call this at the same place: after `step.average()`, or after the loop. If one of them has
        died, it waits until that rank is back and has computed its number again, for `coxless run --rejoin-timeout` at
        most. From the first sum on, `step.average()` waits in the same way. Inside `with step:` it leaves the block
        instead, and the attempt fails.

        Raises:
            IncompleteSumError: The rank has not come back.
        """
        return float(self._sum(torch.tensor(float(value), dtype=torch.float64)))

    def mean(self, value: float, weight: float = 1.0) -> float:
        """Returns the weighted mean of a number over the participants. The rules of `sum` apply."""
        part, whole = self._sum(torch.tensor([value * weight if weight else 0.0, weight], dtype=torch.float64)).tolist()
        return float(part / whole) if whole else math.nan

    def _sum(self, tensor: Tensor) -> Tensor:
        driver = self._driver
        if (attempt := driver.in_body()) is not None:
            return attempt.sum(tensor)
        if not driver.machine.call:
            raise RuntimeError("numbers are exchanged within a step or after a loop: call this after steps() has begun")
        total: Tensor = driver.together(
            Kind.SUM, lambda: sum_of(driver.participants, tensor, counts=driver.machine.rank in driver.machine.roster)
        )
        return total.to(tensor.device, copy=True)

    def all_reduce(self, tensor: Tensor) -> Tensor | None:
        """Returns the sum of a tensor over the participants, as `sum`. In a loop body it never waits for a dead rank.

        It returns None instead, and the attempt fails at the end of the loop body. The sum lies on the tensor's device.
        """
        attempt = self._driver.in_body()
        return self._sum(tensor) if attempt is None else attempt.all_reduce(tensor, None)

    def keep(self, **initial: Any) -> Values:
        """Adds plain values to the training state, and returns an object that has them as attributes.

            kept = trainer.keep(best=math.inf, patience=0)

        Use it for every variable that lasts from step to step: a variable of the script begins anew on a rank that
        comes back, and is not rolled back. Change the values alike on all ranks; else those of the first count.

        Raises:
            TypeError: A value cannot be sent.
        """
        self._state.values._declare(initial)
        return self._state.values

    def register(self, name: str, thing: Stateful) -> None:
        """Adds an object to the training state, so that it is sent to joining ranks and included in `state_dict`.

        Call this before `steps`, on every rank. The thing must change in the same way on all ranks. When a step fails,
        it is rolled back if small. Change an average of the weights after each update, in an observer at "applied".

        Args:
            name: The object's key in the state.
            thing: An object with `state_dict` and `load_state_dict`.

        Raises:
            ValueError: The name is taken.
            TypeError: The state cannot be sent.
        """
        if name in self._state.registered:
            raise ValueError(f"something is registered as {name!r} already")
        for method in ("state_dict", "load_state_dict"):
            if not callable(getattr(thing, method, None)):
                raise TypeError(f"a {type(thing).__name__} has no {method}: it cannot be registered")
        self._state.registered[name] = thing
        self._state.look_again()
        try:
            self._state.check()
        except TypeError:
            del self._state.registered[name]
            raise

    def state_dict(self) -> dict[str, Any]:
        """Returns the whole training state, as a checkpoint holds it and a joining rank receives it.

        In the loop body, buffers and registered objects are returned as they were before the step, since a rank that
        resumes from this state repeats the step. Raises RuntimeError if an update was interrupted half-way, since the
        state is then inconsistent.
        """
        return self._driver.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a training state that `state_dict` returned.

        Load a checkpoint before calling `steps`. The crew starts from the most advanced state that any rank has loaded.
        A hyperparameter that the script has changed since then applies, or the log says that it does not.
        """
        machine = self._driver.machine
        self._driver.load(state, holds=machine.holds, resumes=machine.rank < 0)


if not TYPE_CHECKING:  # a type checker would accept every name
    __getattr__ = deprecated.getattr_of(__name__)
