"""Calls an elastic function until it has returned on all ranks. Between two entries the rank is parked."""

import gc
import logging
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import takewhile
from types import SimpleNamespace
from typing import Any

from torch.distributed import HashStore, Store

from coxless.errors import AttemptsFailedError, CoxlessError, DivergedError, StateLostError
from coxless.runtime.fault_injection import observers_of_training
from coxless.runtime.launchers import be_represented
from coxless.savepoints.calls import Timeout
from coxless.savepoints.decorator import results
from coxless.savepoints.decorator.client import ElasticClient, park
from coxless.savepoints.decorator.devices import fault_of_device
from coxless.savepoints.decorator.entry import Entry, start_timeout
from coxless.savepoints.decorator.options import Options
from coxless.savepoints.decorator.unwinding import Reenter
from coxless.savepoints.exit_codes import report_exit_code
from coxless.savepoints.messages import IN_CALL, IN_TRAINING, NEVER
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.sites import Site
from coxless.savepoints.rank.session import go_on_without, warn_once
from coxless.stores.connect import connect
from coxless.training.health.verdict import backoff

logger = logging.getLogger(__name__)

_LONGEST_BACKOFF = 10.0


class Calls:
    """The elastic functions of one process, in the order of their calls."""

    def __init__(self, options: Options, address: str | None = None) -> None:
        """address: of the launcher, as in `messages.ADDRESS`."""
        self.options, self._address = options, address or ""
        self.has_failed, self.has_own_launcher = False, not address
        self._client: ElasticClient | None = None
        self._store: tuple[str, Store] | None = None
        """With its address, since it may move."""
        self._returned: list[list[Any]] = []
        """See `results.kept`."""
        self._sites: list[str] = []
        """The address of each."""
        self._observers = observers_of_training(with_steps=True)
        self._errors: list[int] = []
        """The step of each error of the script."""
        for observer in self._observers:
            for point in ("take_incarnation", "sign"):
                observer(point, SimpleNamespace(number=0), {})

    def call_with_own_launcher(self, function: Callable[[], Any], name: str) -> Any:
        """As `call`, where no launcher keeps savepoints."""
        from coxless.savepoints.decorator.own_launcher import own_launcher  # most ranks never need these imports

        self.has_own_launcher = True
        with own_launcher(len(self._returned)) as self._address:
            try:
                return self.call(function, name)
            finally:
                self._disconnect()

    def call(self, function: Callable[[], Any], name: str, has_effects: Callable[[], bool] = bool) -> Any:
        """Return what the function has returned here, once it has on all ranks.

        has_effects: whether it has changed something outside, so that a restarted rank cannot skip it.

        Raises:
            NotProtectedError: The launcher keeps no savepoints for this process.
            CoxlessError: The job has ended. The rank whose script has failed last gets that error instead.
        """
        try:
            with _frozen_heap():
                return self._call(function, name, has_effects)
        except BaseException:
            self._disconnect()
            raise
        finally:
            if self._client is not None:
                self._client.row[IN_CALL] = 0

    def _call(self, function: Callable[[], Any], name: str, has_effects: Callable[[], bool]) -> Any:
        site, first_tick, is_placed = extended(Site).here(), None, self.has_own_launcher
        # A restarted rank enters such an earlier function again, and needs all others there.
        since = -1 if all(self._returned) or self.has_own_launcher else NEVER
        outlived: Iterable[object] = ()
        while True:
            error, self.has_failed = None, True
            with suppress(Reenter):
                client = self._connect()
                if not is_placed:
                    self._pass_skipped(client, site)
                    is_placed, since = True, since if all(self._returned) else NEVER
                client.sites, number = self._sites, len(self._returned)
                if len(client.saved_calls) > number and (client.saved_calls[number] or self._cannot_replay(client)):
                    self._returned.append(client.saved_calls[number])
                    value, self.has_failed = results.returned(client.saved_calls[number], name), False
                    return value
                if len(client.saved_calls) < number:  # the savepoint is from before the last function's return
                    client.running()
                if first_tick is None:
                    first_tick = client.tick + (not client.resume)
                    since = max(since, first_tick if number else -1)  # the script cannot go back to an earlier function
                client.calls, client.row[IN_TRAINING] = list(self._returned), bool(number)
                entry = Entry(client, self._store_for(client), number, self._timeout, self._observers)
                entry.session.trained.update(outlived)
                value, outlived = entry.run(function), entry.session.trained
                gc.collect()  # modules are reference cycles, and the old model must be gone before a new one is built
                if entry.has_returned:
                    since = NEVER  # nothing has been put back
                    kept = [] if entry.model_outlives or has_effects() else results.kept(value)
                    if entry.all_agree(bool(kept) and len(client.saved_calls) <= number):
                        client.forget_trainings(entry.session.trainings)
                    else:
                        kept = []
                    self._returned.append(kept)
                    client.calls, self.has_failed = list(self._returned), False
                    return value
                since = max(since, NEVER if entry.is_dirty else first_tick if entry.model_outlives else -1)
                error = self._judged(entry.error, client.step, in_set_up=not entry.session.trainings)
            self._park(since, error)

    def _pass_skipped(self, client: ElasticClient, site: Site) -> None:
        """Count the savepoint's calls that the script has left out on its way here, as those that it has finished."""
        number = len(self._returned)
        left = client.saved_sites[number:]
        skipped = list(takewhile(lambda each: not site.is_at(each), left))
        if left and skipped == left and (text := go_on_without(client, left[-1], site)) and not client.rank:
            warn_once("%s", text)
        self._returned += [*client.saved_calls[number:], []][: len(skipped)]
        self._sites += [*skipped, site.address]

    def _cannot_replay(self, client: ElasticClient) -> bool:
        """Whether the savepoint lacks the trainings of earlier functions."""
        return self.has_own_launcher or client.of_release is not None

    @property
    def _timeout(self) -> timedelta:
        return self.options.collective_timeout()

    def _connect(self) -> ElasticClient:
        if self._client is None:
            client = self._client = ElasticClient(self._address, self.options)
            if not self.has_own_launcher:
                be_represented()
                report_exit_code(client.exchange)
            client.call(Timeout(self._timeout.total_seconds(), applied=True))
            try:
                client.read_savepoint()
            except OSError:  # its machine is lost, so the launchers are about to make a new plan
                raise Reenter from None
        self._client.row[IN_CALL] = 1
        return self._client

    def _store_for(self, client: ElasticClient) -> Store:
        """The groups use only clones of it, so it need not be connected any more."""
        if client.size == 1:
            return HashStore()
        if self._store is None or self._store[0] != client.store:
            self._store = client.store, connect(client.store, timeout=start_timeout(self._timeout))
            self._store[1].set_timeout(self._timeout)
        return self._store[1]

    def _judged(self, error: Exception | None, step: int, *, in_set_up: bool) -> Exception | None:
        """Log an error of the script. Raises it if the process has to end, so that only this rank is restarted."""
        if (fault := fault_of_device(error)) is not None:
            logger.error("the device of this rank does not work any more, so its process ends: %s", fault)
            raise error or CoxlessError(f"the device has failed: {fault}")
        if error is not None:
            self._errors.append(step)
            # An error of the set-up usually stays, and has its traceback at the end. The launcher names each.
            is_told_later = in_set_up or self.options.max_attempts == 1 or isinstance(error, DivergedError)
            if self._errors.count(step) == 1 and not is_told_later:
                # As text: a handler that keeps the record would keep the error, too.
                trace = "".join(traceback.format_exception(error)).rstrip()
                logger.warning("the script has failed after step %d, and is tried again:\n%s", step, trace)
        return error

    def _park(self, since: int, error: Exception | None) -> None:
        self._disconnect(leaves=False)
        answer = park(self._address, since)
        if isinstance(answer, str):
            self._address = answer
            if error is not None:
                time.sleep(backoff(self._errors.count(self._errors[-1]), _LONGEST_BACKOFF))
            return
        reason = answer.over
        if error is not None:
            if self.options.max_attempts > 1:
                error.add_note(f"coxless: the job ends: {reason}")
            raise error
        kind = StateLostError if answer.state_lost else AttemptsFailedError if answer.failed else None
        raise (kind or CoxlessError)(f"the job ends: {reason}")

    def _disconnect(self, *, leaves: bool = True) -> None:
        client, self._client = self._client, None
        if client is not None:
            client.row[IN_CALL] = not leaves
            client.close()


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
