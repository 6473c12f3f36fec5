"""One call of an elastic function, with its process groups and its session."""

import sys
import time
import traceback
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

from torch import Tensor
from torch.distributed import HashStore, Store
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from coxless.errors import CollectiveError, DivergedError, StateMismatchError
from coxless.runtime.config import JOIN_TIMEOUT, duration_from_env
from coxless.runtime.fault_injection import COLLECTIVE, VOTE, EventObserver
from coxless.savepoints.calls import Failed
from coxless.savepoints.decorator.barrier import barrier
from coxless.savepoints.decorator.client import ElasticClient
from coxless.savepoints.decorator.guard.broadcasts import sparing_broadcasts
from coxless.savepoints.decorator.guard.groups import Groups
from coxless.savepoints.decorator.unwinding import Reenter
from coxless.savepoints.faults import Raised
from coxless.savepoints.rank.loops.hooks import warning_of_use
from coxless.savepoints.rank.process import described
from coxless.savepoints.rank.session import Session, current, warn_once

_TRACK = "call coxless.track(model, optimizer, ...) before the loop, or import Trainer from coxless.integrations"
_JOIN_TIMEOUT = timedelta(minutes=5)


class Entry:
    """Rank and world size do not change within it."""

    def __init__(
        self, client: ElasticClient, store: Store, number: int, timeout: timedelta, observers: Sequence[EventObserver]
    ) -> None:
        """number: of the function, among those of the script. observers: see `fault_injection`."""
        self._client, self._store, self._timeout, self._observers = client, store, timeout, observers
        self._name = f"{client.name}.{number}"
        self.session = Session(client, function=number)
        self._is_replayed = len(client.saved_calls) > number
        self._stepped: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()
        self._groups = Groups(
            *(store, self._name, client.rank, client.size),
            watch=client.trouble,
            lookout=client.trouble,
            timeout=timeout,
            on_collective=self._before_collective if observers else None,
        )
        self._is_injected = False
        self.has_returned = False
        """On all ranks."""
        self.error: Exception | None = None
        """The script's own, without the variables of its frames."""

    @property
    def model_outlives(self) -> bool:
        """Whether something still refers to what was tracked or trained. Collect the garbage first."""
        return bool(self.session.trained or self._stepped)

    @property
    def is_dirty(self) -> bool:
        """Whether no savepoint can make this process fit for another entry. Collect the garbage first."""
        return any(each() is not None for each in self.session.stale) or self._groups.is_stuck

    def run(self, function: Callable[[], Any]) -> Any:
        """Call the function, and wait until it has returned on all ranks. After a failure, tell the launcher."""
        client, session = self._client, self.session
        with ExitStack() as entered:
            entered.callback(self._close)
            entered.enter_context(_accelerate_reset())
            entered.enter_context(current(session))
            entered.enter_context(self._groups)
            entered.enter_context(register_optimizer_step_pre_hook(self._before_step))
            if session.trained:
                before_attach = entered.enter_context(ExitStack())
                before_attach.enter_context(warning_of_use(session.trained.__contains__, warn_once))
                session.at_attach = before_attach.close
            if client.resume:
                entered.enter_context(sparing_broadcasts())
            client.before_savepoint, client.after_savepoint = self._vote, self._after_savepoint
            try:
                self._barrier("start", start_timeout(self._timeout))
                self._tell("entered", position=client.position)
                value = function()
                self._return()
            except (Reenter, Exception) as error:  # noqa: BLE001  (raised after the last attempt)
                self._report(error)
            else:
                self.has_returned = True
                return value
        return None

    def _close(self) -> None:
        self._client.before_savepoint = self._client.after_savepoint = lambda: None
        self.session.close(completed=self.has_returned)

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if self.session.owner is None:
            warn_once("an optimizer steps, and no state is tracked, so a fault loses the training: %s", _TRACK)
            self._stepped.update((id(each), each) for each in optimizer.param_groups[0]["params"][:1])

    # --- Savepoints, and the return

    def _vote(self) -> None:
        """No savepoint may hold the numbers of a collective that has failed."""
        try:
            self._groups.settle()
            self._before_collective(VOTE)
        except CollectiveError as error:
            raise Reenter(str(error)) from None
        for point in ("averaged", "sign", "arrive"):
            self._tell(point)

    def _after_savepoint(self) -> None:
        for point in ("decided", "applied"):
            self._tell(point, position=self._client.position)

    def _return(self) -> None:
        if self._is_replayed:  # the savepoint is of a later function
            self.session.check_training()
        else:
            self._end()
        self._vote()
        if not self._is_replayed:
            self.session.save_last_weights()
        self._barrier("end", self._groups.longest_timeout)

    def _end(self) -> None:
        self.session.check_end()
        if self._client.resume:
            raise StateMismatchError(
                "the function has returned without tracking any state, and the job has a savepoint to resume. If the "
                "script has changed, start with an empty checkpoint folder"
            )
        self._client.running()

    def all_agree(self, vote: bool) -> bool:
        """After the return: whether all ranks say yes. Raises Reenter."""
        return not self._barrier("vote", self._timeout, objects=not vote)

    def _barrier(self, place: str, timeout: timedelta, *, objects: bool = False) -> bool:
        """Returns whether any rank objects. Raises Reenter."""
        client, seconds = self._client, timeout.total_seconds()
        if client.size == 1:
            return objects
        key, deadline = f"entry:{self._name}:{place}", time.monotonic() + seconds

        def may_wait() -> bool:
            return not client.trouble() and time.monotonic() < deadline

        try:
            objected = barrier(self._store, key, client.rank, client.size, objects=objects, may_wait=may_wait)
        except (OSError, RuntimeError) as error:
            raise Reenter(f"the store has failed: {error}") from None
        if objected is None:
            raise Reenter(f"timed out after {seconds:g} s at the {place} of the function")
        return objected

    # --- Failures

    def _report(self, error: BaseException) -> None:
        """The launcher hears of it before the groups are closed, and so before the errors that this causes."""
        failure = self._groups.failure
        if isinstance(error, Exception) and failure is None:
            self.error, raised = error, described(error, "".join(traceback.format_exception(error)))
            raised = raised._replace(in_collective=False)  # a guarded group raises Reenter for that
        else:
            reason = failure or str(error)
            message = reason.replace("has not completed within", "has timed out after")  # see `is_timeout`
            raised = Raised("CollectiveError", message, described(error, "").place, "", not self._is_injected)
        with suppress(Reenter):
            if isinstance(error, DivergedError):  # the savepoint has the different weights, so no attempt can help
                self._client.refuse(raised.message)
            self._client.call(Failed(raised))
        _drop_variables(error)

    def _before_collective(self, name: str) -> None:
        try:
            self._tell(COLLECTIVE, name=name, position=self._client.position)
        except CollectiveError:
            self._is_injected = True
            raise

    def _tell(self, event: str, /, **details: object) -> None:
        for observer in self._observers:
            observer(event, SimpleNamespace(number=self._client.iteration), details)


def start_timeout(collective_timeout: timedelta) -> timedelta:
    """How long an entry waits for the store and the other ranks. A restart of either counts against no collective."""
    return max(collective_timeout, duration_from_env(JOIN_TIMEOUT, _JOIN_TIMEOUT))


def run_alone(function: Callable[[], Any], timeout: timedelta) -> Any:
    """Call the function once, as the only rank, without savepoints."""
    with _accelerate_reset(), current(None), Groups(HashStore(), "alone", 0, 1, watch=lambda: None, timeout=timeout):
        return function()


def _drop_variables(error: BaseException) -> None:
    """The frames of its tracebacks would keep the model."""
    errors, seen = [error], set()
    while errors:
        if id(each := errors.pop()) not in seen:
            seen.add(id(each))
            traceback.clear_frames(each.__traceback__)
            errors += filter(None, (each.__cause__, each.__context__))


@contextmanager
def _accelerate_reset() -> Iterator[None]:
    """A script may use Accelerate without any integration of ours. It keeps rank and size in class attributes."""
    _reset_accelerate()
    try:
        yield
    finally:
        _reset_accelerate()


def _reset_accelerate() -> None:
    if (accelerate := sys.modules.get("accelerate.state")) is not None:
        try:
            accelerate.AcceleratorState._reset_state(reset_partial_state=True)
            accelerate.GradientState._reset_state()
        except (AttributeError, TypeError) as error:
            raise RuntimeError(f"the state of this accelerate cannot be reset ({error}): 1.16 is tested") from error
