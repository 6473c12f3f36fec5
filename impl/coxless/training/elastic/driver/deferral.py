"""Large parameters reach a rank that joins within its entry: only then it has built a model to compare and to fill.

The rest of the state comes before the entry, and is kept beside the replica. So a deferral that fails leaves the rank
what it was, and the next transfer is a whole one. It fails if a rank does not come to its loop in time, if the
set-up raises, or if it writes the loaded parameters before the resume point. That does not count for `max_attempts`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor

from coxless.errors import CollectiveError, CorruptStateError, StateTransferError
from coxless.training.divergence.digests import weights_digest
from coxless.training.driver.driver import ScriptError
from coxless.training.driver.participants import Participants, Transport
from coxless.training.elastic.driver.committed import CommittedState
from coxless.training.group.agreement import exchange_rows
from coxless.training.group.crew_interface import CrewLike, IterationLike
from coxless.training.group.epoch_group import Watch
from coxless.training.machine.state import Plan, Replica
from coxless.training.state.delta import Base
from coxless.training.state.delta.manifest import Path
from coxless.training.state.handover import compare
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Observer

PATIENCE = 5.0
"""Seconds for which a rank waits at least until all have come to `Entry.receive`."""


class _Deadline:
    """A `Watch` that also ends a wait at a time of `time.monotonic`."""

    def __init__(self, watch: Watch) -> None:
        self._watch, self.at = watch, math.inf

    def __call__(self) -> str | None:
        return self._watch() or ("it is overdue" if time.monotonic() > self.at else None)


class DeferringParticipants(Participants):
    """Participants who can also meet within the script's set-up, where some may never come."""

    def __init__(
        self, crew: CrewLike, state: TrainingState, transport: Transport, observer: Observer, watch: Watch
    ) -> None:
        self._deadline = _Deadline(watch)
        super().__init__(crew, state, transport, observer, self._deadline)

    @property
    def holders(self) -> list[int]:
        """By index."""
        return [index for index, row in enumerate(self.rows) if row.replica == Replica.CURRENT]

    def replicated(self) -> Callable[[Path], bool]:
        """See `Participants.replicated`."""
        return lambda path: path[0] in ("model", "optimizer")

    def all_accept(self, iteration: IterationLike, plan: Plan, mine: bool) -> bool:
        """Whether all say yes. Raises DivergedError on all when holders hold different states."""
        if len({each.fixed for each in self._digests}) > 1:  # one runs no elastic function, and `sync` tells it
            return False
        if exchange_rows(self.group, [], [mine])[1] != [self.group.size]:
            return False
        compare(iteration, self.holders, self.weights(plan))
        return True

    def gather(self, seconds: float) -> None:
        """A barrier. A rank that does not come may be waiting for this one, in a collective of the script."""
        self._deadline.at = time.monotonic() + seconds
        try:
            exchange_rows(self.group, [0.0])
        except CollectiveError:
            if time.monotonic() > self._deadline.at:
                raise ScriptError(f"not all ranks have come to load their parameters within {seconds:.0f} s") from None
            raise
        finally:
            self._deadline.at = math.inf


class Deferral:
    """One transfer in two parts, on any of the participants. Its methods raise CollectiveError."""

    def __init__(
        self,
        participants: DeferringParticipants,
        own: CommittedState,
        plan: Plan,
        base: Callable[[], Base],
        tell: Callable[..., None],
        timeout: timedelta,
    ) -> None:
        """Make the first part. base: see `Participants.sync`. tell: the observers. timeout: of a collective."""
        began, source, holders = time.monotonic(), participants.index_of(plan.source.rank), participants.holders
        self._participants, self._tell, self._longest = participants, tell, timeout.total_seconds() / 2
        self._sources = [source, *(index for index in holders if index != source)]
        self._joins = participants.group.index not in holders
        self._came: dict[str, Tensor] = {}
        self._digest = 0
        self.is_filled = False
        self.state = CommittedState() if self._joins else own
        """What the entry resumes from."""
        if (tree := self._send(lambda: _without_parameters(own), base() if self._joins else None)) is not None:
            self.state.load_state_dict(tree)
            self.state.missing = tree["missing"]
        self._since = time.monotonic()
        self._seconds = self._since - began
        tell("shared", seconds=self._seconds)

    def fill(self, into: Mapping[str, Tensor], before_write: Callable[[], None] | None) -> Mapping[str, Tensor]:
        """Make the second part, once. Returns the parameters that have come. before_write: see `Base`."""
        if self.is_filled:
            if self._joins and weights_digest(list(self._came.values())) != self._digest:
                raise ScriptError("the script has written parameters before it has resumed, and there is no copy")
            return self._came
        # To wait for longer than the set-up has taken costs more than to make it again.
        self._participants.gather(min(max(PATIENCE, time.monotonic() - self._since), self._longest))
        began, base = time.monotonic(), None
        if self._joins:
            live = {name: each.detach() for name, each in into.items() if _is_plain(each)}
            base = Base({"model": live}, writable=lambda _: True, before_write=before_write)
        if (tree := self._send(lambda: {"model": self.state.parameters_by_name()}, base)) is not None:
            self._came = tree["model"]
            self.state.fill(self._came)
        self._digest, self.is_filled = weights_digest(list(self._came.values())), True
        seconds = time.monotonic() - began
        if self._joins:
            self._tell(
                "received", seconds=self._seconds + seconds, source=self._sources[0], position=self.state.position
            )
        self._tell("shared", seconds=seconds)
        return self._came

    def _send(self, give: Callable[[], dict[str, Any]], base: Base | None) -> Any:
        receivers = [index for index in range(len(self._participants.rows)) if index not in self._sources]
        try:
            return self._participants.send(give, self._sources, receivers, base)
        except (StateTransferError, CorruptStateError) as error:
            raise CollectiveError(str(error)) from None  # if it lasts, the whole transfer tells whom it concerns


def _without_parameters(state: CommittedState) -> dict[str, Any]:
    tree, later = state.state_dict(), state.parameters_by_name()
    model = {name: None if name in later else each for name, each in tree["model"].items()}
    missing = {name: (torch.empty(0, dtype=each.dtype), list(each.shape)) for name, each in later.items()}
    return tree | {"model": model, "missing": missing}


def _is_plain(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, torch.nn.Parameter) and tensor.layout is torch.strided and not tensor.is_meta
