"""Calls an elastic function, and reports its savepoints and its end to the training machine.

What lies between two savepoints is an attempt, and a call of the function is a loop that all ranks leave together.
"""

from __future__ import annotations

import gc
import logging
import traceback
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any, NamedTuple

from coxless.errors import (
    AttemptsFailedError,
    CollectiveError,
    StateLostError,
    TrainingFinishedError,
    UnfinishedJobError,
)
from coxless.protocol.notes import RAISED
from coxless.protocol.text import encode_text
from coxless.training.driver.driver import ScriptError
from coxless.training.driver.retry_budget import first_line
from coxless.training.elastic.ddp_buckets import Buckets
from coxless.training.elastic.driver import private, results
from coxless.training.elastic.driver.exchange import Exchange
from coxless.training.elastic.driver.host import Connections, EntryHost
from coxless.training.elastic.entry import Entry, entered
from coxless.training.elastic.guard import Groups
from coxless.training.elastic.unwinding import Reenter, TornSavepointError, caught_reenter
from coxless.training.health.lookout import Lookout
from coxless.training.machine import state as machine
from coxless.training.machine.state import Kind, Phase
from coxless.training.machine.steps import may_save

logger = logging.getLogger(__name__)

UNBOUNDED = 1 << 48
"""The total of the machine's loop: only the function knows where it ends."""

_TRACK = "call coxless.track(model, optimizer, ...) before the loop, or import Trainer from coxless.integrations"


class _Returned(NamedTuple):
    value: Any


class ElasticDriver(EntryHost):
    """One rank's machine for all calls of elastic functions."""

    _size = 0
    """Of the last entry."""
    _untracked = False
    """An optimizer has stepped in this call before anybody claimed the state."""
    _has_returned = False
    """On all ranks, in the present entry."""
    _error: Exception | None = None
    """The script's own, if it ends the job unless the participants change."""

    # -- a call

    def call(self, function: Callable[[], Any], name: str, *, is_last: bool = False) -> Any:
        """Enter the function until it has returned on all participants, and return what it has.

        is_last: nothing of the script follows, so a rank that comes back after the call misses nothing.
        """
        self._begin_call()
        if self.machine.call and self.journal.entries[self.machine.call - 1].result["returned"] is None:
            self.warn_once(
                "%s follows an elastic function that has left a model or an object behind. A rank that is restarted "
                "from now on cannot get that, and cannot rejoin: put both into one elastic function",
                name,
            )
        trained, self._untracked = results.TrainedParameters(self._note_step), False
        self._overwritten.clear()
        try:
            with _frozen_heap(), trained:
                phase = self._run(machine.Called(Kind.LOOP, UNBOUNDED))
                while phase is Phase.COMPUTE:
                    if (outcome := self._enter(function, is_last)) is not None:
                        self._complete(None if is_last else trained)
                        return outcome.value
                    phase = self._resume()
                    if self._untracked and self.state.savepoint is None and trained.alive:
                        raise StateLostError(
                            f"{name} has trained a model that outlives it, and cannot begin again on that: {_TRACK}"
                        )
                    if self._overwritten and phase is Phase.COMPUTE and self.resumes_from.savepoint is None:
                        raise StateLostError(
                            f"{name} begins again, and a model that outlives it has got trained weights: start this "
                            "rank again, or build the model in the function"
                        )
        except (AttemptsFailedError, StateLostError) as ending:
            if self._error is None:
                raise
            if self.policy.max_attempts > 1:
                self._error.add_note(f"coxless: {ending}")
        except UnfinishedJobError:
            if not is_last:
                raise
            logger.warning("the others have completed %s without this rank, which ends now", name)
            raise TrainingFinishedError(f"{name} is complete") from None
        else:
            self.state.forget()
            return results.returned(self.result, self.machine.rank, name)
        raise self._error

    def _enter(self, function: Callable[[], Any], is_last: bool) -> _Returned | None:
        """Call the function once. Returns None if it has to be entered again."""
        self._error, self._has_returned = None, False
        with self._entry() as live:
            try:
                outcome = _Returned(function())
                for check in live.entry.before_return:
                    check()
                self._vote({private.USUAL: results.as_sent(None if is_last else outcome.value)}, returns=True)
            except Reenter:
                caught_reenter()
                self._message = self._failure or CollectiveError(live.groups.failure or "the function was left")
            except Exception as error:  # noqa: BLE001  (logged, and raised after the last attempt)
                if self.machine.phase in (Phase.COMPUTE, Phase.APPLY):  # else it follows from a failed vote
                    failure = live.groups.failure
                    self._message = CollectiveError(failure) if failure else ScriptError(self._note_error(error))
            else:
                self._has_returned = True
                with suppress(TornSavepointError):  # it would serve only a rank that dies after the call
                    self.state.detach()
                return outcome
            if self._fatal is not None:
                raise self._fatal
            self._detach()
        return None

    @contextmanager
    def _entry(self) -> Iterator[Connections]:
        iteration, state = self.crew.iteration, self.resumes_from
        rank, size = iteration.index, len(iteration.participants)
        self._tell_of_size(size)
        groups = Groups(
            self.crew.store,
            f"{iteration.epoch}:{iteration.number}",
            rank,
            size,
            watch=self.watch,
            lookout=self._lookout.trouble,
            timeout=self._timeout,
            on_collective=self._before_collective,
        )
        buckets = Buckets(state.buckets())
        resumed = state.resumed(rank)
        entry = Entry(self, rank, size, max(size, self.full_size), self.replica_size, resumed, self.crew.run_id)
        del resumed, state  # this frame lasts as long as the entry
        exchange = Exchange(self.participants.group, private.NAMES)
        self._live = Connections(groups, buckets, private.Sender(), exchange, entry)
        try:
            with entered(entry), groups, buckets:
                self.tell("entered", position=self.position)
                yield self._live
        finally:
            self._live = None
            while entry.at_exit:
                entry.at_exit.pop()(self._has_returned)
            self._deferral = None
            entry.before_return.clear()

    @cached_property
    def _lookout(self) -> Lookout:
        lookout = self.lookout()
        weakref.finalize(self, lookout.close).atexit = False
        return lookout

    def lookout(self) -> Lookout:
        """Asks for trouble on behalf of the thread that aborts NCCL."""
        return Lookout(self.crew)

    def _detach(self) -> None:
        """Take the last savepoint out of the script's objects."""
        if self.machine.phase is Phase.APPLY:
            logger.warning("position %d: the update was interrupted, so this rank's state is lost", self.position)
            self.state.forget()
            return
        try:
            self.state.detach()
        except TornSavepointError as error:
            logger.warning("position %d: this rank's state is lost: %s", self.position, error)
            self.feed(machine.Loading())

    def _resume(self) -> Phase:
        """The function has been left: advance the crew until it can be entered again."""
        self.participants.close_group()
        gc.collect()  # modules are reference cycles, and the old model must be gone before a new one is built
        self.state.copy()
        if self.machine.phase is Phase.APPLY:
            self.feed(machine.Raised())
            return self._run(machine.Called(Kind.LOOP, UNBOUNDED))
        if self.machine.phase is Phase.COMPUTE:
            self._run(machine.Continued())
        return self._run(machine.Continued())

    def _complete(self, trained: results.TrainedParameters | None) -> None:
        """The function has returned on all. Its last savepoint stays only if a rank could miss what it has left."""
        state, ranks = self.state, [row.rank for row in self.participants.rows]
        sent = [message.parts[private.USUAL] for message in self._received]
        state.position += 1
        self._run(machine.Applied(state.position))
        if state.savepoint is not None and may_save(self.machine):
            self.storage.save(self.checkpoint)
        gc.collect()
        self.result = results.journal_entry(ranks, sent, model_outlives=trained is not None and trained.alive)
        if self.result["returned"] is not None:
            state.forget()
        self.keep_final()
        state.forget()
        self.broke = True
        self._run(machine.Left(by_error=False))
        self.broke = False

    def _note_step(self) -> None:
        if self._live is not None and self._live.entry.owner is None and self.machine.phase is Phase.COMPUTE:
            self._untracked = True
            self.warn_once("an optimizer steps, and no state is named, so a fault loses the training: %s", _TRACK)

    def _note_error(self, error: Exception) -> str:
        """Log an error of the script, and tell the others. Returns it in words."""
        told = f"rank {self.machine.rank} at position {self.position}: {type(error).__name__}: {first_line(error)}"
        self.crew.publish(RAISED, encode_text(told))
        attempt, most = self.budget.attempt, self.policy.max_attempts + self._is_excused
        if attempt >= most or self.machine.phase is Phase.APPLY:
            self._error = error
        if attempt < most:
            # As text: a handler that keeps the record would keep the model, too.
            trace = "".join(traceback.format_exception(error)).rstrip() if attempt == 1 else told
            logger.warning("attempt %d of %d has failed in the script, and is made again:\n%s", attempt, most, trace)
        return f"the function raised an error on {told}"

    def _tell_of_size(self, size: int) -> None:
        before, self._size = self._size or self.full_size, size
        if self.crew.iteration.index or size == before:
            return
        if size < self.full_size:
            logger.warning("position %d: the training goes on with %d of %d ranks", self.position, size, self.full_size)
        else:
            logger.warning("position %d: the training goes on with all %d ranks", self.position, size)


@contextmanager
def _frozen_heap() -> Iterator[None]:
    """Keep the garbage collections of the re-entries away from all that was imported: they would take seconds."""
    if gc.get_freeze_count():
        yield
        return
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
