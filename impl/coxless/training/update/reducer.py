"""The gradient reducer: all-reduces the gradients in buckets, overlapped with the backward pass."""

import logging
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor
from torch.nn.utils import get_total_norm

from coxless._internal.pytorch.gradient_hooks import GradientHook
from coxless.errors import CollectiveError
from coxless.training.group.bucket import Bucket, bucket_dtype, buckets
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.group.pending_work import without_frames
from coxless.training.group.streams import side_stream
from coxless.training.reports import Number
from coxless.training.step import Step
from coxless.training.update.attachment import Attachment
from coxless.training.update.bucket_pool import BucketPool
from coxless.training.update.consistency import Consistency, Row, is_plain_update

logger = logging.getLogger(__name__)

_EXACT = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
"""The dtypes that hold each byte value exactly, as an `Attachment` needs."""
_NO_OVERLAP = "from now on this rank sends its gradients only after the loop body"


@dataclass
class Options:
    """The options for sending gradients, which outlive a `Reducer`. `Averager` explains most of them."""

    device: torch.device
    bucket_bytes: int
    dtype: torch.dtype | None
    on_bucket: Callable[[int], None]
    overlap: bool
    pool: BucketPool
    report_width: int = 0
    """How many numbers of `Step.report` fit into the last bucket, after each rank's metadata row."""


class Reducer:
    """All-reduces the weighted gradients in buckets. Until `give`, each parameter keeps this rank's own gradient.

    A bucket is sent once its gradients have been accumulated as often as in any step before. That is a prediction: if
    one of its gradients changes afterwards, all buckets are sent again after the loop body.
    """

    def __init__(self, group: EpochGroup, consistency: Consistency, options: Options, buffers: int) -> None:
        """Prepares to all-reduce the gradients of `consistency.parameters`. The buckets are allocated at first use.

        `buffers` is the number of the model's buffers. For each, a flag that says whether it has changed is sent too.
        """
        self._group, self._consistency, self._options = group, consistency, options
        # A backward pass comes to the last parameters first.
        self.trained = [parameter for parameter in consistency.parameters if parameter.requires_grad][::-1]
        self._flags = len(self.trained) + buffers
        self.is_finite = False  # whether `finish` has found the sums finite
        self.steady = False  # whether the ranks' metadata is sent in the last bucket, not ahead of the gradients
        self.failure: CollectiveError | None = None  # of an all-reduce that a hook started
        self.step: Step | None = None  # the hooks send buckets only while this is set
        self.buckets: list[Bucket] = []  # made when they are first needed
        self._attachment: Attachment | None = None
        self._on_side: Callable[[], AbstractContextManager[object]] | None = None
        self._hooks: list[GradientHook] = []
        self._lock = threading.Lock()  # autograd has a thread for each device, and all ranks need one order of buckets
        self._order: list[Tensor] = []  # the parameters, in the order of the last step's backward passes
        self._row: Row | None = None  # this rank's metadata, as it was sent
        self._most: Counter[int] = Counter()  # by the id of a parameter, its most accumulations in one step
        self._expected: list[dict[int, int]] = []  # for each bucket, `_most` of its parameters that have a hook
        self._planned = False
        self._all_hooked = False  # whether the hooks see every accumulation into a bucket that they send
        self._late = False  # whether a backward pass has accumulated into a bucket that was already sent
        # The index of the first bucket that is not started, and the step's `weight` and `whole()` for those that are.
        self._next, self._sent = 0, (0.0, 0.0)

    def close(self) -> None:
        """Removes the gradient hooks, and returns the buckets' memory to the pool."""
        self._remove_hooks()
        self.buckets = []  # the traceback of a failure may keep this object
        self._attachment = None
        self._options.pool.recall()

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def begin(self, step: Step) -> None:
        """Prepares for the backward pass of `step`, in which gradient hooks start the all-reduce of each bucket.

        At first the hooks only record the order of the gradients, from which a later step predicts when a bucket is
        complete. A `.grad` that is still a view of a bucket is cloned.
        """
        self.step, self._next, self._late = step, 0, False
        self._group.voted()  # a group is reused only after a committed step
        for bucket in self.buckets:
            bucket.reclaim()
        if self._options.overlap and self._group.size > 1 and not self._planned:
            if self.steady and self._order:
                self._plan()
            elif not self._hooks:
                self._hooks = [GradientHook(parameter, self._order.append) for parameter in self.trained]
        self._order.clear()
        self._left = list(map(dict, self._expected))

    def reset(self) -> None:
        """Marks the all-reduce of every bucket as not started, so that the gradients can be sent again."""
        self._next = 0
        for bucket in self.buckets:
            bucket.reset()

    def _make_buckets(self) -> None:
        options, parts = self._options, list(buckets(self.trained, self._options.bucket_bytes))
        end = parts.pop() if parts and bucket_dtype(parts[-1][0], None) in _EXACT else []
        said = {"size": self._group.size, "width": len(Row._fields) + options.report_width, "flags": self._flags + 1}
        like = end[0] if end else torch.zeros((), device=options.device)
        make = partial(Bucket, dtype=options.dtype, lend=options.pool.lend)
        first = [make(part, like=part[0]) for part in parts]
        last = make(end, like=like, extra=Attachment.length(**said))
        options.pool.trim()
        last.use_direct_sum(self._group)  # no computation is left to hide the last bucket's latency
        self.buckets = [*first, last]
        self._attachment = Attachment(last.extra, index=self._group.index, **said)

    def _plan(self) -> None:
        """Installs hooks that all-reduce a bucket when its gradients are ready, as predicted from earlier steps.

        The last bucket gets no hook: `start_rest` sends it, with the metadata.
        """
        self._remove_hooks()
        # One hook for each bucket is cheapest. It is enough on the CPU, which has no streams, until a prediction fails.
        self._all_hooked = bool(self._most) or not all(parameter.is_cpu for parameter in self.trained)
        self._most |= Counter(map(id, self._order))
        last = {id(parameter): place for place, parameter in enumerate(self._order)}
        self._expected, self._planned = [], True
        for number, bucket in enumerate(self.buckets[:-1]):
            final = max(bucket.parameters, key=lambda parameter: last.get(id(parameter), -1))
            hooked = bucket.parameters if self._all_hooked else [final]
            self._expected.append({id(each): self._most[id(each)] for each in hooked if id(each) in self._most})
            self._hooks += [GradientHook(each, partial(_hook, weakref.ref(self), number)) for each in hooked]

    def _accumulated(self, number: int, parameter: Tensor) -> None:
        """Counts an accumulation into the gradient of `parameter`, and starts the all-reduce of the completed buckets.

        The parameter's gradient hook calls this. `number` is the index of its bucket.
        """
        with self._lock:
            self._late |= number < self._next
            if (step := self.step) is None:
                return
            self._order.append(parameter)
            self.buckets[number].note_stream(parameter)
            left, key = self._left[number], id(parameter)
            times = left.pop(key, 0)
            if times > 1:
                left[key] = times - 1
            elif times == 0:
                self._planned = False
            elif not left:
                self._start_complete(step)

    def _start_complete(self, step: Step) -> None:
        """Starts the all-reduce of the buckets in order, up to the first whose gradients are not all computed.

        The first bucket starts only if the metadata will go in the last bucket (`steady`), `Options.overlap` is on,
        `step.whole()` knows the sum of the ranks' weights, and the model's structure is unchanged. A CollectiveError is
        kept in `failure`, since it must not be raised in the script's backward pass.
        """
        while self.steady and self._next < len(self._left) and not self._left[self._next]:
            if self._next == 0:
                self._sent = step.weight, step.whole()
                if not self._options.overlap or not self._sent[1] or not self._consistency.look()[0]:
                    return
            try:
                with self.buckets[self._next].watching():
                    self.buckets[self._next].look(self._sent[0])
                    self._start(*self._sent)
            except CollectiveError as error:
                self.failure, self.step = without_frames(error), None  # it must not be raised in the loop body
                return

    def _is_stale(self, row: Row) -> bool:
        """Whether the gradients that the hooks sent during the backward pass, or their scale, may have changed since.

        `row` is this rank's metadata, with its final `step.weight`. If an unexpected further backward pass may be the
        cause, the next step predicts anew when each bucket is complete. Any other change turns `Options.overlap` off.
        """
        started = self.buckets[: self._next]
        reweighted = bool(started) and self._sent != (row.weight, row.whole)
        if not reweighted and not self._late and not any(bucket.disturbed() for bucket in started):
            return False
        if not reweighted and (self._late or not self._all_hooked):
            self._planned = False  # a backward pass was the cause, or may have been
            return True
        sure = all(map(Bucket.detects_writes_exactly, started)) and not any(hook.traced for hook in self._hooks)
        if reweighted or sure:
            logger.warning(
                "the loop body changed gradients, or the weight of the step, after a backward pass: %s", _NO_OVERLAP
            )
        else:
            logger.info("gradients may change where no hook sees it: %s", _NO_OVERLAP)
        self._options.overlap = False
        self._remove_hooks()
        return True

    def _start(self, weight: float, whole: float) -> None:
        """Starts the all-reduce of the next bucket, with its gradients scaled by `weight / whole`.

        `weight` is this rank's weight in the average, and `whole` the expected sum of all ranks' weights. Call the
        bucket's `look` first, which records the gradients that this rank contributes.
        """
        self._options.on_bucket(self._next)
        bucket = self.buckets[self._next]
        self._next += 1
        bucket.start(self._group, weight / whole)

    def start_rest(self, row: Row, report: list[Number], moved: list[bool] | Tensor) -> None:
        """Starts the all-reduce of the buckets that no hook has sent, with this rank's metadata in the last one.

        Call it only if `steady` is true. Otherwise the metadata is exchanged first, and `all_reduce` is used.

        It sets `again` in the metadata, so that all ranks send their gradients again, if those that a hook has sent may
        have changed, or if this rank has gradients but does not know the sum of all ranks' `step.weight`. With `again`,
        or without gradients, the remaining buckets are sent as zeros.

        Args:
            row: This rank's metadata.
            report: This rank's encoded numbers of `Step.report`, padded to `Options.report_width`.
            moved: For each model buffer, whether this rank has changed it.
        """
        weight, whole, stale = row.weight, row.whole, self._is_stale(row)
        present = [flag for bucket in self.buckets for flag in bucket.look(weight)]
        some = any(present)
        row = row._replace(has_gradient=some, again=row.again or stale or (some and not whole))
        self._row = row
        assert self._attachment is not None
        known = [False] * len(moved) if isinstance(moved, Tensor) else moved
        self._attachment.write((*row, *report), [*present, *known, False])  # the last flag is for `finish`
        if isinstance(moved, Tensor):
            self._attachment.put_flags(len(present), moved)
        for number in range(self._next, len(self.buckets)):
            if some and not row.again:
                self._start(weight, whole)
            else:
                self._options.on_bucket(number)
                self.buckets[number].start_without(self._group)

    def finish(self, drain: Callable[[], None], *, check: bool) -> tuple[list[Row], list[Sequence[float]], list[bool]]:
        """Waits for the all-reduce of all buckets, and returns the metadata that came in the last one.

        That is each rank's `Row`, each rank's numbers of `Step.report`, and the flags: for each trained parameter
        whether any rank has a gradient, and then for each model buffer whether any rank has changed it.

        Args:
            drain: Waits for this rank's backward pass. It is called once all work of the GPU is queued.
            check: Whether to set `is_finite`, if the GPU can check the sums within this same wait.
        """
        assert self._attachment is not None
        tail = None
        if check and self._options.dtype is None and self._group.may_be_stale:
            # Not on the training's stream: if an abort stalls, that must stay free for a rollback or a last save.
            self._on_side = self._on_side or side_stream(self.buckets[-1].extra.device)
            with self._on_side():
                if self._group.order_stream():
                    norm = get_total_norm([bucket.flat_sums for bucket in self.buckets])
                    tail = self._attachment.followed_by(norm.isfinite())
        drain()
        if self._group.may_be_stale:
            self._group.finish_unconfirmed()  # an ordinary step needs no `confirm`, which costs a collective
        else:
            self._group.finish()
        with self._on_side() if self._on_side and tail is not None else nullcontext():
            numbers, flags = self._attachment.read(tail)
        self.is_finite = flags.pop() and tail is not None
        width = len(Row._fields)
        rows = [Row._make(each[:width]) for each in numbers]
        if self._group.may_be_stale and not (rows[self._group.index] == self._row and is_plain_update(rows)):
            self._group.confirm()
        return rows, [each[width:] for each in numbers], flags

    def all_reduce(self, weight: float, whole: float) -> None:
        """All-reduces all gradients, scaled by `weight / whole`, into the buckets, and waits for the result.

        `weight` is this rank's weight in the average, and `whole` the expected sum of all ranks' weights. This is for
        steps in which the metadata was exchanged beforehand (`steady` is false). A group of one rank only calls
        `on_bucket(0)`, and makes no buckets.
        """
        self.is_finite = False
        if self._group.size == 1:
            self._options.on_bucket(0)
            return
        if not self.buckets:
            self._make_buckets()
        for bucket in self.buckets:
            bucket.look(weight)
            self._start(weight, whole)
        self._group.finish()

    def give(self, flags: list[bool], *, copy: bool) -> None:
        """Sets each trained parameter's `.grad` to its all-reduced sum: a view of its bucket if possible, or a `copy`.

        `flags` says for each parameter in `trained` whether any rank had a gradient. If none had, `.grad` becomes None.
        Without buckets, as in a group of one rank, each `.grad` stays as it is, or all become None if no flag is true.
        """
        place = 0
        for bucket in self.buckets:
            (bucket.copy_out if copy else bucket.take)(flags[place : place + len(bucket)])
            place += len(bucket)
        if not self.buckets and not any(flags):
            for parameter in self.trained:
                parameter.grad = None


def _hook(reducer: weakref.ref[Reducer], number: int, parameter: Tensor) -> None:
    if (own := reducer()) is not None:
        own._accumulated(number, parameter)
