"""One attempt at an update on a rank of a sharded replica. The replica counts as one rank in the gradient average."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, cast

from torch import Tensor

from coxless.errors import StateMismatchError
from coxless.training.driver.attempt import Attempt, Host, OnError
from coxless.training.reports import Number
from coxless.training.sharded.state import ShardedState
from coxless.training.sharded.weights import ReplicaStep, reported_of
from coxless.training.state.buffers import put_buffers
from coxless.training.step import Step
from coxless.training.update import Update


class ShardAttempt(Attempt):
    """One run of the loop body on a rank of a sharded replica.

    The replica's ranks combine their `step.weight`, `step.metric` and reported numbers before the gradient average, and
    end the step with equal model buffers.
    """

    def __init__(self, host: Host, digest: int | None, on_error: OnError, parcel: dict[str, Any] | None) -> None:
        self._state = state = cast(ShardedState, host.state)
        self._siblings = state.siblings
        # An error on one rank leaves the replica's other ranks in FSDP's collectives, so this process cannot retry it.
        super().__init__(host, digest, "leave", parcel)
        state.scale.factor = self._factor
        if self._begun is not None and state.has_partial_gradients:
            self._begun.stop_overlap()

    def _averaged_step(self) -> Step:
        self._replica = ReplicaStep(self.step, self._siblings)
        return cast(Step, self._replica)

    def _factor(self) -> float:
        if self.has_ended or not self._host.is_in_call:  # a backward pass of the script's own, outside of a loop body
            return 1.0
        share = None if self._pieces is None else self._pieces.share
        return self._replica.factor() * (1.0 if share is None else share)

    def _average(self, *, early: bool) -> tuple[Update, Mapping[str, Any], int | None]:
        update, sums, buffers_from = super()._average(early=early)
        if early and self._state.has_split_buffers:
            self._share_pending_buffers()
        return update, reported_of(sums), buffers_from

    def _share_pending_buffers(self) -> None:
        """Give `pending_buffers` the values of the changed model buffers on this replica's first data-parallel rank.

        All ranks of this replica call it in `step.average()`. A later `break` writes `pending_buffers` into the model,
        and cannot run a collective to make them equal.
        """
        pending = self.pending_buffers.values
        changed = self._siblings.gather("the buffers", sorted({*self._changed_buffers(), *pending}))
        if came := self._broadcast_changed(changed, self._state.contents.buffers() | pending):
            self._postpone(came)

    def _before_average(self) -> list[Number]:
        report = self._replica.combine(list(map(float, super()._before_average())))
        self._state.scale.check()
        self._state.layout.check_managed(self._state.optimized())  # one may have been unfrozen or added
        self._state.complete_gradients()
        return report

    def micro_batches(self, batch: Any, max_samples: int, weight: Callable[[Any], Any] | None) -> Iterator[Any]:
        """Split this rank's batch into micro-batches of at most `max_samples` samples, for gradient accumulation.

        All ranks of this replica get equally many, by padding, since FSDP's passes are collectives. `weight` returns
        the number of terms in a micro-batch's mean loss, such as its tokens; with None its rows count.
        """
        pieces = super().micro_batches(batch, max_samples, weight)
        assert self._pieces is not None
        self._pieces.pad(max(self._siblings.gather("micro_batches()", len(self._pieces))))
        return pieces

    def all_gather(self, tensor: Tensor) -> Tensor:
        """Refuse `step.all_gather()` with TypeError: a failure would leave this replica's ranks in mid forward pass."""
        raise TypeError("step.all_gather() cannot be used with a sharded model: compute the loss of each rank's rows")

    def _sync_buffers(self) -> bool:
        is_agreed = super()._sync_buffers()
        if not self.has_ended:
            self._share_buffers(self._siblings.gather("the buffers", self._changed_buffers()))
        return is_agreed

    def conclude(self, is_finite: bool) -> bool:
        """Return whether the gradients are finite on all ranks of this replica, given `is_finite` for this rank's.

        All of them call it at the end of a step. Model buffers that any has changed get the values of the first
        data-parallel rank. If hyperparameters or `DataParallel.keep` values differ, not counting tensors' contents, all
        adopt the lowest rank's. Raises StateMismatchError on all of them if their data loaders differ.
        """
        host, position = self._host, self.step.position
        own = [is_finite, host.snapshot.settings_digest(), self._changed_buffers(), self.step.samples]
        place = f"the end of the step at position {position}, with step.positions = {self.step.positions}"
        finite, settings, changed, samples = zip(*self._siblings.gather(place, own), strict=True)
        if len(sources := sorted(set(samples) - {""})) > 1:
            raise StateMismatchError(
                f"the ranks of this replica load other samples at position {position}: {sources[0]}, and {sources[1]}. "
                "Give `Batches` the same dataset, batch size and seed on every rank, and do not split a stream by rank"
            )
        self._share_buffers(list(changed))
        if len(set(settings)) > 1:
            host.snapshot.take_settings(self._siblings.of_first(host.snapshot.settings()))
            host.warn_once(
                "position %d: the ranks of this replica have set other hyperparameters or kept values, and all take "
                "those of the first. Set them by the position, by kept values or by trainer.reported",
                position,
            )
        return all(finite)

    def _changed_buffers(self) -> list[str]:
        return sorted(self._host.snapshot.buffers.kept.changed()) if self._state.has_split_buffers else []

    def _share_buffers(self, changed: list[list[str]]) -> None:
        if came := self._broadcast_changed(changed, self._state.contents.buffers()):
            put_buffers(self._state.model, came)

    def _broadcast_changed(self, changed: list[list[str]], own: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Broadcast the changed buffers from the replica's first data-parallel rank, and return them; {} on that rank.

        All ranks of this replica call it, right after they have all-gathered `changed`: for each rank, the names of the
        buffers that it has changed. `own` has this rank's buffers.
        """
        names = {name for each in changed for name in each}
        return self._state.broadcast_buffers({name: own[name] for name in own if name in names}) if names else {}
