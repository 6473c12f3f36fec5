"""The ranks of one replica: they agree on each failure and on SIGTERM, and end together."""

from __future__ import annotations

import json
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, NoReturn, TypeVar

import torch
from torch import Tensor

from coxless._internal.pytorch.error_texts import reason_of
from coxless._internal.reasons import Elsewhere
from coxless.errors import CollectiveError, CoxlessError, StateMismatchError
from coxless.runtime.crew import watch_deaths
from coxless.runtime.launchers import OTHERS, Ending, tell_ending
from coxless.runtime.peers.deaths import overdue_after
from coxless.training.group.epoch_group import open_group
from coxless.training.group.pending_work import Background
from coxless.training.group.siblings import Alone
from coxless.training.restart.termination import Terminated, Termination
from coxless.training.state.transfer import broadcast_state

logger = logging.getLogger(__name__)

T = TypeVar("T")
_ROW = 512
"""The bytes that each sibling sends in a `gather`. A longer value costs a second collective."""
_LEAVING = "the end"
_LINGER, _LINGER_AFTER_OWN_ERROR = 10.0, 1.0
"""Seconds that a leaving rank waits for its siblings. After an error of its own they are probably stuck in FSDP."""
_FOR_EVER = timedelta(days=365)
"""The timeout of the group. `_trouble` ends a wait."""
_LOOK_EVERY = 0.02
"""Seconds between two looks at the siblings' connections."""


class Siblings(Alone):
    """The ranks of this replica, in a Gloo group of their own. See `Alone` for the methods.

    A failure of that group ends the process: a shard is of no use without the others.
    """

    is_sharded = True

    def __init__(self, lane: Any, data_ranks: list[int], timeout: timedelta, longest: timedelta) -> None:
        """Connect to the siblings, and start to watch for their deaths.

        Args:
            lane: This shard's view of the crew.
            data_ranks: The siblings with which this rank splits the batch.
            timeout: How long a collective with other replicas may take.
            longest: How long a sibling may keep the others waiting.
        """
        self.index, self.size = lane.local.rank, lane.local.world.world_size
        self.part, self.parts, self._source = data_ranks.index(self.index), len(data_ranks), data_ranks[0]
        self.termination = Termination()
        self.termination.agreed = False
        self.poll: Callable[[], object] = lambda: None
        """Called while this rank waits. On the leader it passes a fault on to a sibling that waits in its lane."""
        self._timeout, self._since, self._deadline = timeout.total_seconds(), 0.0, math.inf
        self._longest = longest.total_seconds()
        self._leaving = threading.Event()
        self._group = open_group(
            lane.local.store,
            f"siblings:{lane.meeting}",
            self.index,
            self.size,
            watch=self._trouble,
            background=Background(),
            timeout=_FOR_EVER,
        )
        deaths, overdue = watch_deaths(lane.local), overdue_after(lane.timing)
        threading.Thread(target=self._watch, args=(deaths, overdue), name="coxless-siblings", daemon=True).start()
        lane.before_leave(self._close)
        parts = self.gather("the set-up", self.part)
        self.speakers = [parts.index(part) for part in range(self.parts)]
        """For each part of the batch, the sibling that speaks for it."""
        self._sources = [index for index, part in enumerate(parts) if part == 0]
        self.counts = self.index in self.speakers

    def gather(self, place: str, value: Any = None, *, patient: bool = False) -> list[Any]:
        """All-gather a JSON value among the ranks of this replica. A SIGTERM of any of them then counts for all.

        Args:
            place: A name for this call, which has to be the same on all of them.
            value: This rank's value.
            patient: Wait without a time limit.

        Raises:
            Terminated: A sibling ends for SIGTERM.
            StateMismatchError: A sibling is at another place, or ends for another reason.
        """
        with self._or_end(patient=patient):
            places, signalled, values = self._exchange(place, value)
        if any(signalled):
            self.termination.agree()
        if len(set(places)) == 1:
            return values
        self._leaving.set()  # all have seen this, and all end
        if _LEAVING not in places:
            raise StateMismatchError(
                f"rank {self.index} of this replica has come to {place}, and another one to "
                f"{min({*places} - {place})}: make the same calls on all ranks, and `break` on all in the same step"
            )
        if any(signalled):
            raise Terminated
        gone = places.index(_LEAVING)
        raise StateMismatchError(f"rank {gone} of this replica has left, so all its ranks end: {values[gone]}")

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

    def decide(self, place: str, function: Callable[[], T]) -> T:
        """Call a function on the first sibling. All get its result, or CollectiveError."""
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
        """A context for collectives with other replicas. It raises CollectiveError on all siblings, or on none."""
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
        """All-reduce a tensor in place within this replica. Ranks that have the same rows count once."""
        self.gather(f"a sum of {tensor.dtype} {tuple(tensor.shape)}")  # Gloo aborts the process if sizes differ
        total = tensor.cpu() if self.counts else torch.zeros_like(tensor, device="cpu")
        with self._or_end():
            self._group.all_reduce(total)
        tensor.copy_(total)

    def of_first(self, tree: object) -> Any:
        """Broadcast nested values and tensors from this replica's lowest rank. Call it right after a `gather`."""
        with self._or_end():
            return broadcast_state(self._group, tree, 0)

    def of_first_part(self, tree: object) -> Any:
        """As `of_first`, but from the sibling with the batch's first part and this rank's tensor-parallel index."""
        with self._or_end():
            return {source: broadcast_state(self._group, tree, source) for source in self._sources}[self._source]

    def leave(self, error: BaseException | None) -> bool:
        """Tell this replica's other ranks that this one ends, wait briefly, and return whether all of them end too.

        After this call the exit of one of them no longer kills this process, so it can write its shard.
        """
        if not self._leaving.is_set():
            self._leaving.set()
            is_own = isinstance(error, Exception) and not isinstance(error, CoxlessError)
            self._deadline = time.monotonic() + (_LINGER_AFTER_OWN_ERROR if is_own else _LINGER)
            told = "its script has ended" if error is None else repr(error)[:300]
            try:
                self._exchange(_LEAVING, told)
            except CollectiveError:
                if error and is_own and time.monotonic() < self._deadline:  # Gloo has told FSDP of the death first
                    _end(f"another rank of this replica is gone ({reason_of(error)})")
        return not self._group.closed

    def _close(self, error: BaseException | None) -> None:
        if self.leave(error):  # a launcher ends the other ranks when one exits, so wait until all have saved
            self._deadline = time.monotonic() + self._timeout
            with suppress(CollectiveError):
                self._exchange(_LEAVING, "")
        self._group.close(last=True)

    def _trouble(self) -> str | None:
        if time.monotonic() > self._deadline:
            return "it has not come in time"
        # A poll is a sign of life. No lane waits longer, so a sibling hangs, and the other replicas must notice that.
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
            _end(f"another rank of this replica is gone or hangs ({error})")

    def _watch(self, deaths: Any, overdue: float) -> None:
        """End the process when a sibling has died. NCCL would not notice, and keep all replicas waiting."""
        heard = time.monotonic()
        while not self._leaving.wait(_LOOK_EVERY):
            with suppress(RuntimeError):  # the training thread has changed the list meanwhile
                misses, is_silent = deaths.misses_a_peer, bool(deaths.silent)
                if not misses:
                    heard = time.monotonic()
                elif (not is_silent or time.monotonic() - heard > overdue) and not self._leaving.is_set():
                    _end("another rank of this replica is gone")


def _end(reason: str) -> NoReturn:
    logger.error("%s, so this rank ends too, and the replica has to be restarted", reason)
    tell_ending(Ending(OTHERS, reason))
    os._exit(1)  # the training thread may be stuck in a collective
