"""Data-parallel training that goes on when ranks die, leave, return or join."""

import math
import os
import weakref
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from coxless._internal.state.scaler import Scaler
from coxless._internal.state.values import Values
from coxless.errors import TrainingFinishedError
from coxless.runtime.config import COLLECTIVE_TIMEOUT, Settings, check_duration, duration_from_env
from coxless.training.driver.attempt import OnError
from coxless.training.driver.context import Policy
from coxless.training.driver.driver import Driver
from coxless.training.driver.evaluation import Evaluation
from coxless.training.driver.loop import Loop
from coxless.training.driver.participants import Transport, barrier, sum_of
from coxless.training.driver.replica import Replica, WholeReplica
from coxless.training.driver.storage import Storage
from coxless.training.group.bucket import BUCKET_BYTES
from coxless.training.group.crew_interface import CrewLike, IterationLike
from coxless.training.group.epoch_group import MakeBackend
from coxless.training.group.nccl import default_backend
from coxless.training.health.monitor import Monitor
from coxless.training.machine.state import Kind
from coxless.training.reports import Reported
from coxless.training.requirements import (
    LoopBodyGuard,
    check_scheduled,
    check_sharded,
    check_trainable,
    refuse_distributed,
    refuse_shards,
)
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.saver import Saver
from coxless.training.rules.variables import VariableGuard
from coxless.training.sharded.layout import is_sharded
from coxless.training.sharded.replica import ShardedReplica
from coxless.training.state.several import Optimizers, Schedulers, optimizers_of, schedulers_of
from coxless.training.state.training_state import Stateful, TrainingState
from coxless.training.step import Observer, Step

__all__ = ["CrewLike", "DataParallel", "IterationLike", "Observer", "Step", "TrainingFinishedError"]

_trainers: weakref.WeakKeyDictionary[Any, weakref.ref[DataParallel]] = weakref.WeakKeyDictionary()
_trained: weakref.WeakSet[Any] = weakref.WeakSet()
"""The crews that have trained. Their record in the store is about that trainer's updates, so no other can use them."""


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
    position, which parameters are frozen, which modules are in eval mode, and the values and objects added with `keep`
    and `register`. It verifies a checksum of all this before it takes part. A transfer that fails affects only that
    rank. What is sent or saved is always the state from before the loop body, whatever that has done to the model.

    Before they exchange anything, the ranks compare their training set-up: one that differs gets StateMismatchError.
    Within every `compare_every` updates, and at the end, they compare checksums of all their weights. Ranks whose
    weights differ get DivergedError, and a weight that is NaN raises NoProgressError.

    A failed step, or an exception that leaves the loop, rolls back what the loop body has changed. Large tensors on a
    GPU, and frozen parameters above 64 MiB, are backed up only after a step was seen to write to them. If that very
    step fails, the rank needs the state of a peer or of a checkpoint, and otherwise raises StateLostError. A module's
    plain attributes are state once they have changed. State that is received or loaded is moved to the model's device.

    After the loop body, buffers are copied from the lowest rank with samples, as in torch's DistributedDataParallel.
    The global random generators are seeded by the position, so a retried step draws the same numbers, and an optimizer
    draws the same on all ranks. The weights depend only on which ranks took part in each update. One process that
    averages the same shards gets the same weights, up to rounding.

    If an error of coxless ends the job, the ranks save the state that they hold, and log where.

    The code after the loop is protected too: the ranks leave the crew only when all have finished it, and one
    that dies there gets the final state and runs it again.

    A rank that gets SIGTERM finishes its loop body and ends with exit code 143. The others complete the update.
    If it may have the only copy of the state, it saves that first. A handler of the script runs after the save.

    On a crew of hosts, the model may be sharded over the ranks of each host, by `fully_shard`, tensor parallelism or
    both. A host is then one replica, which fails and returns as a whole. What is said here of a rank holds for it.

    The `observer` callback gets these events: "opened" (a process group), "received" (the state), "shared" (the state,
    with all ranks that lacked it), "bucket" (a gradient bucket is about to be sent), "averaged", "failed", "decided"
    (the ranks have agreed on the next iteration), "applied" (the optimizer made its step).
    """

    def __init__(
        self,
        crew: CrewLike,
        model: nn.Module | Sequence[nn.Module],
        optimizer: Optimizer | Sequence[Optimizer],
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        *,
        scaler: GradScaler | None = None,
        backend: str | MakeBackend | None = None,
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
        allow_gradient_changes: bool = False,
    ) -> None:
        """Sets up the training. It does not communicate yet, except among the ranks of one host for a sharded model.

        Args:
            crew: The ranks that train together.
            model: One model, or a sequence of models.
            optimizer: One optimizer, or a sequence of them.
            scheduler: One scheduler, or a sequence of them. They step after each committed update.
            scaler: Steps the optimizers, for mixed precision with float16.
            backend: "gloo", "nccl", or a function that makes a process group. By default it is "nccl" if all parameters
                are on one GPU now, and "gloo" otherwise. NCCL needs a GPU for each rank; tensors that are elsewhere
                travel as copies on it. Any group but Gloo's is handled like NCCL: it is aborted after a failure, and an
                update is applied only if every rank reports success. The function gets `store, rank, size, timeout`;
                its group has `allreduce`, `broadcast` and `abort`. A rank that is alone needs no backend, so it only
                logs a backend's failure.
            timeout: How long a collective may take. Choose it longer than anything that one rank does while the others
                wait, such as an evaluation: a rank that takes longer is evicted.
                `coxless run --collective-timeout` overrides it.
            bucket_bytes: How many bytes of gradients are sent at once.
            reduce_dtype: The type in which gradients are sent and summed, if it is not their own. With torch.bfloat16,
                float32 gradients take half the bytes. With torch.float32, bfloat16 gradients lose nothing in the sum.
            max_attempts: After this many failed attempts at one update with the same ranks, `steps` raises
                AttemptsFailedError, unless one rank is at fault and the others can go on without it. The model is
                still in memory then: a script that catches the error can save it, or call `steps` again.
            compare_every: Within this many updates the ranks compare every bit of their weights. A model above 16 MiB
                is compared an eighth at a time, and in full before the first checkpoint after each multiple of this
                number.
            start_over: Restart from step 0 if every rank that held the state is gone and no checkpoint exists, instead
                of raising StateLostError.
            on_error: What follows an error inside of `with step:`. "retry": the attempt fails on all ranks, and is made
                again. "leave": this rank gets the error, and the others go on. A sharded model always uses "leave".
            checkpoint: A folder or URL, to which one rank writes checkpoints. When all ranks restart, the job resumes
                from the most advanced one that any rank finds there. `coxless run --checkpoint` overrides it.
            every: The most updates that are repeated after all ranks have died. A checkpoint is started every
                `every / 2` updates, and the training waits if writing it takes longer than `every / 2` updates.
            keep: The number of checkpoints to keep.
            observer: Called on the training thread with the name of an event, the iteration and details.
            check_finite: An update whose gradients are NaN or infinite is tried once more, and then skipped. After
                `max_attempts` of them in a row, `steps` raises NoProgressError. A `scaler` does its own skipping.
            seed_generators: Seed the generators of torch, Python and numpy before each step, from the step number and
                the seeds that the script has given them before its first loop.
            allow_gradient_changes: Let the loop body change this rank's own gradients before they are averaged, as for
                clipping on each rank. The update then depends on the participants. Without it, that is refused.

        Raises:
            ValueError: `max_attempts`, `compare_every`, `every` or (with checkpoints) `keep` is below 1, `timeout` is
                not positive, `on_error` is unknown, `reduce_dtype` is no floating-point type, `checkpoint` is a file, a
                parameter has no shape yet, or the model's sharding is not supported.
            RuntimeError: This crew has another DataParallel, or has trained with one.
            TypeError: `timeout` is no timedelta, an optimizer needs a closure or is one of `torch.distributed.optim`,
                the state cannot be sent to a rank that joins, or a sharded model has a `scaler` or no crew of hosts.
        """
        for name, value in (("max_attempts", max_attempts), ("compare_every", compare_every), ("every", every)):
            if value < 1:
                raise ValueError(f"{name} is {value}: it must be at least 1")
        if on_error not in ("retry", "leave"):
            raise ValueError(f'on_error is {on_error!r}: give "retry" or "leave"')
        check_duration("timeout", timeout)
        if reduce_dtype is not None and not reduce_dtype.is_floating_point:
            raise ValueError(f"reduce_dtype is {reduce_dtype}, and gradients are summed in a floating-point type")
        if crew in _trained or _trainers.get(crew, lambda: None)() is not None:
            raise RuntimeError(
                "this crew trains with another DataParallel already, and a crew agrees on one update at a time: give "
                "one DataParallel a list of models and of optimizers, or `register` what else changes; to train on, "
                "call steps() of the first one again"
            )
        refuse_distributed(optimizer)
        whole = model if isinstance(model, nn.Module) else nn.ModuleList(model)
        optimizers = [optimizer] if isinstance(optimizer, Optimizer) else list(optimizer)
        schedulers = [] if scheduler is None else list(scheduler) if isinstance(scheduler, Sequence) else [scheduler]
        check_trainable(whole, optimizers)
        self.crew = crew
        parts = (
            whole,
            optimizers[0] if isinstance(optimizer, Optimizer) else Optimizers(optimizers),
            Schedulers(schedulers) if isinstance(scheduler, Sequence) else scheduler,
            None if scaler is None else Scaler(scaler),
            {"bucket_bytes": bucket_bytes, "reduce_dtype": reduce_dtype, "compare_every": compare_every},
        )
        timeout, folder = duration_from_env(COLLECTIVE_TIMEOUT, timeout), Settings().checkpoint() or checkpoint
        if folder is None and (request := Settings().resume_from()):
            raise ValueError(f"--resume-from {request} needs the folder of that checkpoint: give --checkpoint")
        backend, seconds = default_backend(whole) if backend is None else backend, timeout.total_seconds()
        monitor_of = partial(Monitor, gloo=backend == "gloo", timeout=seconds, max_attempts=max_attempts)
        replica: Replica
        if is_sharded(whole):
            check_sharded(crew, scaler)
            replica = ShardedReplica(crew, parts, monitor_of, timeout=timeout, folder=folder, keep=keep, every=every)
            replica.state.check()
            on_error = "leave"  # an error leaves the replica's other ranks in FSDP's collectives
        else:
            state = TrainingState(*parts)
            # The other ranks wait in a collective while this one waits for the disk.
            saver = None if folder is None else Saver(Checkpoints(folder, keep=keep), every, patience=seconds / 2)
            state.check()
            replica = WholeReplica(crew, state, Storage(state, saver, crew), monitor_of)
        self._state, self._evaluated = replica.state, dict[object, Any]()
        self._variables = VariableGuard(replica.state, crew, observer)
        _trainers[self.crew] = weakref.ref(self)
        until = math.inf if start_over else 0 if folder is None else every  # the first checkpoint may still be due
        self._driver = Driver(
            replica,
            Transport(backend, timeout, bucket_bytes, reduce_dtype),
            Policy(max_attempts, compare_every, until, on_error, check_finite, seed_generators),
            LoopBodyGuard(optimizers, schedulers, scaler, allow_gradient_changes=allow_gradient_changes),
            observer,
        )

    @property
    def model(self) -> nn.Module:
        """The model, or a ModuleList if several were given."""
        return self._state.model

    @property
    def optimizer(self) -> Optimizer:
        """The optimizer that was given, or one wrapper around all of them if a sequence was given."""
        return self._state.optimizer

    @property
    def scheduler(self) -> LRScheduler | None:
        """The learning rate scheduler that was given, one wrapper around all if a sequence was given, or None."""
        return self._state.scheduler

    @property
    def position(self) -> int:
        """The global step. Each committed update, even a skipped one, adds its `step.positions`, by default 1."""
        return self._state.position

    @property
    def reported(self) -> Reported:
        """The means and sums of what the ranks gave to `Step.report` in the last update that was applied.

        Before the first update each mean is NaN, and each sum 0.
        """
        return Reported(self._state.reported, self._driver.report_names)

    @property
    def first(self) -> bool:
        """Whether this is the one rank that should write logs and files: the one that has been in the job longest.

        Inside a training loop, and at the observer's event "applied", it equals `step.first`. After a loop it keeps the
        value from the loop's end.

        Raises:
            RuntimeError: No loop, `evaluate` or `once` has run yet. To run a function on one rank there, use `once`.
        """
        return self._driver.place()[2]

    def steps(self, total: int) -> Loop[Step]:
        """Yields a `Step` for each attempt at an optimizer update, until the global step (`position`) reaches `total`.

        `break` on all ranks in the same step, which rolls nothing back. If a rank breaks and one of those that have
        been in the job longest runs past that place, the job ends with LoopRuleError. A rank that joined later follows
        their `break`. To take only this rank out of the job, call `crew.leave()` before the `break`.

        In a script with several loops, a restarted rank skips those that the crew has finished, but runs the code
        between them. In that code, the trainer's `evaluate`, `sum`, `mean` and `all_reduce` return their earlier
        results, `once` does not call its function, and `first` is false.

        Call `steps` again with a larger total for another phase, or to retry after an error such as a timeout. An
        attempt that an error has ended is rolled back. But if the ranks were still voting on whether to apply an
        update, the new call waits for the result: leave the gradients alone until then.

        It raises the errors of the training, and those of the agreement between ranks (`Crew.advance`), such as
        IterationTimeoutError. If the job has ended without this rank, it raises `TrainingFinishedError`, which ends the
        process with exit code 0.
        """
        token = object()
        steps = (step for step in self._turns(total, token) if step is not None)
        return Loop(steps, partial(self._leave, token))

    def turns(self, total: int) -> Loop[Step | None]:
        """Yields a `Step` for each attempt at an optimizer update, and then None once it is applied or rejected.

        Otherwise it is the same training loop as `steps`, up to global step `total`. At None, the next attempt has not
        begun, and `sum`, `evaluate` and the trainer's other collectives raise RuntimeError. Changes to the training
        state made there count as part of the preceding update: ranks that join receive them, and they are rolled back
        whenever the update is.
        """
        token = object()
        return Loop(self._turns(total, token), partial(self._leave, token))

    def _leave(self, token: object, by_error: bool) -> None:
        self._variables.end()
        self._driver.leave(token, by_error)

    def _turns(self, total: int, token: object) -> Generator[Step | None]:
        check_scheduled(
            optimizers_of(self.optimizer), [*schedulers_of(self.scheduler), *self._state.registered.values()]
        )
        _trained.add(self.crew)
        # For a GPU, autograd would run the hooks on a thread of its own, and no signal handler would run meanwhile.
        with nullcontext() if self._state.device.type == "cpu" else torch.autograd.set_multithreading_enabled(False):
            yield from self._variables.watching(self._driver.turns(total, token), partial(self._leave, token, True))

    def evaluate(self, function: Callable[[Any], Any], dataset: Any, *, batch_size: int, **options: Any) -> Any:
        """Returns the sum of `function` over all batches of a dataset. Each sample counts once, even if ranks die.

            right = trainer.evaluate(lambda b: (model(b[0]).argmax(1) == b[1]).sum(), test_set, batch_size=256)

        All ranks call it at the same place: outside of a loop, or in a loop body before the forward pass or after
        `step.average()`. Each rank evaluates some of the batches, with the model in eval mode and without gradients.

        Once `step.failed` is true, it does no work, and the result is only fit to be rolled back: the last one of this
        function, or else an estimate from one batch. A loop that has a `break`, `return` or `raise` always gets the
        true result, since it may end there.

        Args:
            function: Gets a batch, and returns sums over its samples: a number, a tensor, or a tuple or dictionary of
                them. The result has the same form, summed in float64, with floats for scalars.
            dataset: A map-style dataset, the same on all ranks.
            batch_size: The most samples in one call of the function.
            options: For torch's DataLoader, such as `collate_fn` and `num_workers`.

        Raises:
            TypeError: The dataset is not map-style, or the function returns something that is no number or tensor.
            ValueError: The dataset is empty, `batch_size` is below 1, or the shapes of the function's results vary.
            RuntimeError: The call comes between a backward pass and `step.average()`.
        """
        driver, participants = self._driver, self._driver.participants
        evaluation = Evaluation(driver.replica, function, dataset, batch_size, partial(driver.seed, "batch"), options)
        result = driver.together(Kind.EVALUATE, lambda: evaluation.total(participants.group, participants.device))
        in_vain = result is None and (attempt := driver.in_body()) is not None and attempt.is_in_vain
        return evaluation.outcome(result, self._evaluated, participants.device, in_vain=in_vain)

    def once(self, function: Callable[..., object], *arguments: Any, **named: Any) -> None:
        """Calls a function, such as `torch.save`, on one rank only. If that rank dies, another calls it.

        It runs on the rank that has been in the job longest (`first`). All ranks must call `once` at the same place,
        and all wait for the function. That place is outside of a training loop, or in a loop body before the forward
        pass or after `step.average()`.

        The function may run more than once, so it should overwrite its output. An exception in it is raised on the rank
        that runs it. Once `step.failed` is true, it is left to the repeated step, unless the loop has a `break`,
        `return` or `raise`.
        """
        driver = self._driver
        done: list[object] = []
        if driver.replica.is_sharded:
            refuse_shards(arguments, named)

        def work() -> bool:
            if driver.machine.first and driver.replica.index == 0 and not done:
                done.append(function(*arguments, **named))
            return driver.in_body() is None or barrier(driver.participants)  # outside a loop, the vote is the barrier

        driver.together(Kind.ONCE, work)

    def sum(self, value: float) -> float:
        """Returns the sum of a number over the participants (an all-reduce). It is exact for integers below 2**53.

        All ranks call this at the same place: after `step.average()` has all-reduced the gradients, or after the
        training loop. If a rank has died, the call waits until that rank is back and has computed its number again, at
        most for `coxless run --rejoin-timeout`. Once a loop body has used `sum`, `step.average()` waits for dead ranks
        too. Inside `with step:` nothing waits: the block is exited, and the step is retried. To log a number or to stop
        at a deadline, use `Step.report`, which never waits.

        Raises:
            IncompleteSumError: The dead rank has not come back in time, or the others have gone on without this rank.
                It comes without a wait if the loop body has changed state that cannot be rolled back.
            RuntimeError: The call comes before any loop, `evaluate` or `once`, or in a body before `step.average()`.
        """
        self._warn_of_the_cost("sum")
        return float(self._sum(torch.tensor(float(value), dtype=torch.float64)))

    def mean(self, value: float, weight: float = 1.0) -> float:
        """Returns the weighted mean of a number over the participants, or NaN if the weights add up to 0.

        It is an all-reduce, like `sum`: all ranks call it at the same place, after `step.average()` or after the
        training loop. It waits for a dead rank to come back, and raises IncompleteSumError if that takes too long.
        Inside `with step:` it exits the block instead, and the step is retried. To log a mean, use `Step.report`.
        """
        self._warn_of_the_cost("mean")
        part, whole = self._sum(torch.tensor([value * weight if weight else 0.0, weight], dtype=torch.float64)).tolist()
        return float(part / whole) if whole else math.nan

    def _warn_of_the_cost(self, name: str) -> None:
        attempt = self._driver.in_body()
        if attempt is not None and not attempt.unwinds and attempt.place[2]:
            self._driver.warn_once(
                "the loop body calls trainer.%s(), which needs the part of every rank. From now on the survivors of a "
                "death wait up to %g s for that rank, and then end with IncompleteSumError. To log a mean or to stop "
                "at a deadline without that, use step.report() and trainer.reported",
                *(name, self._driver.rejoin_timeout.total_seconds()),
            )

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
        """Returns the sum of a tensor over the participants, as a new tensor on the same device.

        All ranks call it at the same place: after `step.average()`, or after the training loop. If a rank has died, a
        call inside the loop returns None without waiting, and the step is retried after the loop body. Inside
        `with step:` it exits the block instead. A call after the loop waits for that rank, and raises, as `sum` does.
        """
        attempt = self._driver.in_body()
        return self._sum(tensor) if attempt is None else attempt.all_reduce(tensor, None)

    def keep(self, **initial: Any) -> Values:
        """Adds plain values to the training state, and returns an object that has them as attributes.

            kept = trainer.keep(best=math.inf, patience=0)

        Use it for every variable that lasts from step to step. A restart would reset an ordinary one, so a loop that
        reads and changes that is refused: see `local`.

        Change the values in the same way on all ranks. If they differ after a loop body, also in the contents of a
        tensor, the job ends with LoopRuleError. So keep the data of all ranks, such as the rollout of the global batch,
        and take this rank's part with `step.shard`.

        A list, dictionary or tensor that you give here is restored in place for as long as the kept values contain it,
        so your own variable for it stays valid. One that you add to them later comes back as a copy, so a loop may
        use it only through the returned object.

        Raises:
            TypeError: A value cannot be serialized for other ranks.
        """
        self._state.keep(initial)
        return self._state.values

    def local(self, *names: str) -> None:
        """Declares variables as this rank's own, such as timers and running sums for the log. Call it before the loop.

            trainer.local("t0", "running_loss", "self.meter")

        A loop raises LoopRuleError if its body reads a variable from before the step and also changes it, unless that
        is part of the training state. This covers attributes, items, tensors, random generators and iterators, also in
        the script's functions that the body calls. A list that the body only appends to is not read.

        A declared variable, with all that it holds, is exempt from this rule. It begins anew on a restarted rank, and a
        repeated step changes it twice. So the gradients, the hyperparameters and a `break` must not depend on it.

        Raises:
            TypeError: A name is no string.
            ValueError: A string is not the name of a variable, or a dotted name of an attribute.
        """
        self._variables.variables.declare(names)

    def register(self, name: str, thing: Stateful, *, compare: bool = True) -> None:
        """Adds an object to the training state, so that it is sent to joining ranks and included in `state_dict`.

        Call this on every rank, before the training loop. The object must change in the same way on all ranks. That is
        checked in the first steps and once in `compare_every`, except for an iterable and an optimizer. After a
        failed step it is rolled back, which on a GPU is guaranteed only up to 1 MiB of tensors. So update a large
        object, such as an EMA, after the optimizer's step: in the `observer` callback, at event "applied".

        Args:
            name: The object's key in the state.
            thing: An object with `state_dict` and `load_state_dict`.
            compare: With False, the ranks' states may differ, as a log with timings does. A rank that joins gets that
                of any one, so no gradient or hyperparameter may depend on the differences.

        Raises:
            ValueError: The name is taken.
            TypeError: The object lacks one of these methods, or its state cannot be serialized for other ranks.
        """
        refuse_distributed(thing)
        if name in self._state.registered:
            raise ValueError(f"something is registered as {name!r} already")
        for method in ("state_dict", "load_state_dict"):
            if not callable(getattr(thing, method, None)):
                raise TypeError(f"a {type(thing).__name__} has no {method}: it cannot be registered")
        self._state.register(name, thing)
        if not compare:
            self._state.uncompared.add(name)
        self._state.invalidate_structure()
        try:
            self._state.check()
        except TypeError:
            del self._state.registered[name]
            raise

    def state_dict(self) -> dict[str, Any]:
        """Returns the whole training state, as a checkpoint holds it and a joining rank receives it.

        In the loop body, the model and registered objects are returned as they were before the step, since a rank that
        resumes from this state repeats the step. To save weights that the body has swapped in, use the model's own
        `state_dict`. Raises RuntimeError if an update was interrupted half-way, since the state is then inconsistent.
        """
        return self._driver.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a training state that `state_dict` returned.

        Load a checkpoint before the training loop. The crew starts from the most advanced state that any rank has
        loaded. If a hyperparameter was edited in the script after the state was saved, the script's value is used
        instead of the saved one. Where that is not possible, the log says so.
        """
        machine = self._driver.machine
        self._driver.load(state, holds=machine.holds, resumes=machine.rank < 0)
