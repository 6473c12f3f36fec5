"""One update: what the participants say of their step, and the mean of what they computed."""

from __future__ import annotations

import logging
import math
import operator
import weakref
import zlib
from collections import Counter
from collections.abc import Callable
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from coxless.errors import CollectiveError
from coxless.training.group.agreement import exchange_rows, halves, odd_ones
from coxless.training.group.attachment import Attachment
from coxless.training.group.bucket import BUCKET_BYTES, Bucket, buckets, has_gradient
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.group.gradients import checked_weight
from coxless.training.state.buffers import Snapshot, named_owners
from coxless.training.state.delivery import Delivery
from coxless.training.state.handover import compare, ranks_of, refuse_odd_ones, refuse_other_samples
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Step

logger = logging.getLogger(__name__)


class Update(NamedTuple):
    """What is to be applied when iteration `iteration` is committed; its gradients are in the parameters."""

    iteration: int
    total: float
    """The weights of all participants together; 0: it changes nothing."""
    metric: float | None
    """The mean of what the participants gave for the scheduler."""
    positions: int = 1
    """By how much it moves the position."""


class _Row(NamedTuple):
    """What each participant says of its step."""

    ended: float = 0.0
    """It has made all its updates."""
    weight: float = 0.0
    has_gradient: float = 0.0
    """Of any parameter."""
    whole: float = 0.0
    """What it takes the weights of all participants to be, together; 0: it does not know."""
    again: float = 0.0
    """What it has sent does not count: its gradients have changed since, or it has not sent them. All send again."""
    has_metric: float = 0.0
    metric: float = 0.0
    fixed: float = 0.0
    fixed_: float = 0.0
    carried: float = 0.0
    carried_: float = 0.0
    digest: float = 0.0
    digest_: float = 0.0
    samples: float = 0.0
    """A number for what the samples are taken from; 0: it does not say."""
    length: float = 0.0
    """Of a stream; 0: it does not know."""
    batch: float = 0.0
    """A number for the batch that its loop is at."""


_EXACT = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
"""Types in which a sum of one byte and zeros is that byte."""
_SAME_SAMPLES = "Give `Batches` the same dataset, batch size and seed on every rank"
_SAME_BATCH = "Skip a batch on all ranks or on none, and give `set_epoch` the epoch of the loop"


class Averager:
    """Averages the gradients of the participants of one process group, step after step.

    The first step of a group is made in turn: all say what they have, and then the gradients go. Each later one sends
    the gradients while the backward pass still computes others, and what there is to say goes along with the last of
    them. So it costs one collective for each bucket. All participants follow the same rule, since they have to start
    the same collectives in the same order.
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
    ) -> None:
        """Begin with participants that train and hold the same.

        Args:
            group: Their process group.
            state: What this one trains.
            device: Where numbers must lie to be sent.
            bucket_bytes: The size of a bucket.
            reduce_dtype: The type in which gradients are sent, if it is not their own.
            on_bucket: Called with a number before each bucket is sent.
            overlap: Whether gradients are sent during the backward pass.
        """
        self._group = group
        self._state = state
        self._device = device
        self._bucket_bytes, self._reduce_dtype = bucket_bytes, reduce_dtype
        self._on_bucket = on_bucket
        self.overlap = overlap
        self._step: Step | None = None
        self._digest: int | None = None
        self._before: Snapshot | None = None
        self._failure: CollectiveError | None = None
        self._hooks: list[RemovableHandle] = []
        self._agree()

    def _agree(self) -> None:
        """All participants train the same now."""
        state = self._state
        self._fingerprints = state.fingerprints()
        self._parameters = state.parameters()
        # A backward pass comes to the last parameters first.
        self._trained = [parameter for parameter in self._parameters if parameter.requires_grad][::-1]
        self._buffer_names = [name for name, *_ in named_owners(state.model)]
        self._together = False  # whether the next step sends what there is to say along with the gradients
        self._buckets: list[Bucket] = []
        self._passes: list[int] = []  # for each bucket how many times the last of its gradients changes in a step
        self._order: list[Tensor] = []  # the parameters, as the backward passes of the last step came to them
        self._planned = False  # whether it is known when a bucket is complete
        # Who gave its buffers in the last step, and which.
        self._source, self._delivered = -1, [False] * len(self._buffer_names)
        self._delivery: Delivery | None = None
        self._came: Delivery | None = None  # the one that went along with the gradients of this step
        self._remove_hooks()

    def _as_agreed(self, fingerprints: tuple[int, int]) -> bool:
        """Whether this rank, which has these fingerprints now, still trains the same: to the very tensors."""
        now, then = self._state.parameters(), self._parameters
        return fingerprints == self._fingerprints and len(now) == len(then) and all(map(operator.is_, now, then))

    def close(self) -> None:
        """Leaves the model as it was."""
        self._step = None
        self._remove_hooks()

    def _remove_hooks(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    # -- during the loop body

    def begin(self, step: Step, digest: int | None, buffers: Snapshot) -> None:
        """A step begins. digest: of the weights, where they are to be compared. buffers: as they are now."""
        self._step, self._digest, self._before = step, digest, buffers
        self._next, self._sent = 0, (0.0, 0.0)
        if self._together:
            self._make_buckets()
        if self.overlap and self._group.size > 1 and not self._planned:
            if self._together and self._order:
                self._plan()
            elif not self._hooks:
                self._hooks = [p.register_post_accumulate_grad_hook(self._order.append) for p in self._trained]
        self._order.clear()
        self._left = list(self._passes)

    def begin_again(self, step: Step, buffers: Snapshot) -> None:
        """The gradients were averaged, and backward passes of the same step have added to them."""
        for parameter in self._trained:
            if parameter.grad is not None:
                parameter.grad = parameter.grad.clone()  # it lay where the sums arrive
        self.begin(step, None, buffers)

    def _make_buckets(self) -> None:
        if self._buckets:
            return
        parts = list(buckets(self._trained, self._bucket_bytes))
        if not parts or parts[-1][0].dtype not in _EXACT:
            parts.append([])
        said = {
            "size": self._group.size,
            "width": len(_Row._fields),
            "flags": len(self._trained) + len(self._buffer_names),
        }
        plain = torch.zeros((), device=self._device)
        self._buckets = [Bucket(part, like=part[0], dtype=self._reduce_dtype) for part in parts[:-1]]
        end, extra = parts[-1], Attachment.length(**said)
        self._buckets.append(Bucket(end, like=end[0] if end else plain, dtype=self._reduce_dtype, extra=extra))
        self._buckets[-1].sum_directly(self._group)  # nothing is left to compute while this one is on its way
        self._attachment = Attachment(self._buckets[-1].extra, index=self._group.index, **said)
        self._passes = [0] * len(parts)

    def _plan(self) -> None:
        """Has each bucket sent with the last of its gradients, if this step is like the one before."""
        self._remove_hooks()
        self._planned = True
        times = Counter(map(id, self._order))
        last = {id(parameter): place for place, parameter in enumerate(self._order)}
        me = weakref.ref(self)
        for number, bucket in enumerate(self._buckets[:-1]):
            reached = [parameter for parameter in bucket.parameters if id(parameter) in last]
            if reached:
                final = max(reached, key=lambda parameter: last[id(parameter)])
                self._passes[number] = times[id(final)]

                def changed(_: Tensor, number: int = number) -> None:
                    own = me()
                    if own is not None and own._step is not None:
                        own._has_changed(own._step, number)

                self._hooks.append(final.register_post_accumulate_grad_hook(changed))

    def _has_changed(self, step: Step, number: int) -> None:
        """The last gradient of a bucket is there, or was added to. Sends all buckets that are complete."""
        if not self._together:
            return
        self._left[number] -= 1
        while self._next < len(self._buckets) - 1 and self._left[self._next] <= 0:
            if self._next == 0:
                self._sent = step.weight, step.whole()
                if not self.overlap or not self._sent[1] or not self._as_agreed(self._state.fingerprints()):
                    return
            try:
                self._start(self._next, *self._sent)
            except CollectiveError as error:
                self._failure, self._step = error, None  # no error of the loop body's
                return

    def _start(self, number: int, weight: float, whole: float) -> None:
        self._on_bucket(number)
        bucket = self._buckets[number]
        self._next = number + 1
        bucket.look(weight)
        bucket.start(self._group, weight / whole)
        bucket.watch()

    # -- after it

    def average(self) -> Update:
        """Averages the gradients, and gives everybody the buffers of the first participant with samples.

        Raises ValueError for a weight that is none, TypeError for a sparse gradient; StateMismatchError,
        DivergedError and `CollectiveError` as `meet_all`, after which the gradients have to be dropped and the
        buffers put back.
        """
        step, self._step = self._step, None
        if self._failure is not None:
            raise self._failure
        assert step is not None
        metric = (0.0, 0.0) if step.metric is None else (1.0, float(step.metric))
        batch = step.batch or f"{step.positions} batches in this update"
        row = _Row(
            weight=checked_weight(step.weight),
            whole=step.whole(),
            has_metric=metric[0],
            metric=metric[1],
            samples=zlib.crc32(step.samples.encode()),
            length=step.length,
            batch=zlib.crc32(batch.encode()),
        )
        rows, flags = self._exchange(step.iteration, row, self._digest)
        everybody = range(self._group.size)
        ended = [index for index in everybody if rows[index].ended]
        if ended:
            raise CollectiveError(f"{ranks_of(step.iteration, ended)} made all updates that were asked for, and leaves")
        mine = step.samples + (f", which ends after {step.length}" if step.length else "")
        for words, said, advice in (
            (mine, [row.samples for row in rows], _SAME_SAMPLES),
            (mine, [row.length for row in rows], _SAME_SAMPLES),
            (batch, [row.batch for row in rows], _SAME_BATCH),
        ):
            refuse_other_samples(self._group, step.iteration, words, said, advice, device=self._device)
        self._state.takes(step.samples)
        if self._digest is not None:
            compare(step.iteration, everybody, [_state_of(step.position, row) for row in rows])
        # Whoever has no gradient at all, while others have, has skipped its samples (out of memory, say): they are
        # none of the mean's.
        skipping = any(row.has_gradient for row in rows)
        weights = [row.weight if row.has_gradient or not skipping else 0.0 for row in rows]
        total = math.fsum(weights)
        wholes = {row.whole for row in rows if row.has_gradient}
        if self._together:
            self._take(flags, total, wholes)
        else:
            self._reduce(flags, weights[self._group.index], total)
        if total > 0 and self._buffer_names:
            source = next(index for index in everybody if weights[index] > 0)
            self._share_buffers(source, flags[len(self._trained) :])
        if skipping:
            self._together = self._group.size > 1 and len(wholes) == 1 and 0.0 not in wholes
        given = [(w, row.metric) for w, row in zip(weights, rows, strict=True) if w > 0 and row.has_metric]
        mean = math.fsum(w * value for w, value in given) / math.fsum(w for w, _ in given) if given else None
        return Update(step.iteration.number, total, mean, step.positions)

    def compare_at_the_end(self, iteration: IterationLike) -> bool:
        """Compares the weights of all participants, if all have made all their updates.

        Returns whether they have. Raises what `average` does.
        """
        self._next, self._before = 0, None
        if self._together:
            self._make_buckets()
        rows, _ = self._exchange(iteration, _Row(ended=1.0), self._state.weights_digest())
        all_ended = all(row.ended for row in rows)
        if all_ended:
            compare(iteration, range(self._group.size), [_state_of(self._state.position, row) for row in rows])
        return all_ended

    def _exchange(self, iteration: IterationLike, row: _Row, digest: int | None) -> tuple[list[_Row], list[bool]]:
        """What all say of their step, and for each parameter and each buffer whether anybody has something new.

        Refuses those that train something else.
        """
        now = self._state.fingerprints()
        # As many flags as all had in common, whatever has changed here since: whether it has changed on all is known
        # only afterwards.
        same = self._as_agreed(now)
        (fixed, fixed_), (carried, carried_), (high, low) = halves(now[0]), halves(now[1]), halves(digest or 0)
        row = row._replace(fixed=fixed, fixed_=fixed_, carried=carried, carried_=carried_, digest=high, digest_=low)
        changed = self._before.changed() if same and self._buffer_names and self._before is not None else set()
        moved = [name in changed for name in self._buffer_names]
        if self._together:
            rows, flags = self._send_all(row, moved, same=same)
        else:
            self._came = None
            present = [same and has_gradient(parameter, row.weight) for parameter in self._trained]
            row = row._replace(has_gradient=any(present), again=not same)
            table, counts = exchange_rows(self._group, row, [*present, *moved], device=self._device)
            rows, flags = [_Row(*each) for each in table], [count > 0 for count in counts]
        trained = [(each.fixed, each.fixed_, each.carried, each.carried_) for each in rows]
        if len(set(trained)) > 1:
            reference, odd = odd_ones(trained, range(self._group.size))
            refuse_odd_ones(self._group, self._state, iteration, reference, odd, device=self._device)
        if same and not any(each.again for each in rows):
            return rows, flags
        for bucket in self._buckets:
            bucket.reset()
        if not same:
            self._agree()  # all have changed in the same way, or only this one has put a tensor in another's place
        self._together = False
        return self._exchange(iteration, row, digest)

    def _send_all(self, row: _Row, moved: list[bool], *, same: bool) -> tuple[list[_Row], list[bool]]:
        """Sends all gradients that are not on their way yet, and what there is to say with the last of them."""
        group, weight, whole = self._group, row.weight, row.whole
        started = self._buckets[: self._next]
        if started and (not same or self._sent != (weight, whole) or any(each.disturbed() for each in started)):
            logger.warning(
                "the loop body changed gradients, or the weight of the step, after a backward pass: from now on this "
                "rank sends its gradients only after the loop body"
            )
            self.overlap, row = False, row._replace(again=1.0)
        present = [flag for each in self._buckets for flag in each.look(weight)]
        row = row._replace(has_gradient=any(present))
        if not same or (row.has_gradient and not whole):
            row = row._replace(again=1.0)
        sending = row.has_gradient and not row.again
        last = self._buckets[-1]
        for number in range(self._next, len(self._buckets)):
            bucket = self._buckets[number]
            self._on_bucket(number)
            if bucket is last:
                self._attachment.write(row, [*present, *moved])
            if sending:
                bucket.start(group, weight / whole)
            else:
                bucket.start_without(group)
        self._came = self._delivery
        if self._delivery is not None:
            self._delivery.start(group, self._source, fits=same)
        group.finish()
        rows, flags = self._attachment.read()
        return list(map(_Row._make, rows)), flags

    def _take(self, flags: list[bool], total: float, wholes: set[float]) -> None:
        """Gives the parameters what has come."""
        if len(wholes) > 1:
            raise CollectiveError(f"the ranks have cut up batches of different lengths: {sorted(wholes)}")
        if total > 0 and wholes and total not in wholes:
            for bucket in self._buckets:
                bucket.scale(*wholes, total)
        self._give(flags, total)

    def _give(self, flags: list[bool], total: float) -> None:
        """Gives each parameter with a flag its sum, if there is a weight behind it."""
        place = 0
        for bucket in self._buckets:
            bucket.take(flags[place : place + len(bucket)] if total > 0 else [False] * len(bucket))
            place += len(bucket)

    def _reduce(self, flags: list[bool], weight: float, total: float) -> None:
        """Averages the gradients, once it is known who has which."""
        if total == 0:
            for parameter in self._trained:
                parameter.grad = None
        elif self._group.size == 1:
            self._on_bucket(0)
        else:
            self._make_buckets()
            for number, bucket in enumerate(self._buckets):
                self._on_bucket(number)
                bucket.look(weight)
                bucket.start(self._group, weight / total)
            self._group.finish()
            self._give(flags, total)

    def _share_buffers(self, source: int, moved: list[bool]) -> None:
        """Gives everybody the buffers of participant `source` that have changed on anybody."""
        if self._group.size == 1:
            return
        came = self._came if source == self._source else None
        same = moved == self._delivered
        if any(moved):
            missing = not same and any(new and not old for new, old in zip(moved, self._delivered, strict=True))
            if came is None or missing:
                came = self._delivery_of(moved)
                came.start(self._group, source)
                self._group.finish()
            if self._group.index != source:
                came.take()
        # The next step will be like this one, most probably: these buffers go along with it.
        if source != self._source or not same:
            self._source, self._delivered = source, moved
            self._delivery = self._delivery_of(moved) if any(moved) else None

    def _delivery_of(self, moved: list[bool]) -> Delivery:
        return Delivery(self._state.contents, list(compress(self._buffer_names, moved)), self._device)


def _state_of(position: int, row: _Row) -> tuple[int, tuple[int, int]]:
    return position, (int(row.digest), int(row.digest_))
