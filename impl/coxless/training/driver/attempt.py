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
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, Protocol

import torch
from torch import Tensor

from coxless._internal.reasons import Elsewhere, InLoopBody, death_of
from coxless.errors import CollectiveError, CoxlessError, IncompleteSumError
from coxless.protocol.notes import RAISED
from coxless.protocol.text import encode_text
from coxless.training.data.micro_batches import micro_batches
from coxless.training.driver.participants import Participants
from coxless.training.driver.retry_budget import first_line
from coxless.training.group.agreement import exchange_rows
from coxless.training.group.bucket import with_strides_of
from coxless.training.group.crew_interface import CrewLike
from coxless.training.health.quarantine import SumCadence
from coxless.training.machine.state import Need, Plan, Verdict
from coxless.training.state.buffers import put_buffers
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

    @property
    def average_needs(self) -> Need | None:
        """Whom an average inside the loop body waits for."""

    @property
    def plan(self) -> Plan:
        """The outcome of the last rendezvous."""

    def suspend(self, error: CollectiveError, need: Need, reach: int) -> None:
        """Advance the crew until the attempt is resumed or given up."""

    def averaged(self, seconds: float) -> None:
        """Note that the gradients are averaged."""

    def warn_once(self, message: str, *arguments: object) -> None:
        """Log a warning, the first time."""


class _Unwind(BaseException):
    """Leaves `with step:`, past the handlers of the loop body."""


class Attempt:
    """What a loop body can do besides computing gradients."""

    def __init__(self, host: Host, digest: int | None, on_error: OnError, parcel: dict[str, Any] | None) -> None:
        """digest: of the weights, where they are compared. parcel: from a rank that has suspended this attempt."""
        self._host, self._digest, self._on_error = host, digest, on_error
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
        self.failure: CollectiveError | None = None
        """Why this attempt cannot count."""
        self.update: Update | None = None
        self._said: tuple[float, float | None] | None = None
        """Weight and metric of the step, once the gradients are averaged."""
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
        buffers = {} if self._pending == AVERAGE else self._host.state.contents.buffers()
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
                if need is not None and not self.unwinds:
                    self._host.suspend(error, need, len(self._log) + 1)
                if self._connected:
                    continue
                self._fail(error)
                result = None
            else:
                self.first = self._host.plan.first  # until here a rank that came back has played its old part
            self._log.append((name, result))
            if self.unwinds and not self._connected:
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
        if result is None:
            self.failure = CollectiveError(Elsewhere(f"{name} has failed on another rank"))
        elif name == AVERAGE and all(later != AVERAGE for later, _ in self._parcel["log"][len(self._log) :]):
            self._means = self._parcel["means"]
            for parameter, mean in zip(self._host.state.parameters(), self._means, strict=True):
                own = None if mean is None else mean.to(parameter.device, copy=True)
                parameter.grad = None if own is None else with_strides_of(parameter, own)
            put_buffers(self._host.state.model, self._parcel["buffers"])
        return result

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
        self._said = self.step.weight, self.step.metric
        self._means = [None if mean is None else mean.clone() for mean in self._means]  # the buckets are used again
        need = self._host.average_needs if early and self.failure is None else None
        fields = self.collective(AVERAGE, lambda: self._average(early=early), need)
        self.update = None if fields is None else Update(*fields)

    def _average(self, *, early: bool) -> Update:
        if self.failure is not None:
            raise self.failure
        host, group = self._host, self._host.participants.group
        if group.size > 1:
            _drain(host.state.parameters())
        started, waited = time.monotonic(), group.waited
        averager, begun, self._begun = host.participants.averager, self._begun, None
        if averager is not begun:
            averager.begin(self.step, self._digest, host.snapshot.buffers.kept)
        try:
            update = averager.average(early=early, settings=host.snapshot.settings_digest())
        finally:  # where a rank has died, the others have waited longest
            host.crew.waited(group.waited - waited)
        self._means, self._digest = averager.means() if early else [], None
        if update.total == 0:
            host.snapshot.buffers.roll_back()
        host.averaged(time.monotonic() - started)
        return update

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
        if self._said is None and any(each.grad is not None for each in self._host.state.parameters()):
            raise RuntimeError(
                f"{name} comes while the gradients are on their way: call it before the forward pass, or after "
                "step.average()"
            )
        return self.collective(name, perform, Need.ANYBODY)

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

    def micro_batches(self, batch: Any, max_samples: int) -> Iterator[Any]:
        """See `Step.micro_batches`."""
        return micro_batches(batch, max_samples, self._host.state.parameters())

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
            RuntimeError: The weight or the metric were set too late.
        """
        self.unwinds = False
        if self.failure is None and self._said not in (None, (self.step.weight, self.step.metric)):
            raise RuntimeError("the weight and the metric of a step have to be set before step.average()")
        if self.failure is None:
            self.average(early=False)
            self.agree(None)
        self._log, self._means, self._parcel = [], [], {"log": []}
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


def sum_of(participants: Participants, tensor: Tensor, *, counts: bool) -> Tensor:
    """All-reduce a copy of a tensor; zeros in its place if this rank's part does not count."""
    total = tensor.detach().to(participants.device, copy=True, memory_format=torch.contiguous_format)
    participants.group.all_reduce(total if counts else total.zero_())
    return total


def barrier(participants: Participants) -> bool:
    """Return True once all participants have come here."""
    participants.group.all_reduce(torch.zeros((), device=participants.device))
    return True


def incomplete_sum(position: int, reason: str) -> IncompleteSumError:
    """The error of a sum that lacks a part."""
    return IncompleteSumError(
        f"position {position}: a sum over the ranks lacks the part of one that has not come back ({reason}). To go on "
        "without such a rank, use evaluate(), or put the loop body into `with step:` (on coxless.distributed: `with "
        "model.attempt():`). To wait longer, raise --rejoin-timeout"
    )
