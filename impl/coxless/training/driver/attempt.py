"""One attempt at an update, as its loop body sees it.

A `for` loop cannot be unwound, so a collective inside the body must return its true result or not at all. When one
fails, the body is suspended in it while the crew advances. A rank that comes back begins the same attempt, takes the
results of the earlier collectives from the log of a suspended rank, and joins the one that failed.

The wait lasts at most `--rejoin-timeout`. Without `coxless run` only sums wait, for a minute. If the rank stays away:

- `evaluate` and `once` complete without it, and the step is repeated.
- `sum` and `mean` save the state, and raise `IncompleteSumError`.
- The gradient average leaves each rank its own gradients, and the step is repeated.

Inside `with step:` nothing is suspended: the failure leaves the block, and the step is repeated at once.
"""

from __future__ import annotations

import logging
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Literal, Protocol

import torch
from torch import Tensor

from coxless._internal.reasons import Elsewhere, InLoopBody, death_of
from coxless.errors import CollectiveError, CoxlessError, IncompleteSumError
from coxless.protocol.notes import RAISED
from coxless.protocol.text import encode_text
from coxless.training.data.micro_batches import MicroBatches
from coxless.training.driver.gather import Gathers
from coxless.training.driver.participants import Participants, barrier, sum_of
from coxless.training.driver.retry_budget import first_line
from coxless.training.group.agreement import exchange_rows
from coxless.training.group.bucket import with_strides_of
from coxless.training.group.crew_interface import CrewLike
from coxless.training.health.quarantine import SumCadence
from coxless.training.machine.state import Need, Plan, Verdict
from coxless.training.reports import Names, OwnReport
from coxless.training.state.buffers import Snapshot, put_buffers
from coxless.training.state.pending_buffers import PendingBuffers
from coxless.training.state.rollback import StepSnapshot
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Step
from coxless.training.update import Averager, Update

logger = logging.getLogger(__name__)

OnError = Literal["retry", "leave"]
AVERAGE, SUM, BARRIER = "an average of the gradients", "a sum", "the end of an epoch"


class Host(Protocol):
    """What an attempt needs of the driver."""

    crew: CrewLike
    state: TrainingState
    participants: Participants
    snapshot: StepSnapshot
    cadence: SumCadence
    report_names: Names

    @property
    def average_needs(self) -> Need | None:
        """Whom an average inside the loop body waits for."""

    @property
    def plan(self) -> Plan:
        """The outcome of the last rendezvous."""

    def suspend(self, error: CollectiveError, need: Need, reach: int) -> None:
        """Advance the crew until the attempt is resumed or given up."""

    def can_suspend(self) -> bool:
        """Whether this rank could give the state of the attempt's beginning to one that comes back."""

    def seed(self, *place: int | str) -> None:
        """Seed the global RNGs from the script's own seeds, the global step, and labels for a point within it."""

    def averaged(self, seconds: float) -> None:
        """Note that the gradients are averaged."""

    def warn_once(self, message: str, *arguments: object) -> None:
        """Log a warning, the first time."""


class _Unwind(BaseException):
    """Leaves `with step:`, past the handlers of the loop body."""


class Attempt:
    """What a loop body can do besides computing gradients."""

    def __init__(
        self, host: Host, digest: int | None, on_error: OnError, parcel: dict[str, Any] | None, *, own_buffers: bool
    ) -> None:
        """Begins the attempt.

        Args:
            host: The driver.
            digest: Of the weights, where they are compared.
            on_error: See `DataParallel`.
            parcel: From a rank that has suspended this attempt.
            own_buffers: The buffers are broadcast after the loop body. Otherwise they are with each average.
        """
        self._host, self._digest, self._on_error, self._own_buffers = host, digest, on_error, own_buffers
        iteration = host.crew.iteration
        self.rank: int = iteration.participants[iteration.index].rank
        self.roster: list[int] = parcel["roster"] if parcel else [row.rank for row in host.participants.rows]
        """The ranks among which the batch is divided. One that has come since takes part with no weight."""
        self.first: int = parcel["first"] if parcel else host.plan.first
        self._index = self.roster.index(self.rank) if self.rank in self.roster else 0
        self.step = Step(host.state.position, iteration, _work=self)
        self.unwinds = False
        self.unwound = False
        """`with step:` was left before its end."""
        self.has_ended = False
        """The loop body has run to its end."""
        self.failure: CollectiveError | None = None
        """Why this attempt cannot count."""
        self.update: Update | None = None
        self.reported: Mapping[str, Any] = {}
        """The totals of the ranks' reports, once the gradients are averaged."""
        self._buffers_from: int | None = None
        """The rank whose buffers all take after the loop body, unless they have come with the gradients."""
        self.pending_buffers = PendingBuffers(host.state.contents, {})
        self._said: tuple[float, float | None, int] | None = None
        """Weight, metric and the number of reports, once the gradients are averaged."""
        self._report = OwnReport()
        self._pieces: MicroBatches | None = None
        self._rows: list[float] = []
        """The lengths of the batches whose micro-batches were weighted by their rows."""
        self._gathers: Gathers | None = None
        self._log: list[tuple[str, Any]] = []
        """The name and the result of each collective so far; None for one that has failed."""
        self._means: list[Tensor | None] = []
        self._pending, self._agreed, self._connected = "", False, True
        self._parcel: dict[str, Any] = {"log": []}
        self._waited_before = host.participants.waited
        self._begun: Averager | None = host.participants.averager
        self._begun.begin(self.step, digest, host.snapshot.buffers.kept)
        if parcel:
            self.resume(parcel)

    @property
    def place(self) -> tuple[int, int, bool]:
        """Index, size, and whether this rank is the first."""
        return self._index, len(self.roster), self.first == self.rank

    @property
    def collectives(self) -> int:
        """How many the loop body has come through."""
        return len(self._log)

    @property
    def reach(self) -> int:
        """How many collectives the loop body has come to before any of them failed, the one at its end included."""
        failed = [number for number, (_, result) in enumerate(self._log, start=1) if result is None]
        return failed[0] if failed else len(self._log) + (not self.unwound)

    @property
    def waited(self) -> float:
        """For how long (s) the loop body has waited in collectives, since it began or was resumed."""
        return max(0.0, self._host.participants.waited - self._waited_before)

    # -- suspension

    def parcel(self) -> dict[str, Any]:
        """What other ranks need to come to the collective in which this one is suspended."""
        buffers = self.pending_buffers.values if self._own_buffers else self._host.state.contents.buffers()
        buffers = {} if self._pending == AVERAGE else buffers
        return {"log": self._log, "means": self._means, "buffers": buffers, "roster": self.roster, "first": self.first}

    def resume(self, parcel: dict[str, Any]) -> None:
        """Go on in a new process group, with the log of the rank that is furthest."""
        self._parcel, self._connected, self.step.iteration = parcel, True, self._host.crew.iteration
        self._waited_before = self._host.participants.waited
        if missing := self._missing():
            self.failure = CollectiveError(death_of(missing[0]))

    def _missing(self) -> list[int]:
        return sorted({*self.roster} - {row.rank for row in self._host.participants.rows})

    def collective(self, name: str, perform: Callable[[], Any], need: Need | None) -> Any:
        """The result of a collective, or None if it cannot be had. need: whom to wait for; None: nobody."""
        while len(self._log) >= len(self._parcel["log"]):
            try:
                if not self._connected or (need is Need.ROSTER and self.failure and self._missing()):
                    raise self.failure or CollectiveError(Elsewhere("the process group is gone"))
                result = perform()
            except CollectiveError as error:
                self._connected, self._pending = False, name
                if need is not None and not self.unwinds and self._host.can_suspend():
                    self._host.suspend(error, need, len(self._log) + 1)
                if self._connected:
                    continue
                self._fail(error)
                result = None
            else:
                self.first = self._host.plan.first  # until here a rank that came back has played its old part
                self._show_buffers()
            self._log.append((name, result))
            # A body whose changes cannot be rolled back has to go on, and undo them itself.
            if self.unwinds and not self._connected and (need is not Need.ANYBODY or self._host.can_suspend()):
                raise _Unwind
            return result
        return self._replayed(name)

    def _replayed(self, name: str) -> Any:
        logged, result = self._parcel["log"][len(self._log)]
        if logged != name:
            raise RuntimeError(
                f"this rank has come to {name}, and the others came to {logged} there: let no variable of the script "
                "decide about a collective, unless it is given to keep()"
            )
        self._log.append((name, result))
        if name == AVERAGE:  # the others have compared their weights there
            self._digest = self._begun = None
            if result is not None and Update(*result[0]).total == 0:  # as the others have, for a skipped batch
                self._host.snapshot.buffers.roll_back()
        if result is None:
            self.failure = CollectiveError(Elsewhere(f"{name} has failed on another rank"))
        elif name == AVERAGE and all(later != AVERAGE for later, _ in self._parcel["log"][len(self._log) :]):
            self._means = self._parcel["means"]
            for parameter, mean in zip(self._host.state.parameters(), self._means, strict=True):
                own = None if mean is None else mean.to(parameter.device, copy=True)
                parameter.grad = None if own is None else with_strides_of(parameter, own)
            if self._own_buffers:
                self._postpone(self._parcel["buffers"])
            else:
                put_buffers(self._host.state.model, self._parcel["buffers"])
        return result

    def _postpone(self, buffers: Mapping[str, Tensor], own: Snapshot | None = None) -> None:
        self.pending_buffers.hide()
        self.pending_buffers = PendingBuffers(self._host.state.contents, buffers, own)

    def _show_buffers(self) -> None:
        if self.first == self.rank and self._buffers_from not in (None, self.rank):
            self.pending_buffers.show()

    def _fail(self, error: CollectiveError) -> None:
        self.failure, self._connected = error, False
        self._host.participants.close_group()  # the others need not wait for anything

    # -- the collectives

    def average(self, *, again: bool = False, early: bool = True) -> None:
        """Averages the gradients, unless that was done. See `Step.average`."""
        if self._said is not None and not again:
            return
        if self.rank not in self.roster:
            self.step.weight = 0.0
        else:
            self._check_weight()
        self._said = self._saying()
        self._means = [None if mean is None else mean.clone() for mean in self._means]  # the buckets are used again
        need = self._host.average_needs if early and self.failure is None else None
        averaged = self.collective(AVERAGE, lambda: self._average(early=early), need)
        fields, self.reported, self._buffers_from = averaged or (None, {}, None)
        self.update = None if fields is None else Update(*fields)
        self._show_buffers()
        if early and self._own_buffers:
            self._host.seed("averaged", self.collectives)  # the ranks have drawn different amounts

    def _saying(self) -> tuple[float, float | None, int]:
        return self.step.weight, self.step.metric, self._report.calls

    def _check_weight(self) -> None:
        weight, cut = self.step.weight, self.step._cut
        if self._gathers is not None and self._gathers.weights - {weight}:
            raise RuntimeError("step.weight was set after the backward pass of step.all_gather(): set it before")
        if self._rows and weight not in (0, 1 if cut is None else cut[0], sum(self._rows), *self._rows):
            self._host.warn_once(
                "step.weight is %g, but micro_batches() weights its pieces by their rows. If the loss is a mean over "
                "tokens, the update is wrong whenever there are several pieces, as after the death of a rank. Pass "
                "weight=, a function that counts the tokens of a micro-batch",
                weight,
            )

    def _average(self, *, early: bool) -> tuple[Update, Mapping[str, Any], int | None]:
        if self.failure is not None:
            raise self.failure
        host, group = self._host, self._host.participants.group
        if group.size > 1:
            _drain(host.state.parameters())
        started, waited = time.monotonic(), group.waited
        averager, begun, self._begun = host.participants.averager, self._begun, None
        if averager is not begun:
            averager.begin(self.step, self._digest, host.snapshot.buffers.kept)
        report = self._report.row() if self.rank in self.roster else []
        try:
            settings = host.snapshot.settings_digest()
            update = averager.average(early=early, settings=settings, report=report, own_buffers=self._own_buffers)
        finally:  # where a rank has died, the others have waited longest
            host.crew.waited(group.waited - waited)
        self._means, self._digest = averager.means() if early else [], None
        if update.total == 0:
            host.snapshot.buffers.roll_back()
        if early and (postponed := averager.postponed) is not None:
            self._postpone(postponed.values, postponed.own)
        elif early:
            self._postpone({})
        host.averaged(time.monotonic() - started)
        return update, averager.reported, averager.buffers_from

    def all_reduce(self, tensor: Tensor, need: Need | None) -> Tensor | None:
        """The sum of a tensor over the roster, or None if it cannot be had."""
        if self._said is None:
            raise RuntimeError("call step.average() first: until then the gradients are on their way")
        participants = self._host.participants

        def perform() -> Tensor:
            if self.failure is not None and need is None:
                raise self.failure
            return sum_of(participants, tensor, counts=self.rank in self.roster)

        total: Tensor | None = self.collective(SUM, perform, need)
        return None if total is None else total.to(tensor.device, copy=True)

    def sum(self, tensor: Tensor) -> Tensor:
        """The sum of a tensor over the roster. Raises IncompleteSumError."""
        self._host.cadence = self._host.cadence.after(self.step.position)
        total = self.all_reduce(tensor, Need.ROSTER)
        if total is None and (self._host.crew.iteration.rejoined or self._host.plan.verdict is Verdict.CATCH_UP):
            raise IncompleteSumError(
                f"position {self.step.position}: the others have gone on without this rank, which waited for a sum. "
                "Start it again, and it follows them"
            )
        if total is None:
            raise incomplete_sum(self.step.position, str(self.failure))
        return total

    def between_passes(self, name: str, perform: Callable[[], Any]) -> Any:
        """A collective that any participants can complete; None if there are none."""
        if self._said is None and self._has_gradients():
            raise RuntimeError(
                f"{name} comes while the gradients are on their way: call it before the forward pass, or after "
                "step.average()"
            )
        is_late = self._said is not None and self._own_buffers
        return self.collective(name, partial(self._on_shared_buffers, perform) if is_late else perform, Need.ANYBODY)

    def _on_shared_buffers(self, perform: Callable[[], Any]) -> Any:
        """Calls a function while all ranks have the same buffers, and gives this rank its own back."""
        own, replaced = Snapshot(self._host.state.contents), set[str]()
        try:
            self._sync_buffers()
            replaced = own.changed()
            return perform()
        finally:
            put_buffers(self._host.state.model, {name: each for name, each in own.values().items() if name in replaced})

    def _sync_buffers(self) -> bool:
        """Returns whether all ranks have the same settings, which are compared on the way."""
        participants, snapshot, source = self._host.participants, self._host.snapshot, self._buffers_from
        ranks = [row.rank for row in participants.rows]
        index = next((ranks.index(rank) for rank in (source, *self.roster) if rank in ranks), 0)
        settings = snapshot.settings_digest()
        return participants.averager.sync_buffers(self.step.iteration, snapshot.buffers.kept, index, settings)

    def all_gather(self, tensor: Tensor) -> Tensor:
        """See `Step.all_gather`."""
        if self._pieces is not None and self._pieces.share is not None:
            raise RuntimeError(
                "step.all_gather() is called within a micro-batch, and the ranks can have different numbers of those: "
                "gather the rank's whole part"
            )
        if self._gathers is None:
            if self._said is None and self._has_gradients():
                raise RuntimeError(
                    "step.all_gather() comes while the gradients are on their way: call it before the first backward "
                    "pass"
                )
            if self._begun is not None:  # a hook must not start a bucket before a gather on one rank, after on another
                self._begun.stop_overlap()
            rank = self.rank if self.rank in self.roster else None
            self._gathers = Gathers(self.step, self._host.participants, rank, self._or_unwind)
        return self._gathers.gather(tensor)

    def _or_unwind(self, name: str, perform: Callable[[], Any]) -> Any:
        """Returns the result of a collective that the loop body cannot do without, or exits `with step:`."""
        if not self.unwinds:
            raise RuntimeError(
                f"{name} has no result when a rank dies: put the loop body into `with step:`, which is then exited and "
                "retried"
            )
        if (result := self.collective(name, perform, None)) is None:
            raise _Unwind
        return result

    def _has_gradients(self) -> bool:
        return any(each.grad is not None for each in self._host.state.parameters())

    def barrier(self) -> bool:
        """Wait until all have come to the end of the loop body. Returns whether they have."""
        self._log += self._parcel["log"][len(self._log) :]  # a rank that was here before skips to it
        return self.collective(BARRIER, lambda: barrier(self._host.participants), Need.ANYBODY) is not None

    def agree(self, need: Need | None) -> None:
        """Give all the hyperparameters and kept values of the first, where they may differ."""
        host, update, done, self._agreed = self._host, self.update, self._agreed, True
        # What is set after the average has not been compared. It differs most easily on a rank that came back.
        if done or self.failure or update is None or (update.agreed and not (update.early and host.plan.juniors)):
            return

        def perform() -> bool:
            participants = host.participants
            rows, _ = exchange_rows(participants.group, [host.snapshot.settings_digest()], device=participants.device)
            if rows.count(rows[0]) < len(rows):
                host.snapshot.take_settings(participants.broadcast(host.snapshot.settings, host.plan.first))
                host.warn_once(
                    "position %d: the ranks have set other hyperparameters or kept values, and all take those of rank "
                    "%d. Set them by the position, by kept values or by sums over all ranks: a counter of the script, "
                    "such as that of enumerate(), begins anew on a rank that comes back",
                    *(self.step.position, host.plan.first),
                )
            return True

        self.collective("a comparison of the settings", perform, need)

    # -- the rest of what a step offers

    def micro_batches(self, batch: Any, max_samples: int, weight: Callable[[Any], Any] | None) -> Iterator[Any]:
        """See `Step.micro_batches`."""
        self._pieces = pieces = MicroBatches(batch, max_samples, weight)
        if weight is None:
            self._rows.append(pieces.weight)
        else:
            self.step.weight, self.step._cut = pieces.weight, (pieces.weight, 0.0)  # the others' weights are unknown
        return pieces.scaled(self._host.state.parameters())

    def report(self, numbers: Mapping[str, Any]) -> None:
        """See `Step.report`."""
        share = None if self._pieces is None else self._pieces.share
        self._host.report_names.reported.update(numbers)
        self._report.add(numbers, 1.0 if share is None else share)

    def failed(self, error: BaseException) -> bool:
        """Handles an error that leaves `with step:`. Returns whether the loop goes on."""
        self.unwound = True
        if isinstance(error, _Unwind):
            return True
        if self._on_error == "leave" or isinstance(error, CoxlessError) or not isinstance(error, Exception):
            return False
        told = f"rank {self.rank} at position {self.step.position}: {type(error).__name__}: {first_line(error)}"
        self._host.crew.publish(RAISED, encode_text(told))
        # As text. With the error itself all that the loop body had in memory would live on, and the next attempt would
        # run out of memory again.
        logger.warning(
            "an error in the loop body, and the attempt fails: %s", "".join(traceback.format_exception(error))
        )
        self._host.state.optimizer.zero_grad()
        self._fail(CollectiveError(InLoopBody(f"the loop body raised an error on {told}")))
        return True

    def finish(self) -> Update:
        """Ends the attempt after the loop body, and returns the update. Its gradients are in the parameters.

        Raises:
            CollectiveError: The attempt has failed.
            RuntimeError: The weight or the metric were set too late, or a report came too late.
        """
        self.unwinds, self.has_ended = False, not self.unwound
        if self.failure is None and self._said is not None and self._said[2] != self._report.calls:
            raise RuntimeError("step.report() sends its numbers with the gradients: call it before step.average()")
        if self.failure is None and self._said not in (None, self._saying()):
            raise RuntimeError("the weight and the metric of a step have to be set before step.average()")
        if self.failure is None:
            self.average(early=False)
        if self.failure is None and self._buffers_from is not None:
            self._agreed |= bool(self.collective("a broadcast of the buffers", self._sync_buffers, None))
        self.agree(None)
        self.pending_buffers.hide()
        self._log, self._means, self._parcel, self._pieces = [], [], {"log": []}, None
        if self.failure is not None:
            self._fail(self.failure)
            raise self.failure
        assert self.update is not None
        return self.update


def _drain(parameters: Sequence[Tensor]) -> None:
    """Wait until the GPU has made the backward pass. That time is this rank's own, and no wait for the others.

    Only for its stream: the whole device would include the collectives.
    """
    if parameters and not parameters[0].is_cpu:
        device = parameters[0].device
        if current_stream := getattr(getattr(torch, device.type, None), "current_stream", None):
            current_stream(device).synchronize()


def incomplete_sum(position: int, reason: str) -> IncompleteSumError:
    """The error of a sum that lacks a part."""
    return IncompleteSumError(
        f"position {position}: a sum over the ranks lacks the part of one that has not come back ({reason}). To go on "
        "without such a rank, use step.report() or evaluate(), or put the loop body into `with step:` (on "
        "coxless.distributed: `with model.attempt():`). To wait longer, raise --rejoin-timeout"
    )
