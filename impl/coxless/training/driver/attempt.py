"""One attempt at an optimizer update: the collectives of its loop body, and their retry after a failure.

A `for` body cannot be aborted from outside, so a collective in it must block until it has its true result. When one
fails, the body is *suspended* in it while the crew advances. A restarted rank begins the same attempt, replays the
earlier collectives from the log of a suspended rank, and joins the one that failed.

The wait lasts at most `--rejoin-timeout`. Without `coxless run` only sums wait, for a minute. If the rank stays away:

- `evaluate` and `once` complete without it, and the step is repeated.
- `sum` and `mean` save the state, and raise `IncompleteSumError`.
- The gradient average leaves each rank its own gradients, and the step is repeated.

Inside `with step:` nothing is suspended: the failure leaves the block, and the step is repeated at once.
"""

import logging
import time
import traceback
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Literal, Protocol

from torch import Tensor

from coxless._internal.introspection.exits import asking_lines, can_exit
from coxless._internal.reasons import Elsewhere, InLoopBody, death_of
from coxless._internal.trees.packing import pack
from coxless.errors import CollectiveError, CoxlessError, IncompleteSumError, LoopRuleError
from coxless.protocol.notes import RAISED
from coxless.protocol.text import encode_text
from coxless.training.data.micro_batches import MicroBatches, Pieces
from coxless.training.driver.comparisons import compare_across, compare_within
from coxless.training.driver.gather import Gathers, gather_objects
from coxless.training.driver.participants import Participants, sum_of
from coxless.training.driver.replica import Replica, place_of
from coxless.training.driver.retry_budget import first_line
from coxless.training.group.bucket import with_strides_of
from coxless.training.group.crew_interface import CrewLike
from coxless.training.group.pending_work import without_frames
from coxless.training.group.streams import record_events, sticky_error
from coxless.training.health.quarantine import SumCadence
from coxless.training.machine.state import Need, Plan, Verdict
from coxless.training.reports import Names, Number, OwnReport
from coxless.training.requirements import LoopBodyGuard
from coxless.training.rules.means import Ratios, check_ratios
from coxless.training.rules.passes import FIRST_STEPS, Passes
from coxless.training.rules.settings import Settings
from coxless.training.state.buffers import Snapshot, put_buffers
from coxless.training.state.pending_buffers import PendingBuffers
from coxless.training.state.rollback import StepSnapshot
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Step
from coxless.training.update import Averager, Update
from coxless.training.update.averager import UNSETTLED

logger = logging.getLogger(__name__)

OnError = Literal["retry", "leave"]
AVERAGE, SUM = "an average of the gradients", "a sum"


class Host(Protocol):
    """The interface through which an `Attempt` uses the driver. `Context` implements it."""

    replica: Replica
    crew: CrewLike
    state: TrainingState
    participants: Participants
    snapshot: StepSnapshot
    cadence: SumCadence
    report_names: Names
    body_guard: LoopBodyGuard
    settings: Settings

    @property
    def average_needs(self) -> Need | None:
        """`Need.ROSTER` if a failed `step.average()` waits for all ranks that share the batch; None if it does not."""

    @property
    def is_in_call(self) -> bool:
        """Whether the script is in a training loop, or in the trainer's `evaluate`, `once`, a sum, or its shutdown."""

    @property
    def plan(self) -> Plan:
        """The outcome of the last rendezvous, such as which rank's state the others adopt, and which writes logs."""

    def suspend(self, error: CollectiveError, need: Need, reach: int) -> None:
        """Block after a collective in the loop body has failed with `error`, until it can be retried or is given up.

        `need` says which ranks the retry needs, and `reach` is the collective's 1-based number in the loop body.
        """

    def can_suspend(self) -> bool:
        """Return whether the loop body may block in a failed collective to wait for its retry (see `suspend`).

        A rank that blocks there must be able to send a restarted rank the training state from before the loop body.
        """

    def seed(self, *place: int | str) -> None:
        """Seed the global RNGs from the script's initial seeds, the global step and `place`, unless seeding is off.

        `place` has any labels that tell this seeding from others at the same global step.
        """

    def averaged(self, seconds: float) -> None:
        """Report that the gradient all-reduce has finished, after `seconds`."""


class _Unwind(BaseException):
    """Exits a `with step:` block. As a BaseException, it passes the `except Exception` of the loop body."""


class Attempt:
    """One run of the loop body. It implements the methods of `Step`, and logs their collectives for a replay."""

    def __init__(self, host: Host, digest: int | None, on_error: OnError, parcel: dict[str, Any] | None) -> None:
        """Create the `Step` for one run of the loop body, and arm the hooks that all-reduce its gradients.

        Args:
            host: The driver, which has the crew, the training state and the process group.
            digest: A checksum of the weights, if the ranks compare them in this step.
            on_error: Whether an exception in `with step:` retries the step, or is raised on this rank ("leave").
            parcel: The logged collectives of a rank that is blocked in this attempt after a failure, to replay them;
                None for a new attempt. The method `parcel` returns them.
        """
        self._host, self._digest, self._on_error = host, digest, on_error
        self._replica, self.rank = host.replica, host.crew.world.rank
        self.roster: list[int] = parcel["roster"] if parcel else [row.rank for row in host.participants.rows]
        """The ranks that share the batch. A rank that joined during the attempt takes part with weight 0."""
        self.first: int = parcel["first"] if parcel else host.plan.first
        self._index = self.roster.index(self.rank) if self.rank in self.roster else 0
        self.step = Step(host.state.position, host.crew.iteration, _work=self)
        self.unwinds = False
        self.unwound = False
        """Whether an exception has exited `with step:`."""
        self.has_ended = False
        """Whether the loop body has run to its end."""
        self.failure: CollectiveError | None = None
        """The error that has failed this attempt, if any."""
        self.death: CollectiveError | None = None
        """The `failure` if that only means that a rank has not come back to a suspended attempt."""
        self.update: Update | None = None
        self.reported: Mapping[str, Any] = {}
        """The totals of the ranks' `step.report()` numbers, once the gradients are averaged."""
        self._buffers_from: int | None = None
        """The rank that broadcasts its buffers after the loop body; None if they were sent with the gradients."""
        self.pending_buffers = PendingBuffers(host.state.contents, {})
        self._said: tuple[float, float | None, int] | None = None
        """`step.weight`, `step.metric` and the number of `step.report()` calls at the gradient average; else None."""
        self._report = OwnReport()
        self._settings, self._ratios, self._loop = host.settings, Ratios(), asking_lines()
        self._settled: object = None
        """The hyperparameters at `step.average()`; None without that call, or on a rank that is alone."""
        self._gathers: Gathers | None = None
        self._is_global = False
        """Whether the loss may depend on other ranks' samples, since something was gathered before the average."""
        self._log: list[tuple[str, Any]] = []
        """The name and the result of each collective so far. The result of a failed one is None."""
        self._means: Callable[[], list[Tensor | None]] = list
        self._pending, self._connected = "", True
        self._parcel: dict[str, Any] = {"log": []}
        self._waited_before = host.participants.waited
        self._begun: Averager | None = host.participants.averager
        self._sent, overlaps = host.replica.begin_step(self.step, self._share)
        self._begun.begin(self._sent, digest, host.snapshot.buffers.kept)
        guard = host.body_guard
        self._passes = guard.passes = Passes(host.state, self.step, guard.strictness, self._begun.sent)
        if not overlaps or guard.strictness.allows_changes:
            self._begun.stop_overlap()
        if parcel:
            self.resume(parcel)

    def _share(self) -> float | None:
        """Return the fraction of `step.weight` in the present micro-batch, or 1; None outside of the loop body."""
        if self.has_ended or not self._host.is_in_call:
            return None
        return 1.0 if (share := self._passes.share) is None else share

    @property
    def is_in_vain(self) -> bool:
        """Whether the attempt has failed, and is sure to be repeated: no `break` can end the loop here."""
        return self.failure is not None and not any(map(can_exit, self._loop))

    @property
    def place(self) -> tuple[int, int, bool]:
        """This rank's index among the step's ranks, their number, and whether it is the one that writes logs."""
        return place_of(self._replica, self._index, len(self.roster), self.first == self.rank)

    @property
    def collectives(self) -> int:
        """The number of collectives that the loop body has finished, including failed ones."""
        return len(self._log)

    @property
    def reach(self) -> int:
        """How far the loop body got: the number of its first failed collective, counted from 1.

        If none has failed, it is the number of finished collectives, plus 1 for the loop body's end unless an exception
        has exited `with step:`. A rendezvous compares it to see whether a rank has run past another rank's `break`.
        """
        failed = [number for number, (_, result) in enumerate(self._log, start=1) if result is None]
        return failed[0] if failed else len(self._log) + (not self.unwound)

    @property
    def waited(self) -> float:
        """The seconds that the loop body has spent waiting in collectives, since it began or was resumed."""
        return max(0.0, self._host.participants.waited - self._waited_before)

    # -- suspension

    def parcel(self) -> dict[str, Any]:
        """Return what a restarted rank needs to replay this attempt up to the failed collective.

        That is the results of the collectives so far, the mean gradients, the model's buffers, the ranks that share the
        batch, and the rank that writes logs.
        """
        buffers = {} if self._pending == AVERAGE else self.pending_buffers.values
        means = self._means()
        return {"log": self._log, "means": means, "buffers": buffers, "roster": self.roster, "first": self.first}

    def resume(self, parcel: dict[str, Any]) -> None:
        """Continue this attempt in a new process group, after a collective in its loop body has failed.

        `parcel` is the result of the method `parcel` on the rank that got furthest. The collectives that it records
        return their recorded results here, without communication. If a rank that shares the batch is still missing, the
        attempt is marked as failed.
        """
        self._parcel, self._connected, self.step.iteration = parcel, True, self._host.crew.iteration
        self._waited_before = self._host.participants.waited
        if missing := self._missing():
            self.failure = self.death = CollectiveError(death_of(missing[0]))
            self._host.crew.expect_no_update()  # the iteration that has failed counts already
        elif self._pending == AVERAGE and self._lacks_only_ranks:
            self.failure = None

    @property
    def _lacks_only_ranks(self) -> bool:
        """Whether nothing has failed, except that an `evaluate` or `once` may have been completed without a rank."""
        return self.failure in (None, self.death) and all(result is not None for _, result in self._log)

    def _missing(self) -> list[int]:
        return sorted({*self.roster} - {row.rank for row in self._host.participants.rows})

    def collective(self, name: str, perform: Callable[[], Any], need: Need | None) -> Any:
        """Run a collective of the loop body, and record and return its result; None if it fails and no retry succeeds.

        If the other ranks have finished it already, return the result that `resume` was given instead. Inside `with
        step:` there is no retry: a failure exits that block, unless `need` is `Need.ANYBODY` and the loop body's
        changes cannot be rolled back.

        Args:
            name: Identifies the collective in errors. A recorded result with another name raises RuntimeError.
            perform: Runs the collective, and returns its result, never None. It is called again for each retry.
            need: Which ranks a retry needs: all that share the batch (ROSTER), or any survivors (ANYBODY). There is
                no retry with None, or if `Host.can_suspend` is false.
        """
        self._replica.reshard()
        while len(self._log) >= len(self._parcel["log"]):
            try:
                if not self._connected or (need is Need.ROSTER and self.failure and self._missing()):
                    raise self.failure or CollectiveError(Elsewhere("the process group is gone"))
                result = perform()
            except CollectiveError as error:
                self._connected, self._pending = False, name
                if need is not None and not self.unwinds and self._can_suspend():
                    self._host.suspend(error, need, len(self._log) + 1)
                if self._connected:
                    continue
                self._fail(error)
                result = None
            else:
                self.first = self._host.plan.first  # during the replay, a restarted rank has kept the logged value
                self._show_buffers()
            self._log.append((name, result))
            # A body whose changes cannot be rolled back has to go on, and undo them itself.
            if self.unwinds and not self._connected and (need is not Need.ANYBODY or self._can_suspend()):
                raise _Unwind
            return result
        return self._replayed(name)

    def _can_suspend(self) -> bool:
        return all(self._replica.gather("a failed collective", self._host.can_suspend()))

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
            if result is not None and Update(*result[0]).total == 0:  # a skipped batch: the others rolled back too
                self._host.snapshot.buffers.roll_back()
        if result is None:
            self.failure = CollectiveError(Elsewhere(f"{name} has failed on another rank"))
        elif name == AVERAGE and all(later != AVERAGE for later, _ in self._parcel["log"][len(self._log) :]):
            self._means = self._parcel["means"].copy
            for parameter, mean in zip(self._host.state.parameters(), self._means(), strict=True):
                own = None if mean is None else mean.to(parameter.device, copy=True)
                parameter.grad = None if own is None else with_strides_of(parameter, own)
            self._postpone(self._parcel["buffers"])
        return result

    def _postpone(self, buffers: Mapping[str, Tensor], own: Snapshot | None = None) -> None:
        self.pending_buffers.hide()
        self.pending_buffers = PendingBuffers(self._host.state.contents, buffers, own)

    def _show_buffers(self) -> None:
        # A state dict lasts only in the first rank's files, in a kept value, or in a registered object.
        if self._buffers_from not in (None, self.rank) and (self.first == self.rank or self._settings.are_held):
            self.pending_buffers.show()

    def _fail(self, error: CollectiveError) -> None:
        self.failure, self._connected = without_frames(error), False
        self._host.participants.close_group()  # so that the collectives of the other ranks fail at once

    # -- the collectives

    def average(self, *, again: bool = False, early: bool = True) -> None:
        """All-reduce the gradients to their weighted mean, and store the outcome in `self.update` (None on failure).

        A second call does nothing, unless `again` is true. `early` is true for `step.average()` in the loop body, and
        false after the loop body.
        """
        if self._said is not None and not again:
            return
        if self.rank not in self.roster:
            self.step.weight = 0.0
        elif self._gathers is not None and self._gathers.weights - {self.step.weight}:
            raise LoopRuleError("step.weight was set after the backward pass of step.all_gather(): set it before")
        self._ratios = self._passes.check(counts=self.failure is None, is_global=self._is_global)
        self._said = self._saying()
        self._means = [None if mean is None else mean.clone() for mean in self._means()].copy  # buckets are used again
        need = self._host.average_needs if early and self._lacks_only_ranks else None
        averaged = self.collective(AVERAGE, lambda: self._average(early=early), need)
        fields, self.reported, self._buffers_from = averaged or (None, {}, None)
        self.update = None if fields is None else Update(*fields)
        self._show_buffers()
        if early:
            self._host.seed("averaged", self.collectives)  # reseed: the ranks have drawn unequally many random numbers

    def _saying(self) -> tuple[float, float | None, int]:
        return self.step.weight, self.step.metric, self._report.calls

    def _average(self, *, early: bool) -> tuple[Update, Mapping[str, Any], int | None]:
        if self.failure is not None:
            raise self.failure
        host, group = self._host, self._host.participants.group
        report = self._replica.before_average(self._report.row() if self.rank in self.roster else [])
        first = next(each for options in host.state.optimizer.param_groups for each in options["params"])
        # The time of this rank's own backward pass must not count as waiting for the others.
        backward = [record_events([first.device])] if group.size > 1 and not first.is_cpu else []
        started, waited = time.monotonic(), group.waited

        def drain() -> None:
            nonlocal started
            if backward:
                backward.pop()()
                started = time.monotonic()

        averager, begun, self._begun = host.participants.averager, self._begun, None
        if averager is not begun:
            averager.begin(self._sent, self._digest, host.snapshot.buffers.kept)
        try:
            settings, on_device = self._settings_to_send(averager, early=early)
            checks = [on_device, *self._ratios]
            with self._replica.together(AVERAGE) as agree:
                update = averager.average(
                    early=early, settings=settings, report=report, checks=checks, drain=drain, agree=agree
                )
        finally:  # also after a failure, which is when ranks wait longest
            host.crew.waited(group.waited - waited)
        # A rank that is alone has not read its numbers, and waits for a GPU only in its first steps.
        if group.size > 1 or self._passes.is_thorough or not isinstance(self._ratios.lowest, Tensor):
            check_ratios(self.step.position, [each[1:5] for each in averager.checks], group.confirm)
        self._means, self._digest = averager.means if early else list, None
        if update.total == 0:
            host.snapshot.buffers.roll_back()
        if early and (postponed := averager.postponed) is not None:
            self._postpone(postponed.values, postponed.own)
        elif early:
            self._postpone({})
        host.averaged(time.monotonic() - started)
        # A `break` writes the pending buffers into the model, and cannot run a collective to align them.
        if early and (came := self._replica.aligned_buffers(host.snapshot.buffers.kept, self.pending_buffers.values)):
            self._postpone(came)
        return update, self._replica.reported(averager.reported), averager.buffers_from

    def _settings_to_send(self, averager: Averager, *, early: bool) -> tuple[int, Number]:
        """Return the checksums of the settings for the average, unless a further round has to compare them."""
        if self._host.participants.group.size == 1:
            self._settings.kept()  # to refuse what cannot be saved in the step that has added it
            return 0, 0.0
        self._settled = self._settings.options() if early else None
        if early and (averager.steps <= FIRST_STEPS or self._replica.is_sharded or self._settings.may_change_late):
            return UNSETTLED, 0.0
        return self._settings.digest()

    def all_reduce(self, tensor: Tensor, need: Need | None) -> Tensor | None:
        """Return the sum of `tensor` over the ranks that share the batch, as a new tensor; None on failure.

        `need` says which ranks to wait for after a failure; with None it fails at once. Inside `with step:` a failure
        exits that block, as in `collective`. Raises RuntimeError before `step.average()`.
        """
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
        """Return the sum of `tensor` over the ranks that share the batch. If one has died, wait for its restart.

        Raises IncompleteSumError if that rank does not come back, if this one cannot wait (`Host.can_suspend`), or if
        the others have gone on without this one. Inside `with step:` it does not wait: a failure exits that block.
        """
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
        """Run `perform`, the work of an `evaluate` or `once` in the loop body, as a collective. Return its result.

        If a rank dies, the survivors retry it, and the result is None if they give up. Inside `with step:` a failure
        exits that block, as in `collective`. The result is None at once if the attempt `is_in_vain`. `name` identifies
        the call in errors. Raises RuntimeError between `backward` and `step.average()`.
        """
        if self._said is None and self._has_gradients():
            raise RuntimeError(
                f"{name} comes while the gradients are on their way: call it before the forward pass, or after "
                "step.average()"
            )
        is_awaited = "roster" in self._parcel and len(self._log) <= len(self._parcel["log"])  # by a suspended rank
        if not self.unwinds and self.is_in_vain and not is_awaited:
            self._connected = False
            return self.collective(name, perform, None)
        is_late = self._said is not None
        return self.collective(name, partial(self._on_shared_buffers, perform) if is_late else perform, Need.ANYBODY)

    def _on_shared_buffers(self, perform: Callable[[], Any]) -> Any:
        """Return `perform()`, run with the same model buffers on all ranks. Then restore this rank's own buffers."""
        own, replaced = Snapshot(self._host.state.contents), set[str]()
        try:
            self._sync_buffers(compares=False)
            put_buffers(self._host.state.model, self._replica.aligned_buffers(self._host.snapshot.buffers.kept, {}))
            replaced = own.changed()
            return perform()
        finally:
            put_buffers(self._host.state.model, {name: each for name, each in own.values().items() if name in replaced})

    def _sync_buffers(self, *, compares: bool = True) -> bool:
        """Broadcast the buffers that the loop body has changed, from the lowest rank with samples or else a survivor.

        If it `compares` them, return whether a checksum of the settings is equal on all ranks.
        """
        participants, snapshot, source = self._host.participants, self._host.snapshot, self._buffers_from
        ranks = [row.rank for row in participants.rows]
        index = next((ranks.index(rank) for rank in (source, *self.roster) if rank in ranks), 0)
        settings = self._settings.number() if compares and len(ranks) > 1 else 0
        with self._replica.together("a broadcast of the buffers") as agree:
            return agree(
                participants.averager.sync_buffers(self.step.iteration, snapshot.buffers.kept, index, settings)
            )

    def all_gather(self, tensor: Tensor) -> Tensor:
        """Concatenate the tensors of all ranks along dimension 0, differentiably. See `Step.all_gather`."""
        self._begin_gather("step.all_gather()", may_follow_backward=self._gathers is not None)
        if self._gathers is None:
            if self._begun is not None:  # or hooks could order buckets and gathers differently on two ranks
                self._begun.stop_overlap()
            rank = self.rank if self.rank in self.roster else None
            self._gathers = Gathers(self.step, self._host.participants, rank, self._or_unwind)
        return self._gathers.gather(tensor)

    def all_gather_object(self, value: object) -> list[Any]:
        """Return the values of all ranks that share the batch. See `Step.all_gather_object`."""
        self._begin_gather(name := "step.all_gather_object()", may_follow_backward=False)
        perform = partial(gather_objects, self._host.participants, *pack(value), self.roster)
        gathered: list[Any] = self._or_unwind(name, perform)
        return gathered

    def _begin_gather(self, name: str, *, may_follow_backward: bool) -> None:
        if self._replica.is_sharded:  # a failure would leave the replica's ranks in mid forward pass
            raise TypeError(f"{name} cannot be used with a sharded model: compute the loss of each rank's rows")
        if self._passes.share is not None:
            raise RuntimeError(
                f"{name} is called within a micro-batch, and the ranks can have different numbers of those: gather "
                "the rank's whole part"
            )
        if not may_follow_backward and self._said is None and self._has_gradients():
            raise RuntimeError(
                f"{name} comes while the gradients are on their way: call it before the first backward pass"
            )
        self._is_global = True

    def _or_unwind(self, name: str, perform: Callable[[], Any]) -> Any:
        """Run the collective `perform` under `name`, and return its result. If it fails, exit the `with step:` block.

        It is for collectives whose result the loop body cannot do without. Raises RuntimeError outside `with step:`.
        """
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

    def _agree(self) -> None:
        """Make the buffers equal after an early average, and compare the settings unless the average has sufficed."""
        host, update = self._host, self.update
        assert update is not None
        has_changed = self._settled is not None and self._settled != self._settings.options()
        self._settings.have_changed_late |= has_changed
        # A restarted rank may have replayed the average, and so not have been compared.
        is_agreed = len(host.participants.rows) == 1 or (update.agreed and not (update.early and host.plan.juniors))
        if self._buffers_from is not None:
            is_agreed = self.collective("a broadcast of the buffers", self._sync_buffers, None)
        elif is_agreed and has_changed and len(host.participants.rows) > 1:
            # The others may expect no further round, so only a retry can compare them.
            self._fail(CollectiveError(InLoopBody("a hyperparameter has changed after step.average()")))
        if self.failure is None and not is_agreed:
            self.collective("a comparison of the settings", self._compare_settings, None)

    def _compare_settings(self) -> bool:
        """Raise LoopRuleError on all ranks if their settings differ. Otherwise return True."""
        with self._replica.together("a comparison of the settings"):
            refusal = compare_across(self._settings, self._host.participants, self.step.position)
        if refusal is not None:
            raise refusal
        return True

    # -- the other methods of `Step`

    def micro_batches(self, batch: Any, max_samples: int, weight: Callable[[Any], Any] | None) -> Pieces:
        """Split this rank's batch into micro-batches of at most `max_samples` samples, for gradient accumulation.

        `weight` returns the number of terms in a micro-batch's mean loss, such as its tokens; with None its rows count.
        All ranks of a replica get equally many, by padding, since FSDP's passes are collectives.
        """
        pieces = MicroBatches(batch, max_samples, weight)
        self._passes.batches.append(pieces)
        if weight is not None:
            self.step.weight, self.step._cut = pieces.weight, (pieces.weight, 0.0)  # the others' weights are unknown
        pieces.pad(max(self._replica.gather("micro_batches()", len(pieces))))
        return Pieces(pieces, self._host.state.optimized())

    def report(self, numbers: Mapping[str, Any]) -> None:
        """Record named numbers, to be sent with the gradients. See `Step.report`."""
        share = self._passes.share
        self._host.report_names.reported.update(numbers)
        self._report.add({} if share == 0 else numbers, 1.0 if share is None else share)  # 0: a padding micro-batch

    def suppresses(self, error: BaseException) -> bool:
        """Handle `error`, which is exiting `with step:`. Return True to suppress it, so that the step is retried.

        That is so for the exit after a failed collective. With `on_error="retry"` it is also so for any `Exception` but
        a CoxlessError: this then logs it, and closes the process group, so that the other ranks' collectives fail.
        An error that has left the GPU unusable ends this process, since no retry could work in it.
        """
        self.unwound = True
        if isinstance(error, _Unwind):
            return True
        if self._on_error == "leave" or isinstance(error, CoxlessError) or not isinstance(error, Exception):
            return False
        if sticky_error(self._host.state.device) is not None:
            return False
        told = f"rank {self.rank} at position {self.step.position}: {type(error).__name__}: {first_line(error)}"
        self._host.crew.publish(RAISED, encode_text(told))
        # Log text, not the exception: its traceback would keep the loop body's tensors alive, and the next attempt
        # would run out of memory again.
        logger.warning(
            "an error in the loop body, and the attempt fails: %s", "".join(traceback.format_exception(error))
        )
        self._host.state.optimizer.zero_grad()
        self._fail(CollectiveError(InLoopBody(f"the loop body raised an error on {told}")))
        return True

    def finish(self) -> Update:
        """End the attempt after the loop body: average the gradients unless that was done, and return the outcome.

        The mean gradients are then in the parameters' `grad`.

        Raises:
            CollectiveError: The attempt has failed.
            LoopRuleError: The loop body has broken a rule, as by setting `step.weight` after `step.average()`.
        """
        self.unwinds, self.has_ended = False, not self.unwound
        if self.failure is None and self._said is not None and self._said[2] != self._report.calls:
            raise LoopRuleError("step.report() sends its numbers with the gradients: call it before step.average()")
        if self.failure is None and self._said not in (None, self._saying()):
            raise LoopRuleError("the weight and the metric of a step have to be set before step.average()")
        if self.failure is None:
            self.average(early=False)
        if self.failure is None:
            self._agree()
        self.pending_buffers.hide()
        self._log, self._means, self._parcel, self._begun = [], list, {"log": []}, None
        if self.failure is not None:
            self._fail(self.failure)
            raise self.failure
        assert self.update is not None
        if self.update.early:
            self._host.participants.averager.free_buckets()
        return self.update

    def conclude(self, is_finite: bool) -> bool:
        """Return whether the gradients of the whole replica are finite, given `is_finite` for this rank's.

        Call it after `finish`. It also makes the buffers equal within the replica. Raises LoopRuleError if the settings
        of its ranks differ, or their weights do not fit their losses.
        """
        if not self._replica.is_sharded:
            return is_finite
        own = [self._settings.number(registered=False), *map(float, self._ratios)]
        is_finite, said = self._replica.conclude(self.step, self._host.snapshot.buffers.kept, is_finite, own)
        check_ratios(self.step.position, [ratios for _, *ratios in said])
        if len({settings for settings, *_ in said}) > 1:
            compare_within(self._settings, self._replica, self.step.position)
        return is_finite


def incomplete_sum(position: int, reason: str) -> IncompleteSumError:
    """Return the error for a sum at global step `position` that lacks a dead rank's input. It quotes `reason`."""
    return IncompleteSumError(
        f"position {position}: a sum over the ranks lacks the part of one that has not come back ({reason}). To go on "
        "without such a rank, use step.report() or evaluate(), or put the loop body into `with step:`. To wait "
        "longer, raise --rejoin-timeout"
    )
