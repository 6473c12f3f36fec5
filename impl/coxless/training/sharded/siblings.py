"""Collectives among the ranks of one replica, by which they agree on each failure and on SIGTERM, and exit together."""

import json
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, NoReturn

import torch
from torch import Tensor

from coxless import errors
from coxless._internal.pytorch.error_texts import reason_of
from coxless._internal.reasons import Elsewhere
from coxless.errors import CollectiveError, CoxlessError, StateMismatchError
from coxless.runtime.crew import watch_deaths
from coxless.runtime.launchers import OTHERS, Ending, tell_ending
from coxless.runtime.peers.deaths import overdue_after
from coxless.training.group.epoch_group import open_group
from coxless.training.group.pending_work import Background
from coxless.training.restart.termination import Terminated, Termination
from coxless.training.state.transfer import broadcast_state

logger = logging.getLogger(__name__)

_ROW = 512
"""The bytes that each rank sends in a `gather`. A longer value costs a second collective."""
_LEAVING = "the end"
_HAS_LEFT = "rank {} of this replica has left, so all its ranks end: {}"
_LINGER, _LINGER_AFTER_OWN_ERROR = 10.0, 1.0
"""Seconds that an exiting rank waits for the others of its replica. After its own error they may be stuck in FSDP."""
_FOR_EVER = timedelta(days=365)
"""The timeout of the process group. It is never reached: `Siblings._trouble` aborts a wait that takes too long."""
_LOOK_EVERY = 0.02
"""Seconds between two checks of the connections to the other ranks of this replica."""


class Siblings:
    """Runs collectives among the ranks of this replica, in their own Gloo process group.

    A failure of that process group exits the process: a shard is of no use without the other shards.
    """

    def __init__(self, lane: Any, data_ranks: list[int], timeout: timedelta, longest: timedelta) -> None:
        """Create a process group with the other ranks of this replica, and start a thread that detects their deaths.

        Args:
            lane: This rank's `Lane`: a view of the crew in which each replica counts as one rank.
            data_ranks: The local ranks, including this one, that split the replica's batch: FSDP's data-parallel ranks.
            timeout: How long a collective with other replicas may take. A rank that has waited longer within its
                replica stops sending signs of life, so that the other replicas notice the hang.
            longest: How long to wait for another rank of this replica, before this process exits.
        """
        self.index, self.size = lane.local.rank, lane.local.world.world_size
        self.part, self.parts, self._source = data_ranks.index(self.index), len(data_ranks), data_ranks[0]
        self.termination = Termination()
        self.termination.agreed = False
        self.poll: Callable[[], object] = lambda: None
        """Called during waits. On the replica's leader it relays a fault to ranks that wait for other replicas."""
        self._timeout, self._since, self._deadline = timeout.total_seconds(), 0.0, math.inf
        self._longest = longest.total_seconds()
        self._leaving, self._background = threading.Event(), Background()
        self._cause: CoxlessError | None = None
        """The error of coxless with which the lowest rank of this replica has left, if any has."""
        self._group = open_group(
            lane.local.store,
            f"siblings:{lane.meeting}",
            self.index,
            self.size,
            watch=self._trouble,
            background=self._background,
            timeout=_FOR_EVER,
        )
        deaths, overdue = watch_deaths(lane.local), overdue_after(lane.timing)
        threading.Thread(target=self._watch, args=(deaths, overdue), name="coxless-siblings", daemon=True).start()
        lane.before_leave(self._close)
        parts = self.gather("the set-up", self.part)
        self.speakers = [parts.index(part) for part in range(self.parts)]
        """For each data-parallel part of the batch, the lowest local rank that has it. Only that one counts in sums."""
        self._sources = [index for index, part in enumerate(parts) if part == 0]
        self._counts = self.index in self.speakers

    def gather(self, place: str, value: Any = None, *, patient: bool = False) -> list[Any]:
        """All-gather a JSON value within this replica, and return the values by local rank.

        If one of its ranks has received SIGTERM, all learn of it. If one is dead or takes too long, this process exits.

        Args:
            place: A name for this call, which has to be the same on all ranks of the replica.
            value: This rank's value.
            patient: Wait without a time limit.

        Raises:
            Terminated: Another rank of the replica is exiting after a SIGTERM.
            CoxlessError: Another rank of the replica exits with one, other than CollectiveError. Its class is kept.
            StateMismatchError: Another rank of the replica has given another `place`, or exits for another reason.
        """
        with self._or_end(patient=patient):
            places, signalled, values = self._exchange(place, value)
        if any(signalled):
            self.termination.agree()
        if len(set(places)) == 1:
            return values
        self._leaving.set()  # all ranks of the replica have seen the mismatch, and all exit
        if _LEAVING not in places:
            raise StateMismatchError(
                f"rank {self.index} of this replica has come to {place}, and another one to "
                f"{min({*places} - {place})}: make the same calls on all ranks, and `break` on all in the same step"
            )
        if any(signalled):
            raise Terminated
        self._note_cause(places, values)
        gone = places.index(_LEAVING)
        raise self._cause or StateMismatchError(_HAS_LEFT.format(gone, values[gone][1]))

    def _note_cause(self, places: list[str], values: list[Any]) -> None:
        for index, (place, value) in enumerate(zip(places, values, strict=True)):
            if place == _LEAVING and value[0] and self._cause is None:
                self._cause = getattr(errors, value[0])(_HAS_LEFT.format(index, value[1]))

    def common_error(self, own: BaseException) -> BaseException:
        """Return the error by which all ranks of this replica decide alike what to save at their exit.

        It is a copy of the CoxlessError of the lowest rank that exits with one other than CollectiveError, or else
        `own`, this rank's error. Call it after `leave`, which exchanges the errors.
        """
        return self._cause or own

    def _exchange(self, place: str, value: Any) -> tuple[list[str], list[bool], list[Any]]:
        own, width = json.dumps([place, self.termination.asked, value]).encode(), _ROW
        while True:
            sent = bytearray((len(own).to_bytes(8, "big") + own)[:width].ljust(width) * self.size)
            came, widths = bytearray(sent), [width] * self.size
            views = (torch.frombuffer(each, dtype=torch.uint8) for each in (came, sent))
            self._group.start_all_to_all(next(views), next(views), widths, widths)
            self._group.finish()
            rows = [came[start : start + width] for start in range(0, len(came), width)]
            if (needed := 8 + max(int.from_bytes(row[:8], "big") for row in rows)) <= width:
                places, signalled, values = zip(*(json.loads(row[8:]) for row in rows), strict=True)
                return list(places), list(signalled), list(values)
            width = needed

    def decide[T](self, place: str, function: Callable[[], T]) -> T:
        """Call `function` only on this replica's lowest rank, and return its result, a JSON value, on all its ranks.

        A CollectiveError from `function` is raised on all of them. `place` names the call, and must be equal on all.
        """
        try:
            own = [function() if self.index == 0 else None, None]
        except CollectiveError as error:
            self.gather(place, [None, str(error)])
            raise
        result: T
        result, failure = self.gather(place, own)[0]
        if failure is not None:
            raise CollectiveError(Elsewhere(failure))
        return result

    @contextmanager
    def together(self, place: str) -> Iterator[Callable[[bool], bool]]:
        """Wrap collectives with other replicas, so that CollectiveError is raised on all this replica's ranks, or none.

        All of them enter the block with the same `place`, its name. They exchange their errors once: at the block's
        end, or when it calls the yielded `agree(flag)`, which also returns whether `flag` is true on all of them. An
        error after that call is raised only on its own rank.
        """
        is_open = True

        def agree(flag: bool) -> bool:
            nonlocal is_open
            is_open = False
            said = self.gather(place, [None, flag])
            for index, (failure, _) in enumerate(said):
                if failure is not None:
                    raise CollectiveError(Elsewhere(f"in shard {index}: {failure}"))
            return all(flag for _, flag in said)

        try:
            yield agree
        except CollectiveError as error:
            if is_open:
                self.gather(place, [str(error)[:300], False])
            raise
        if is_open:
            agree(True)

    def add_up(self, tensor: Tensor) -> None:
        """Sum a tensor in place over this replica. Tensor-parallel ranks, which have the same samples, count once."""
        self.gather(f"a sum of {tensor.dtype} {tuple(tensor.shape)}")  # Gloo aborts the process if sizes differ
        total = tensor.cpu() if self._counts else torch.zeros_like(tensor, device="cpu")
        with self._or_end():
            self._group.all_reduce(total)
        tensor.copy_(total)

    def of_first_part(self, tree: object) -> Any:
        """Broadcast nested values and tensors along this replica's data-parallel dimension, and return the result.

        The source is data-parallel rank 0 with this rank's tensor-parallel index. All ranks of the replica call it,
        after a `gather` has shown that none is exiting or in another call. The broadcast itself does not check that.
        """
        with self._or_end():
            return {source: broadcast_state(self._group, tree, source) for source in self._sources}[self._source]

    def leave(self, error: BaseException | None) -> bool:
        """Tell this replica's other ranks that this one exits, wait briefly, and return whether all of them exit too.

        `error` is the reason; None if the script has ended normally. After this call the exit of another rank of the
        replica no longer kills this process, so it can write its shard. But if `error` is an Exception from outside
        coxless and another rank is already dead, this call exits the process.
        """
        if not self._leaving.is_set():
            self._leaving.set()
            is_own = isinstance(error, Exception) and not isinstance(error, CoxlessError)
            self._deadline = time.monotonic() + (_LINGER_AFTER_OWN_ERROR if is_own else _LINGER)
            told = "its script has ended" if error is None else repr(error)[:300]
            # The other ranks would retry after a CollectiveError.
            is_final = isinstance(error, CoxlessError) and not isinstance(error, CollectiveError)
            try:
                places, _, values = self._exchange(_LEAVING, [_class_of(error) if is_final else "", told])
            except CollectiveError:
                if error and is_own and time.monotonic() < self._deadline:  # Gloo has told FSDP of the death first
                    _exit_process(f"another rank of this replica is gone ({reason_of(error)})")
            else:
                self._note_cause(places, values)
        return not self._group.closed

    def _close(self, error: BaseException | None) -> None:
        if self.leave(error):  # a launcher ends the other ranks when one exits, so wait until all have saved
            self._deadline = time.monotonic() + self._timeout
            with suppress(CollectiveError):
                self._exchange(_LEAVING, ["", ""])
        self._group.close(last=True)
        self._background.end(lambda: None)

    def _trouble(self) -> str | None:
        if time.monotonic() > self._deadline:
            return "it has not come in time"
        # A poll is a sign of life to the other replicas, so stop polling after `_timeout`. No collective with them
        # takes longer, so a rank of this replica hangs, and they must notice that.
        if not self._leaving.is_set() and time.monotonic() - self._since < self._timeout:
            self.poll()
        return None

    @contextmanager
    def _or_end(self, *, patient: bool = False) -> Iterator[None]:
        self._since = time.monotonic()
        self._deadline = math.inf if patient else self._since + self._longest
        try:
            yield
        except CollectiveError as error:
            _exit_process(f"another rank of this replica is gone or hangs ({error})")

    def _watch(self, deaths: Any, overdue: float) -> None:
        """Exit the process if another rank of this replica dies. It polls on its own thread, until this rank leaves.

        NCCL would not notice the death, and keep all replicas waiting.

        Args:
            deaths: The `DeathWatch` that holds idle connections to those ranks.
            overdue: Seconds after which a silent machine counts as dead. A closed connection counts at once.
        """
        heard = time.monotonic()
        while not self._leaving.wait(_LOOK_EVERY):
            with suppress(RuntimeError):  # the training thread has changed the set of watched ranks meanwhile
                misses, is_silent = deaths.misses_a_peer, bool(deaths.silent)
                if not misses:
                    heard = time.monotonic()
                elif (not is_silent or time.monotonic() - heard > overdue) and not self._leaving.is_set():
                    _exit_process("another rank of this replica is gone")


def _class_of(error: object) -> str:
    """Return the name in `coxless.errors` of this error's class, or of its nearest base class there."""
    return next(each.__name__ for each in type(error).__mro__ if each.__module__ == errors.__name__)


def _exit_process(reason: str) -> NoReturn:
    logger.error("%s, so this rank ends too, and the replica has to be restarted", reason)
    tell_ending(Ending(OTHERS, reason))
    os._exit(1)  # the training thread may be stuck in a collective
