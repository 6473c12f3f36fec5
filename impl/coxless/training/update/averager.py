"""The weighted gradient average of a step, with the consistency check and the buffer broadcast that go with it."""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coxless._internal.identity import Identities
from coxless._internal.pytorch.private import write_count
from coxless.errors import CollectiveError
from coxless.training.group.agreement import exchange_rows
from coxless.training.group.bucket import BUCKET_BYTES, Bucket, has_gradient
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.group.gradients import all_finite, checked_weight
from coxless.training.reports import WIDTH, LazyTotals, Number
from coxless.training.state.buffers import Snapshot
from coxless.training.state.delivery import Delivery
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Step
from coxless.training.update.bucket_pool import BucketPool
from coxless.training.update.buffer_sync import BufferSync, Postponed
from coxless.training.update.consistency import Consistency, Row, columns_of, samples_of
from coxless.training.update.reducer import Options, Reducer

UNSETTLED = -1
"""In place of a checksum of the settings: they may still change, so the ranks do not count as agreed."""
_BUFFER_FLAGS = 512
"""The number of changed-buffer flags in `sync_buffers`. It is fixed, since the ranks' buffer counts may differ."""
_CHECKS = 2
"""The numbers that the ranks only compare take the space of so many reported names, since they too may be on a GPU."""
_FIRST_REPORTS = 16 + _CHECKS
"""Metadata sent without the gradients has space for at least this many reported names. More cost a second exchange."""


class Update(NamedTuple):
    """The outcome of a gradient average, which is applied if the step commits. The gradients are in the parameters."""

    total: float
    """The sum of the ranks' weights. With 0, the optimizer does not step."""
    metric: float | None
    """The weighted mean of the ranks' `step.metric`, for the scheduler."""
    positions: int = 1
    """How much the global step advances."""
    early: bool = False
    """Whether some rank has averaged by `step.average()`, so that its loop body went on afterwards."""
    empty: bool = False
    """Whether no rank has any gradient, although `total` is above 0."""
    agreed: bool = True
    """Whether all ranks gave the same checksum of the hyperparameters and the values that the script keeps."""


class Averager:
    """Averages the gradients of the participants of one process group, step after step.

    In a group's first step, the ranks exchange their metadata (a `Row` each), and then the gradients. In the *steady
    state* the gradients are sent during the backward pass, and the rows with the last bucket, so a step costs one
    collective for each bucket. Both ways give the same bits. All ranks choose the same way, since they must start the
    same collectives in the same order.
    """

    def __init__(
        self,
        group: EpochGroup,
        state: TrainingState,
        *,
        device: torch.device,
        bucket_bytes: int = BUCKET_BYTES,
        reduce_dtype: torch.dtype | None = None,
        on_bucket: Callable[[int], None] = lambda number: None,
        overlap: bool = True,
        pool: BucketPool | None = None,
        is_agreed: bool = True,
    ) -> None:
        """Prepares the gradient averaging for ranks that have the same training state.

        Args:
            group: The process group of those ranks.
            state: This rank's training state.
            device: The device on which the backend takes tensors.
            bucket_bytes: The size of a bucket.
            reduce_dtype: The type in which gradients are sent, if it is not their own.
            on_bucket: Called with each bucket's index before it is sent.
            overlap: Whether gradients are sent during the backward pass.
            pool: The memory of earlier buckets, for reuse.
            is_agreed: Whether the ranks' models are known to have the same structure, such as the same frozen layers.
                If not, the first `average` compares that in an extra collective.
        """
        self._is_agreed = is_agreed
        self.steps = 0
        """The number of calls of `begin`."""
        self._group, self._state, self._device = group, state, device
        self._options = Options(device, bucket_bytes, reduce_dtype, on_bucket, overlap, pool or BucketPool())
        self._step: Step | None = None
        self._flags: list[bool] = []  # for each trained parameter, whether any rank had a gradient of it
        self._in_buckets = False  # whether the gradients are views of the buckets
        self._finite: tuple[list[Tensor], list[int]] | None = None  # gradients known to be finite, and their versions
        self._with_means: list[Bucket] = []  # the buckets of an early average, which `close` does not drop
        self.reported: Mapping[str, Any] = {}
        """The totals of the participants' reports in the last `average`."""
        self.checks: list[Sequence[Number]] = []
        """What each participant has given to the last `average` as `checks`."""
        self.buffers_from: int | None = None
        """The rank whose model buffers `sync_buffers` still has to broadcast after the last `average`, or None."""
        self.postponed: Postponed | None = None
        """The changed model buffers that the last `average` has received but not applied. Valid until the next one."""
        self._rebuild()
        self._late_buffers = BufferSync(group, state, device)

    def _rebuild(self) -> None:
        """Rebuilds the consistency check, the buffer broadcast and the reducer for the present parameters and buffers.

        Call it only when all ranks are known to have the same model structure.
        """
        self._consistency = Consistency(self._group, self._state, self._device)
        self._buffers = BufferSync(self._group, self._state, self._device)
        self._reducer = Reducer(self._group, self._consistency, self._options, len(self._buffers.names))

    @property
    def overlap(self) -> bool:
        """Whether the gradient all-reduce may overlap with the backward pass.

        It turns False for good once the script changes `step.weight` after gradients were sent, or may have changed
        sent gradients other than by a backward pass.
        """
        return self._options.overlap

    def close(self) -> None:
        """Removes the gradient hooks from the model, and releases the buckets."""
        self._reducer.close()

    def begin(self, step: Step, digest: int | None, buffers: Snapshot) -> None:
        """Prepares the gradient average of `step`, and arms the hooks that send gradients during the backward pass.

        Call it before each `average`, and before the backward pass if the all-reduce is to overlap with it. `digest` is
        a checksum of the model's weights, or None if the ranks do not compare them in this step. `buffers` has the
        model's buffers from before the forward pass, to find those that the step changes.
        """
        self._step, self._digest, self._before, self._in_buckets = step, digest, buffers, False
        self.postponed, self._finite, self._with_means = None, None, []
        self.steps += 1
        self._reducer.begin(step)

    def stop_overlap(self) -> None:
        """Keeps the gradient hooks from starting further buckets in this step. `average` sends them instead."""
        self._reducer.step = None

    def sent(self) -> set[int]:
        """Returns the ids of the parameters (DTensors, if sharded) whose gradients the hooks have sent in this step."""
        started = (each for bucket in self._reducer.buckets if bucket.started for each in bucket.parameters)
        return {id(getattr(each, "whole", each)) for each in started}

    def average(
        self,
        *,
        early: bool = False,
        settings: int = 0,
        report: Sequence[Number] = (),
        checks: Sequence[Number] = (),
        drain: Callable[[], None] = lambda: None,
        agree: Callable[[bool], bool] = bool,
    ) -> Update:
        """All-reduces the gradients to their weighted mean, and broadcasts the buffers of the lowest rank with samples.

        Args:
            early: Whether the loop body continues afterwards. The gradients are then copies, not views of the buckets.
                If any rank passes it, the broadcast buffers are not copied into the model until `sync_buffers`.
            settings: A checksum of the hyperparameters and the values of `DataParallel.keep`, or `UNSETTLED`.
            report: The numbers of `Step.report`, as `OwnReport.row` encodes them. A rank that is alone does not
                read them.
            checks: A few numbers that all ranks get in `self.checks`, padded with zeros, and likewise unread if alone.
                The first is a further checksum of the settings.
            drain: Waits for this rank's GPU. It is called before this rank waits for the others.
            agree: For a sharded model. Called after the collectives and before any gradient is replaced, with whether
                all ranks' `settings` are equal. It returns whether that is so for all shards of this host, which
                becomes `Update.agreed`, or raises CollectiveError if another shard's average has failed.

        Returns:
            An `Update`, with the sum of the ranks' `step.weight`. The mean gradients are in the parameters' `.grad`.

        Raises ValueError for an invalid weight, TypeError for a sparse gradient, StateMismatchError, DivergedError or
        `CollectiveError`. Gradients and buffers are then still this rank's own.
        """
        step, self._step, self._reducer.step, self._flags = self._step, None, None, []
        if self._reducer.failure is not None:
            raise self._reducer.failure
        assert step is not None
        same, hashes = self._consistency.look(self._digest)
        room = _CHECKS * WIDTH
        report = [*checks, *[0.0] * (room - len(checks)), *report]
        row = Row(
            *(*hashes, *samples_of(step), settings, checked_weight(step.weight), step.whole()),
            early=early,
            has_metric=step.metric is not None,
            metric=0.0 if step.metric is None else float(step.metric),
            reports=len(report) // WIDTH,
        )
        rows, reports, flags = self._exchange(step.iteration, row, report, drain, same=same)
        self._consistency.check_samples(step, rows)
        self._consistency.check_weights(step, rows, self._before)
        said, self.checks, reports = columns_of(rows), [each[:room] for each in reports], [r[room:] for r in reports]
        # A rank without any gradient, while others have one, has skipped its samples (out of memory, say).
        some = any(said.has_gradient)
        weights = [row.weight if row.has_gradient or not some else 0.0 for row in rows]
        total = math.fsum(weights)
        goes_on = any(said.early)
        source = next((index for index, weight in enumerate(weights) if weight > 0), 0)
        has_buffers = self._group.size > 1 and bool(self._buffers.names)
        wholes = set(compress(said.whole, said.has_gradient))
        came, whole = self._reduce(weights, total, wholes, flags, source if has_buffers else None)
        agreed = agree(len(set(said.settings)) == len({each[0] for each in self.checks}) == 1 and settings != UNSETTLED)
        self._give(whole, total, flags, early=early)
        if came is not None and not goes_on and self._group.index != source:
            came.take()
        self.postponed = self._buffers.postpone(came) if came is not None and goes_on else None
        self.buffers_from = step.iteration.participants[source].rank if has_buffers and goes_on else None
        self.reported = LazyTotals(reports, weights) if max(said.reports) > _CHECKS else {}
        metric = _mean_metric(weights, rows) if any(said.has_metric) else None
        return Update(total, metric, step.positions, goes_on, total > 0 and not some, agreed)

    def sync_buffers(self, iteration: IterationLike, before: Snapshot, source: int, settings: int) -> bool:
        """Broadcasts from group index `source` the model buffers that have changed on any rank since `before`.

        All ranks call it after an early `average`. The buffers which that call received are copied into
        the model now, and sent again only if they have changed since. Returns whether all ranks gave the same
        `settings`, a checksum of the hyperparameters and the values of `DataParallel.keep`. Raises
        CollectiveError, or StateMismatchError if the models differ in structure; `iteration` names the ranks there.
        """
        if self._group.size == 1:
            return True
        fits = self._late_buffers.layout == self._state.fingerprints()[1]
        self._late_buffers.prefetch(fits=fits)
        sync = self._late_buffers if fits else BufferSync(self._group, self._state, self._device)
        postponed = self.postponed if fits and self._buffers.layout == sync.layout else None
        moved = sync.moved(before, postponed)
        flags = [any(moved[number::_BUFFER_FLAGS]) for number in range(min(len(moved), _BUFFER_FLAGS))]
        flags += [False] * (_BUFFER_FLAGS - len(flags))
        row = Row(*self._consistency.look()[1], settings=settings, again=not fits)
        table, counts = exchange_rows(self._group, row, flags, device=self._device)
        rows = list(map(Row._make, table))
        self._consistency.check_structure(iteration, rows)
        if any(each.again for each in rows):
            self._late_buffers = BufferSync(self._group, self._state, self._device)
        moved = [counts[number % _BUFFER_FLAGS] > 0 for number in range(len(moved))]
        came = self._late_buffers.fetch(source, moved, prefetched=True)
        if postponed is not None and self._group.index != source:
            postponed.came.take()
        if came is not None and self._group.index != source:
            came.take()
        return len({each.settings for each in rows}) == 1

    def means(self) -> list[Tensor | None]:
        """Returns the mean gradients of the last `average(early=True)`, unaffected by later changes such as clipping.

        Each of `state.parameters()` has an entry, which is None if no rank had a gradient of it. The tensors may be
        views of the buckets: they stay valid after `close`, but not after `free_buckets` or the next `begin`. In a
        group of one rank they are the `.grad` tensors, so later changes do show.
        """
        trained = self._reducer.trained
        sums = [each for bucket in self._with_means for each in bucket.sums()] or [p.grad for p in trained]
        means = dict(compress(zip(map(id, trained), sums, strict=True), self._flags))
        return [means.get(id(parameter)) for parameter in self._consistency.parameters]

    def free_buckets(self) -> None:
        """Frees the buckets on a GPU for the optimizer's use, until the next `begin`, if the gradients are copies."""
        for bucket in self._reducer.buckets:
            bucket.free()

    def finite(self) -> bool:
        """Whether the present gradients of the trained parameters have no NaN and no infinity."""
        if self._finite is not None:
            (then, versions), now = self._finite, self._gradients()
            if Identities(now) == Identities(then) and list(map(write_count, now)) == versions:
                return True
        if self._in_buckets:
            return all_finite([each for bucket in self._reducer.buckets for each in bucket.gradients()])
        return all_finite(parameter.grad for parameter in self._state.parameters() if parameter.requires_grad)

    def _gradients(self) -> list[Tensor]:
        return [gradient for each in self._reducer.trained if (gradient := each.grad) is not None]

    def _exchange(
        self, iteration: IterationLike, row: Row, report: Sequence[Number], drain: Callable[[], None], *, same: bool
    ) -> tuple[list[Row], list[Sequence[Number]], list[bool]]:
        """All-gathers the ranks' metadata for this step, and checks that their models have the same structure.

        If `Reducer.steady` is true, the metadata goes in the last bucket, so the gradients are all-reduced too. All
        ranks repeat the exchange, without gradients, if one has changed its model's structure, has to send its
        gradients again, or has reported more numbers than there was space for.

        Args:
            iteration: The present iteration, which names the ranks in error messages.
            row: This rank's metadata.
            report: This rank's encoded numbers of `Step.report`.
            drain: Waits for this rank's GPU.
            same: Whether this rank's model structure and parameter objects are unchanged since the ranks last agreed.

        Returns:
            Each rank's row, each rank's report, and a flag for each trained parameter and then each buffer. A flag says
            that some rank has a gradient of that parameter, or has changed that buffer.
        """
        if not self._is_agreed:  # the number of flags may differ too, so the rows go alone first
            drain()
            table, _ = exchange_rows(self._group, row, device=self._device)
            self._consistency.check_structure(iteration, list(map(Row._make, table)))
            self._reducer.close()
            self._rebuild()
            self._is_agreed = same = True
        # Send the agreed number of flags even if this rank's model has changed, since the others' may not have.
        reducer, is_alone = self._reducer, self._group.size == 1
        before = self._before if same and self._buffers.names and not is_alone else None
        room = self._options.report_width if reducer.steady else max(self._options.report_width, _FIRST_REPORTS * WIDTH)
        own = row._replace(again=True) if not same or len(report) > room else row
        padded = [*report, *[0.0] * room][:room]
        if reducer.steady:
            moved = None if before is None else before.changed_on_device(self._buffers.names)
            reducer.start_rest(own, padded, self._buffers.moved(before) if moved is None else moved)
            self._buffers.prefetch(fits=same)
            rows, reports, flags = reducer.finish(drain, check=not row.early)
        else:
            present = [same and has_gradient(parameter, row.weight) for parameter in reducer.trained]
            own = own._replace(has_gradient=any(present))
            drain()
            sent, flags = [*own, *map(float, () if is_alone else padded)], [*present, *self._buffers.moved(before)]
            table, counts = exchange_rows(self._group, sent, flags, device=self._device)
            rows, flags = [Row._make(each[: len(own)]) for each in table], [count > 0 for count in counts]
            reports = [padded] if is_alone else [each[len(own) :] for each in table]
        self._consistency.check_structure(iteration, rows)
        reducer.reset()
        said = columns_of(rows)
        width = WIDTH * int(max(said.reports))
        is_narrow = width > self._options.report_width and bool(reducer.buckets)
        self._options.report_width = max(self._options.report_width, width)
        if same and not is_narrow and not any(said.again):
            return rows, reports, flags
        reducer.steady = False
        # Either all ranks have changed their model in the same way, or only this one has replaced a tensor.
        if not same or is_narrow:
            reducer.close()
            self._rebuild()
        return self._exchange(iteration, row, report, drain, same=True)

    def _reduce(
        self, weights: list[float], total: float, wholes: set[float], flags: list[bool], source: int | None
    ) -> tuple[Delivery | None, float]:
        """All-reduces the gradients, unless `_exchange` has done so, and broadcasts the changed model buffers.

        It sends nothing if `total` is 0. It also sets `Reducer.steady`: whether the next `_exchange` sends gradients.

        Args:
            weights: Each rank's weight in the average.
            total: The sum of `weights`.
            wholes: The predictions of `total` by the ranks that have gradients; 0 stands for unknown.
            flags: For each trained parameter, whether any rank has a gradient; then for each buffer, whether any rank
                has changed it.
            source: The group index from which the buffers are broadcast; None for no broadcast.

        Returns:
            The received buffers, not yet in the model, or None; and the divisor of the gradients' weighted sums.
        """
        reducer, count, several = self._reducer, len(self._reducer.trained), self._group.size > 1
        if reducer.steady and len(wholes) > 1:
            raise CollectiveError(f"the ranks have cut up batches of different lengths: {sorted(wholes)}")
        # The steady state divides by the predicted total, and corrects that later. For equal bits, so does this path.
        known = len(wholes) == 1 and 0.0 not in wholes
        whole = min(wholes) if known else total
        if total > 0 and not reducer.steady:
            reducer.all_reduce(weights[self._group.index], whole)
        came = None
        if total > 0 and source is not None:
            came = self._buffers.fetch(source, flags[count:], prefetched=reducer.steady)
        if wholes:
            reducer.steady = several and known
        return came, whole

    def _give(self, whole: float, total: float, flags: list[bool], *, early: bool) -> None:
        """Replaces the gradients by the all-reduced means, rescaled if the sum of the ranks' weights was mispredicted.

        Args:
            whole: The predicted sum of the weights, by which the gradients were divided before the all-reduce.
            total: The actual sum of the weights.
            flags: For each trained parameter, whether any rank has a gradient; if none has, its `.grad` becomes None.
                Further entries are ignored.
            early: Whether the loop body continues. The gradients are then copies, not views of the buckets.
        """
        reducer, count = self._reducer, len(self._reducer.trained)
        if whole != total:
            for bucket in reducer.buckets:
                bucket.scale(whole, total)
        self._flags, self._in_buckets = flags[:count], bool(reducer.buckets) and not early
        self._with_means = reducer.buckets if early else []
        reducer.give(self._flags, copy=early)
        if reducer.is_finite and whole == total:
            self._finite = (gradients := self._gradients()), list(map(write_count, gradients))


def _mean_metric(weights: Sequence[float], rows: Sequence[Row]) -> float | None:
    given = [(w, row.metric) for w, row in zip(weights, rows, strict=True) if w > 0 and row.has_metric]
    return math.fsum(w * value for w, value in given) / math.fsum(w for w, _ in given) if given else None
