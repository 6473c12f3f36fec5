"""Data-parallel training that goes on when ranks die, leave, return or join."""

from __future__ import annotations

import logging
import os
import time
import weakref
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

import coxless_deprecated as deprecated
from coxless.errors import (
    CollectiveError,
    CoxlessError,
    CrewEndedError,
    IterationTimeoutError,
    StoreUnreachableError,
    TrainingFinishedError,
)
from coxless.events import happened
from coxless.runtime.fault_injection import observers_of_training
from coxless.training.attempt import Attempt, OnError
from coxless.training.attempts import Attempts
from coxless.training.group.bucket import BUCKET_BYTES
from coxless.training.group.crew_interface import CrewLike, IterationLike
from coxless.training.group.epoch_group import MakeBackend
from coxless.training.group.recovery_times import RecoveryTimes
from coxless.training.participants import Participants
from coxless.training.progress import Progress
from coxless.training.recorded_steps import RecordedSteps
from coxless.training.requirements import OwnSteps, check_scheduled, check_trainable
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.saver import Saver
from coxless.training.restart.termination import Terminated, Termination
from coxless.training.state.rollback import Before
from coxless.training.state.several import Optimizers, Scaler, Schedulers, drop_gradients, optimizers_of, schedulers_of
from coxless.training.state.training_state import Stateful, TrainingState
from coxless.training.step import Observer, Step
from coxless.training.update import Update

__all__ = ["CrewLike", "DataParallel", "IterationLike", "Observer", "Step", "TrainingFinishedError"]

logger = logging.getLogger(__name__)

INTERRUPTED_FLUSH = 0.3
"""How long (s) Ctrl-C, or the end of a loop that was left, waits for keys to be deleted, should the store not
answer."""
_trainers: weakref.WeakKeyDictionary[Any, weakref.ref[DataParallel]] = weakref.WeakKeyDictionary()
_trained: weakref.WeakSet[Any] = weakref.WeakSet()
"""The crews that have trained. Their record is about the updates of their trainer, so no other one can go on from
it."""


class DataParallel:
    """Trains a model together with the other ranks of a crew.

        trainer = DataParallel(crew, model, optimizer)
        for step in trainer.steps(500):
            rows = step.shard(batch_at(step.position, samples=len(x), batch_size=64))
            loss(model(x[rows]), y[rows]).backward()

    The gradients are averaged while the backward pass goes on. After the loop body the crew advances. The optimizer
    makes its step only when the iteration was committed: when it worked for everybody who goes on. Otherwise the same
    position is tried again.

    A rank that joins gets the whole state from one that holds it: the model with all its buffers, optimizer, scheduler,
    position, and what is registered.

    Ranks compare what they train before they exchange anything. Every `compare_every` updates, and at the end, they
    compare a digest of their weights. A rank that trains something else gets StateMismatchError. Ranks whose weights
    differ get DivergedError.

    Buffers are those of the first participant with samples, as in torch's DistributedDataParallel. Draw random numbers
    from `generator` by position, so that a repeated step is the same step. The weights depend only on the
    number of participants at each position. A single process that averages the same parts gets the same weights, up to
    rounding.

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
    ) -> None:
        """Prepare the training. Nothing is exchanged yet.

        Args:
            crew: The ranks that train together.
            model: One model, or a sequence of models.
            optimizer: One optimizer, or a sequence of them.
            scheduler: One scheduler, or a sequence of them. They step after each committed update.
            scaler: Makes the steps of the optimizers, for mixed precision with float16.
            backend: "gloo", "nccl", or a function that makes a process group.
            timeout: How long a collective may take. Choose it longer than anything that one rank does while the others
                wait, such as an evaluation.
            bucket_bytes: How many bytes of gradients are sent at once.
            reduce_dtype: The type in which gradients are sent and summed, if it is not their own. With torch.bfloat16,
                float32 gradients take half the bytes. With torch.float32, bfloat16 gradients lose nothing in the sum.
            max_attempts: After so many failed attempts at one position with the same participants, `steps` raises
                AttemptsFailedError.
            compare_every: After so many updates the ranks compare their weights.
            start_over: Begin again from nothing when every rank that held the state is gone, instead of raising
                StateLostError.
            on_error: What follows an error inside of `with step:`. "retry": the attempt fails on all ranks, and is made
                again. "leave": this rank gets the error, and the others go on.
            checkpoint: A folder. The first participant saves the state there. When all ranks begin anew, each looks
                there, and the furthest state goes on.
            every: After the death of all ranks, at most so many updates are made again. So a checkpoint begins after
                half as many, and the training waits for a disk that needs longer than the other half.
            keep: The number of checkpoints that stay.
            observer: Called on the training thread with the name of an event, the iteration and details.

        Raises:
            ValueError: A number is below 1, `reduce_dtype` is no floating-point type, `checkpoint` is a file, or a
                parameter has no shape yet.
            RuntimeError: Another DataParallel trains with this crew.
            TypeError: An optimizer needs a closure, or the state cannot be sent to a rank that joins.
        """
        for name, value in (("max_attempts", max_attempts), ("compare_every", compare_every), ("every", every)):
            if value < 1:
                raise ValueError(f"{name} is {value}: it must be at least 1")
        if reduce_dtype is not None and not reduce_dtype.is_floating_point:
            raise ValueError(f"reduce_dtype is {reduce_dtype}, and gradients are summed in a floating-point type")
        if crew in _trained or _trainers.get(crew, lambda: None)() is not None:
            raise RuntimeError(
                "this crew trains with another DataParallel already, and a crew agrees on one update at a time: put "
                "the models into one nn.ModuleDict with one optimizer, or `register` what else changes; to train on, "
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
        self._own_steps = OwnSteps(optimizers, schedulers, scaler)
        self._compare_every = compare_every
        self._start_over = start_over
        self._on_error = on_error
        # The others wait for a rank that waits for its disk.
        patience = timeout.total_seconds() / 2
        self._saver = (
            None if checkpoint is None else Saver(Checkpoints(checkpoint, keep=keep), every, patience=patience)
        )
        self._termination = Termination()
        self._observer = _all(
            RecoveryTimes(),
            RecordedSteps(),
            *([] if observer is None else [observer]),
            *observers_of_training(),
        )
        # Iterations, by number: what a call of `steps` that comes after an interrupted one has to know.
        self._settled = 0  # the last one whose decision was drawn conclusions from
        self._begun = 0  # the last one that was attempted here
        self._update: Update | None = None  # the last one that was ready here
        self._voted = 0  # the last one that was voted on
        self._compared_at = -1  # the position at which the weights were compared at the end
        self._attempts = Attempts(max_attempts, timeout)
        self._turn = object()  # the call of `steps` that goes on; an older one is over
        self._participants = Participants(
            crew,
            self._state,
            backend=backend,
            timeout=timeout,
            bucket_bytes=bucket_bytes,
            reduce_dtype=reduce_dtype,
            observer=self._observer,
            watch=self._termination.or_trouble(crew.trouble),
        )
        self._progress = Progress(crew)
        self._attempt: Attempt | None = None  # the latest one
        self._before: Before | None = None  # what the loop body changes, as it was before this step
        self._tuned_at = -1  # the last position at which a failed attempt had changed a hyperparameter

    @property
    def model(self) -> nn.Module:
        """What is trained; a ModuleList of several models."""
        return self._state.model

    @property
    def optimizer(self) -> Optimizer:
        """What makes the updates."""
        return self._state.optimizer

    @property
    def scheduler(self) -> LRScheduler | None:
        """What sets the learning rate, if it was given."""
        return self._state.scheduler

    @property
    def position(self) -> int:
        """The number of updates that are in the model."""
        return self._state.position

    def sum(self, value: float) -> float:
        """Returns the sum of a number over the participants of this step. It is exact for integers below 2**53.

        All participants call this at the same place of the loop body, after `step.average()`. If it fails, it returns
        this rank's own number, and the attempt fails at the end of the loop body.
        """
        return self._in_step().sum(value)

    def mean(self, value: float, weight: float = 1.0) -> float:
        """Returns the mean of a number over the participants of this step, each by its weight. See `sum`."""
        return self._in_step().mean(value, weight)

    def all_reduce(self, tensor: Tensor) -> Tensor | None:
        """Returns the sum of a tensor over the participants of this step, or None if that fails. See `sum`."""
        return self._in_step().all_reduce(tensor)

    def _in_step(self) -> Attempt:
        if self._attempt is None:
            raise RuntimeError("numbers are exchanged within a step: call this in the body of the loop over steps()")
        return self._attempt

    def register(self, name: str, thing: Stateful) -> None:
        """Adds something to the state: it goes to ranks that join, and into `state_dict`.

        Call this before `steps`, on every rank. The thing must change in the same way on all ranks. When a step fails,
        it is put back, if it is small. Change an average of the weights after each update, in an observer at "applied".

        Args:
            name: Under this name it is found again.
            thing: It has `state_dict` and `load_state_dict`.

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
        """All that a rank needs to go on from here: a checkpoint, and what a new rank receives.

        In the loop body, too: buffers and what is registered are then as before the step, which whoever goes on from
        here makes again. RuntimeError when an update was interrupted half-way: this is no state then that the crew
        ever had.
        """
        state = self._state.state_dict()
        if self._before is not None:
            self._before.put_into(state)
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Takes over a state.

        From a checkpoint: before `steps`; the crew starts from the furthest one that a rank brings.
        """
        self._state.load_state_dict(state)
        if self._before is not None:
            self._before = Before(self._state)

    def steps(self, total: int) -> Iterator[Step]:
        """Yields attempts until `total` updates are committed and everybody who takes part has them.

        Errors of the crew (superseded, out of time, the store is gone) pass through, and those of training.
        `TrainingFinishedError`, which ends the process with exit code 0, when this rank came too late for any of it.

        May be called again: for more updates, after an error that may be repeated, after a loop that was left. A
        decision that was still to come is waited for (leave the gradients alone until then); an attempt that was left
        half-way has failed.
        """
        return (step for step in self.turns(total) if step is not None)

    def turns(self, total: int) -> Iterator[Step | None]:
        """As `steps`, but yields None as well, after each decision about an attempt.

        The update is in the model then, or was dropped, and the next attempt has not begun. What changes there belongs
        to the update: it goes to ranks that join, and it is put back if the update was dropped.
        """
        check_scheduled(
            optimizers_of(self.optimizer), [*schedulers_of(self.scheduler), *self._state.registered.values()]
        )
        _trained.add(self.crew)
        turn = self._turn = object()
        flush = 1.0
        iteration: IterationLike | None = None
        try:
            self._termination.watch()
            iteration = self._take_up()
            while True:
                position, before = self.position, self._before
                self._settle(iteration)
                if before is not None:
                    with self._own_steps.refused():
                        yield None
                    if position == self.position:
                        before.restore()
                if self._termination.asked:
                    raise Terminated
                # The state must have reached everybody, by the crew's record: a source that leaves early would take
                # it along.
                ended = self._state.held and self.position >= total and all(iteration.holders)
                if ended and self._compared_at == self.position:
                    return
                number = iteration.number
                lost = iteration.holders[iteration.index] and not self._state.held
                if number != self._begun and not lost:
                    self._attempts.begins(self.position, iteration, self.crew.published)
                    self._begun = number
                    began = time.monotonic()
                    try:
                        self._gather(iteration, total)
                        if self.position < total:
                            step = self._begin(iteration)
                            began = time.monotonic()
                            try:
                                with self._own_steps.refused(first=not self._state.known):
                                    yield step
                            except GeneratorExit:
                                # The loop was left: what is done to the model from now on is no part of this step.
                                self._undo()
                                raise
                            if self._turn is not turn:
                                raise RuntimeError("steps() was called again while this call of it went on")
                            slow = self._attempts.took(self.position, iteration, time.monotonic() - began)
                            if slow is not None:
                                self.crew.publish(*slow)
                            began = time.monotonic()
                            self._update = self._in_step().finish(step)
                            if self._update.total > 0:
                                self._own_steps.check_gradients()
                        elif ended:
                            self._compare_at_the_end(iteration)
                            return
                    except CollectiveError as error:
                        reason = f"{error} (after {time.monotonic() - began:.1f} s)"
                        self._attempts.failed_here(self.position, iteration, reason)
                        self._tell("failed", iteration, reason=str(error))
                        if ended and self._progress.ended_elsewhere(total):
                            return
                try:
                    iteration = self._advance(iteration)
                except (IterationTimeoutError, StoreUnreachableError, CrewEndedError) as error:
                    if not ended:
                        raise
                    logger.warning(
                        "all %d updates are made; the weights could not be compared at the end: %s", total, error
                    )
                    self._save_and_wait(iteration)
                    return
        except CrewEndedError as error:
            self._voted = 0
            if self._progress.finished_at() >= total:
                raise _too_late(total) from error
            raise
        except CoxlessError as error:
            if not isinstance(error, IterationTimeoutError | StoreUnreachableError):
                self._voted = 0  # no advance can go on
            raise
        except BaseException as error:
            if not isinstance(error, Exception):
                flush = INTERRUPTED_FLUSH
            if isinstance(error, Terminated):
                self._voted = 0
                logger.warning("SIGTERM: this rank leaves at position %d", self.position)
                self._save(self.crew.iteration)  # the others may leave, too; it is written while the process ends
            raise
        finally:
            if self._turn is turn:
                self._termination.ignore()
            # An advance that was stopped leaves the group as it was: the others go on with theirs.
            last: IterationLike | None = self.crew.iteration or iteration
            if last is not None and self._turn is turn and self._voted != last.number:
                self._participants.part(last)
            self._participants.flush(timeout=flush)  # the process may end right after this

    def _take_up(self) -> IterationLike:
        """The iteration to go on with."""
        iteration: IterationLike | None = self.crew.iteration
        if iteration is not None and self._voted == iteration.number:
            return self._advance(iteration)  # it was stopped
        if iteration is None:
            with self._termination:
                iteration = self.crew.advance()
            self._decided(iteration)
        elif iteration.number != self._settled:
            self._decided(iteration)
        return iteration

    def _advance(self, iteration: IterationLike) -> IterationLike:
        self._voted = iteration.number
        update = self._update
        ready = update is not None and update.iteration == iteration.number
        with self._termination:
            if update is not None and ready and self._saver is not None:
                self._saver.keep_up(self.position + update.positions)
            following: IterationLike = self.crew.advance(ready, holds=self._state.held)
        return self._decided(following)

    def _decided(self, iteration: IterationLike) -> IterationLike:
        committed = iteration.committed and iteration.number == self._voted + 1
        self._tell("decided", iteration, committed=committed)
        return iteration

    def _settle(self, iteration: IterationLike) -> None:
        """Draws the conclusions from a decision, once: the update counts, or it is dropped, or the whole state is."""
        if iteration.number == self._settled:
            return
        state, update = self._state, self._update
        if iteration.rejoined or not iteration.committed:
            self._undo()
            if self._begun == iteration.number - 1 > 0:
                self._attempts.failed()
            state.held = not iteration.rejoined and iteration.holders[iteration.index] and not state.torn
            self._settled = iteration.number
            return
        if update is None or update.iteration != iteration.number - 1:
            raise RuntimeError(
                f"iteration {iteration.number - 1} was committed, but this rank has no update of it: was the crew "
                "advanced outside of steps()?"
            )
        if self._tuned_at == state.position and self._before is not None and not self._before.tuned():
            logger.warning(
                "position %d: a failed attempt had changed a hyperparameter, such as the learning rate. It was put "
                "back, and the next attempt did not change it again. Set it by the position, not by a variable",
                state.position,
            )
        # Before the optimizer: if it is interrupted, this rank does not hold the state any more, and the optimizer
        # must not step again.
        state.held, state.torn, self._before = False, True, None
        self._settled = iteration.number
        state.apply(update.total, update.metric, update.positions)
        state.held, state.torn = iteration.holders[iteration.index], False
        # First, since it may change what is registered: a checkpoint is to have that, too.
        self._tell("applied", iteration, position=state.position)
        self._after_update(iteration)

    def _after_update(self, iteration: IterationLike) -> None:
        """What there is to say once an update is in the model."""
        state = self._state
        if iteration.index == 0:
            self._progress.reached(state.position)
        first = not state.known
        state.known = True
        try:
            state.check()
        except TypeError as error:
            if first:
                raise  # nothing is lost yet
            logger.error("from position %d on the state cannot be sent, so no rank can join: %s", state.position, error)

    def _save(self, iteration: IterationLike | None) -> None:
        """Begins to write a checkpoint of what this rank holds, if it is the first one."""
        if self._saver is not None and self._state.held and iteration is not None and iteration.index == 0:
            self._saver.copy(self.position, self.state_dict, self._state.structure().fixed)
            self._saver.write()

    def _save_and_wait(self, iteration: IterationLike) -> None:
        self._save(iteration)
        if self._saver is not None:
            self._saver.finish()

    def _load(self, *, begins: bool) -> None:
        """Takes the furthest checkpoint where all begin, unless this rank has a state that is as far."""
        if self._saver is None:
            return
        self._saver.claim(self.crew.run_id, begins=begins)
        if not begins:
            return
        checkpoints, state = self._saver.checkpoints, self._state
        own = self.position if state.known and not state.torn else -1
        found = checkpoints.furthest(state.structure().fixed, beyond=own)
        if found is not None:
            state.load_state_dict(found)
            self._saver.loaded(self.position)
            message = "this rank brings the checkpoint of position %d"
            happened("checkpoint_loaded", logger, logging.INFO, message, self.position, position=self.position)

    def _undo(self) -> None:
        """Drops the gradients, and what the loop body did to buffers, hyperparameters and what is registered."""
        self.optimizer.zero_grad()
        if self._before is not None:
            if self._before.tuned():
                self._tuned_at = self.position
            self._before.restore()
        self._before = None

    def _gather(self, iteration: IterationLike, total: int) -> None:
        """Brings the participants together, and all of them to the same state."""
        participants = self._participants
        if not participants.have_met(iteration):
            participants.part(iteration)
            self._load(begins=not any(iteration.holders))
            participants.meet(iteration)
        if all(iteration.holders):
            return
        if not any(iteration.holders) and participants.furthest < total <= self._progress.finished_at():
            raise _too_late(total)
        participants.share_state(iteration, start_over=self._start_over)

    def _begin(self, iteration: IterationLike) -> Step:
        drop_gradients(self.optimizer)
        self._before = Before(self._state)
        # Now, since the forward pass changes the buffers, on each rank in its own way.
        digest = None
        if self.position % self._compare_every == 0:
            digest = self._state.weights_digest()
            if spoiled := self._state.spoiled():
                logger.error(
                    "position %d: parameter %r has values that are NaN or infinite, on all ranks, and so have the "
                    "checkpoints from now on. Go on from an older one, and fail the step where the loss is not finite",
                    self.position,
                    spoiled,
                )
        if self._saver is not None and self._saver.due(self.position, first=iteration.index == 0):
            self._saver.copy(self.position, self.state_dict, self._state.structure().fixed)
        participants = self._participants
        self._attempt = Attempt(
            participants.group,
            self._average,
            device=participants.device,
            on_error=self._on_error,
            publish=self.crew.publish,
            drop_gradients=self.optimizer.zero_grad,
        )
        step = Step(self.position, iteration, _work=self._attempt)
        participants.averager.begin(step, digest, self._before.buffers)
        return step

    def _average(self, more: Step | None, early: bool) -> Update:
        """more: the step, when its gradients were averaged before."""
        averager = self._participants.averager
        started = time.monotonic()
        if more is not None and self._before is not None:
            averager.begin(more, None, self._before.buffers)
        try:
            update = averager.average(early=early)
        finally:  # where a rank has died, the others have waited longest
            self.crew.waited(time.monotonic() - started)
        if update.total == 0 and self._before is not None:
            self._before.buffers.restore()
        self._tell("averaged", self.crew.iteration, seconds=time.monotonic() - started)
        if self._saver is not None:
            self._saver.write()  # only now: the ranks may just have found that their weights differ
        return update

    def _compare_at_the_end(self, iteration: IterationLike) -> None:
        """Compares the weights, now that all updates are made.

        Others may have been asked for more of them: these go on without this rank.
        """
        participants = self._participants
        all_end = participants.averager.compare_at_the_end(iteration)
        self._save_and_wait(iteration)
        if all_end and self._saver is not None:
            # If the first one dies while it saves, the others still have the state, and save it.
            participants.group.all_reduce(torch.zeros((), device=participants.device))
        self._compared_at = self.position
        if self._participants.met_in != iteration.number:
            self._begun = iteration.number - 1  # another call of `steps` may still attempt it
        self._progress.finished(self.position)

    def _tell(self, name: str, iteration: IterationLike, **details: object) -> None:
        self._observer(name, iteration, details)


def _all(*observers: Observer) -> Observer:
    def observer(name: str, iteration: IterationLike, details: Mapping[str, object]) -> None:
        for each in observers:
            each(name, iteration, details)

    return observer


def _too_late(total: int) -> TrainingFinishedError:
    """Logged, too: it ends the process without a word."""
    told = f"the others have made all {total} updates and are gone"
    logger.warning("%s: this rank ends without a trained model", told)
    return TrainingFinishedError(told)


if not TYPE_CHECKING:  # a type checker would accept every name
    __getattr__ = deprecated.getattr_of(__name__)
