"""Gradient buckets: flat buffers in which the gradients of several parameters are all-reduced together."""

import operator
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import reduce
from itertools import compress
from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch.private import copy_each, is_copy_on_write, mark_copy_on_write, write_count
from coxless.errors import LoopRuleError
from coxless.training.group.direct_sum import DirectSum
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.group.streams import current_stream

BUCKET_BYTES = 25 << 20
"""The default size of a bucket, as in torch's DistributedDataParallel."""
_SMALL, _SMALL_ON_DEVICE = 8 << 10, 1 << 20
"""If a bucket's tensors have fewer elements than this on average, one batched copy beats scaling each by itself."""
_ANY = (torch.float32, torch.bfloat16, torch.float16, torch.float64)
"""The dtypes that a gradient may have if `grad_dtype` is None."""


class Bucket:
    """A flat buffer for all-reducing the gradients of some parameters, with space for a few extra numbers.

    Until `take`, each parameter keeps this rank's local gradient. So the loop body never reads a partial sum, and the
    gradients can be sent again. After `take`, a gradient is a view of the buffer, if dtype and strides match. The
    buffer is row-major, so the ranks need not agree on a memory layout.
    """

    def __init__(
        self,
        parameters: Sequence[Tensor],
        *,
        like: Tensor,
        dtype: torch.dtype | None = None,
        extra: int = 0,
        lend: Callable[[int, torch.dtype, torch.device], Tensor] | None = None,
    ) -> None:
        """Allocate a flat buffer in which the gradients of `parameters` are all-reduced together.

        Args:
            parameters: All with one `grad_dtype`, on one device.
            like: One of them, or else a tensor with the dtype and the device of the buffer.
            dtype: The dtype in which the gradients are sent, if it is not their own. Complex gradients keep theirs.
            extra: The number of additional elements at the end of the buffer, for metadata.
            lend: Allocates the buffer, given its length, dtype and device. By default torch does.
        """
        self.parameters = list(parameters)
        sizes = [parameter.numel() for parameter in parameters]
        self._dtype = gradient_dtype(like)
        flags = 0 if self._dtype is not None else len(sizes) * len(_ANY)
        dtype, length, device = bucket_dtype(like, dtype), sum(sizes) + flags + extra, like.device
        self._flat = torch.empty(length, dtype=dtype, device=device) if lend is None else lend(length, dtype, device)
        self._wider = self._dtype is None or dtype.itemsize > self._dtype.itemsize
        self.flat_sums, kinds, self.extra = torch.split(self._flat, [sum(sizes), flags, extra])
        # Without a `grad_dtype`, a rank that lacks a gradient learns its dtype from the others: a flag for each.
        self._kinds = kinds.view(len(sizes), len(_ANY)) if flags else None
        self.extra.zero_()  # the rest is written whenever the bucket is sent
        parts = torch.split(self.flat_sums, sizes)
        small = _SMALL if like.is_cpu else _SMALL_ON_DEVICE
        self._small = sum(sizes) < small * len(sizes) and (self._wider or dtype == self._dtype)
        # The stride of a dimension of size 1 is free, and `with_strides_of` would make a copy for it.
        self._views = [
            part.as_strided(p.shape, p.stride()) if p.is_contiguous() else part.view(p.shape)
            for part, p in zip(parts, parameters, strict=True)
        ]
        self._is_viewed = False  # whether a `.grad` has ever been a view of the buffer
        self._is_freed = False
        self._present: list[bool] = []
        self._sent: list[tuple[Tensor | None, int]] = []  # each gradient that `watching` has seen, and its version
        self._marked = True  # whether all gradients in `_sent` could be made copy-on-write
        self._streams: dict[int, Any] = {}  # by the id of a parameter, the stream that has accumulated its gradient
        self._direct: DirectSum | None = None
        self.started = False

    def __len__(self) -> int:
        """The number of parameters."""
        return len(self.parameters)

    def look(self, weight: float) -> list[bool]:
        """Records and returns, for each parameter, whether this rank contributes a gradient to the all-reduce.

        `weight` is this rank's weight in the gradient average: with 0 it contributes none. Once the all-reduce has
        started, this returns the recorded answer. Raises TypeError for a sparse gradient.
        """
        if not self.started:
            self._present = [has_gradient(parameter, weight) for parameter in self.parameters]
        return self._present

    @torch.no_grad()  # type: ignore[untyped-decorator]  # torch's types are not followed
    def start(self, group: EpochGroup, scale: float) -> None:
        """Copies the gradients, multiplied by `scale`, into the buffer, and starts its asynchronous all-reduce.

        Call `look` first, which records the gradients that this rank contributes. The others are sent as zeros.
        """
        # Scaled before the sum, which keeps half precision from overflowing.
        if self._small and all(self._present):
            copy_each(self._views, [parameter.grad for parameter in self.parameters])
            torch.mul(self.flat_sums, scale, out=self.flat_sums)
        else:
            for parameter, view, present in zip(self.parameters, self._views, self._present, strict=True):
                if present and self._wider:
                    view.copy_(parameter.grad).mul_(scale)
                elif present:
                    torch.mul(parameter.grad, scale, out=view)
                else:
                    view.zero_()
        if self._kinds is not None:
            self._kinds.zero_()
            for parameter, row in compress(zip(self.parameters, self._kinds, strict=True), self._present):
                row[_ANY.index(parameter.grad.dtype)].fill_(1)
        self.started = True
        self._send(group)

    @torch.no_grad()  # type: ignore[untyped-decorator]  # torch's types are not followed
    def start_without(self, group: EpochGroup) -> None:
        """Starts the asynchronous all-reduce with zeros in place of this rank's gradients, which stay untouched."""
        self.flat_sums.zero_()
        if self._kinds is not None:
            self._kinds.zero_()
        self._send(group)

    def _dtypes(self) -> list[torch.dtype]:
        """Returns the dtype of each parameter's mean. Without a `grad_dtype`, that which holds all ranks' gradients."""
        if self._kinds is None:
            return [self._dtype] * len(self.parameters)
        return [reduce(torch.promote_types, [*compress(_ANY, row)] or _ANY[:1]) for row in self._kinds.tolist()]

    def use_direct_sum(self, group: EpochGroup) -> None:
        """Switches this bucket from Gloo's ring to a one-round all-reduce, if `group.direct_sum` offers one for it.

        That is faster, but needs more memory. It sends nothing yet. All ranks must call it, so that collectives match.
        """
        self._direct = group.direct_sum(self._flat)

    def _send(self, group: EpochGroup) -> None:
        if self._direct is None:
            group.start_all_reduce(self._flat)
        else:
            group.start_direct(self._direct)

    def note_stream(self, parameter: Tensor) -> None:
        """Records the current GPU stream as the one that computes the gradient of `parameter`.

        Call it in the parameter's gradient hook, which autograd runs on that stream.
        """
        if not parameter.is_cpu:
            self._streams[id(parameter)] = current_stream(parameter.device)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """A context to put around `start` during a backward pass, so that `disturbed` detects later gradient writes.

        On entry it records the gradients' version counters, and makes the current GPU stream wait for the streams that
        have computed them. On exit it makes the gradients copy-on-write.
        """
        gradients = [parameter.grad for parameter in self.parameters]
        # Note the versions before the gradients are read, since another thread may accumulate meanwhile.
        self._sent = [(gradient, -1 if gradient is None else write_count(gradient)) for gradient in gradients]
        current: Any = current_stream(self._flat.device) if self._streams else None
        others = {key: stream for key, stream in self._streams.items() if stream != current}
        for stream in set(others.values()):
            current.wait_stream(stream)
        yield
        pairs = zip(self.parameters, gradients, strict=True)
        marks = [_mark(each, others.get(id(own)) if others else None) for own, each in pairs if each is not None]
        self._marked = all(marks)

    def disturbed(self) -> bool:
        """Whether a gradient may have been replaced or written since `start` sent it. Needs `watching` around that."""
        return any(
            parameter.grad is not sent or (sent is not None and _written(sent, version))
            for parameter, (sent, version) in zip(self.parameters, self._sent, strict=True)
        )

    def detects_writes_exactly(self) -> bool:
        """Whether `disturbed`, the check for gradients that changed after they were sent, gives no false alarms.

        It gives some if a gradient cannot be made copy-on-write, or shares its storage, as for stacked weights.
        """
        sent = [gradient for gradient, _ in self._sent if gradient is not None]
        return self._marked and all(gradient.nbytes == gradient.untyped_storage().nbytes() for gradient in sent)

    def take(self, flags: Iterable[bool]) -> None:
        """Sets each parameter's `.grad` to its all-reduced sum, a view of the buffer if possible; resets the bucket.

        `flags` says for each parameter whether any rank had a gradient. If none had, `.grad` becomes None.
        """
        self.reset()
        self._is_viewed = True
        # One at a time, so that each replaced gradient is freed before the next is converted.
        sums = (
            self._views if self._flat.dtype == self._dtype else map(Tensor.to, self._views, self._dtypes(), strict=True)
        )
        for parameter, gradient, flag in zip(self.parameters, sums, flags, strict=True):
            parameter.grad = with_strides_of(parameter, gradient) if flag else None

    def copy_out(self, flags: Sequence[bool]) -> None:
        """Copies each all-reduced sum into its parameter's `.grad`, and resets the bucket. The buffer keeps the sums.

        `flags` says for each parameter whether any rank had a gradient. If none had, `.grad` becomes None.
        """
        self.reset()
        gradients = []
        for parameter, dtype, flag in zip(self.parameters, self._dtypes(), flags, strict=True):
            own = parameter.grad
            if not flag:
                parameter.grad = None
                continue
            fits = own is not None and not (own.is_sparse or own.requires_grad) and own.dtype == dtype
            if not fits or own.stride() != parameter.stride():
                own = parameter.grad = torch.empty_like(parameter, dtype=dtype)
            gradients.append(own)
        if gradients:
            copy_each(gradients, list(compress(self._views, flags)))

    def sums(self) -> list[Tensor]:
        """Returns each parameter's all-reduced sum, in its dtype and strides; a view of the buffer if possible."""
        sums = map(Tensor.to, self._views, self._dtypes(), strict=True)
        return list(map(with_strides_of, self.parameters, sums, strict=True))

    def gradients(self) -> list[Tensor | None]:
        """Returns each parameter's `.grad`; if all are views of the buffer, a list of one flat tensor spanning them."""
        gradients = [parameter.grad for parameter in self.parameters]
        return [self.flat_sums] if all(map(operator.is_, gradients, self._views, strict=False)) else gradients

    def free(self) -> None:
        """Frees a GPU's buffer until `reclaim`, unless the script may hold a view of it. No collective may use it."""
        if self._flat.is_cuda and not self._is_viewed:
            self._is_freed = True
            self._flat.untyped_storage().resize_(0)

    def reclaim(self) -> None:
        """Readies the buffer for the next all-reduce: allocates it after `free`, and clones gradients that view it."""
        if self._is_freed:
            self._flat.untyped_storage().resize_(self._flat.nbytes)
            self._is_freed = False
        for parameter, view in zip(self.parameters, self._views, strict=True) if self._is_viewed else ():
            if parameter.grad is view:
                parameter.grad = view.clone()

    def reset(self) -> None:
        """Marks the bucket as not started, ready for the next all-reduce."""
        self.started, self._sent, self._streams = False, [], {}

    @torch.no_grad()  # type: ignore[untyped-decorator]  # torch's types are not followed
    def scale(self, assumed: float, total: float) -> None:
        """Multiplies the whole buffer, with its `extra` elements, by `assumed / total`.

        The gradients were divided by `assumed`, a prediction of the sum of the ranks' `step.weight`. This corrects them
        to the actual sum, `total`.
        """
        self._flat.mul_(assumed / total)


def gradient_dtype(parameter: Tensor) -> torch.dtype | None:
    """Returns the dtype of a parameter's gradient, or None if it may have any real one."""
    dtype = parameter.grad_dtype if parameter.is_leaf else parameter.dtype
    return dtype if dtype is not None or parameter.is_floating_point() else parameter.dtype


def bucket_dtype(like: Tensor, dtype: torch.dtype | None) -> torch.dtype:
    """Returns the dtype in which to all-reduce the gradient of `like`: `dtype`, or its own if None or it is complex."""
    if dtype is not None and like.is_floating_point():
        return dtype
    return gradient_dtype(like) or torch.promote_types(like.dtype, torch.float32)


def _mark(gradient: Tensor, stream: Any) -> bool:
    """Make the storage of a gradient copy-on-write, and return whether that has worked.

    This reveals a write through `.data` or numpy, which ends copy-on-write but leaves the version counter as it is.

    `stream` is the gradient's GPU stream, or None for the current one. torch 2.16 makes a tensor copy-on-write only on
    its own stream.
    """
    try:
        if stream is None:
            mark_copy_on_write(gradient)
        else:
            with getattr(torch, gradient.device.type).stream(stream):
                mark_copy_on_write(gradient)
    except RuntimeError:  # such as shared memory, which then counts as written
        return False
    return is_copy_on_write(gradient)


def _written(gradient: Tensor, version: int) -> bool:
    """Whether a gradient that was made copy-on-write may have been written since its version counter was `version`."""
    return write_count(gradient) != version or not is_copy_on_write(gradient)


def with_strides_of(parameter: Tensor, tensor: Tensor) -> Tensor:
    """Returns `tensor` with the strides of `parameter`, as a copy if they differ. Fused optimizers need that layout."""
    if tensor.stride() == parameter.stride():
        return tensor
    return torch.empty_like(parameter, dtype=tensor.dtype, device=tensor.device).copy_(tensor)


def has_gradient(parameter: Tensor, weight: float) -> bool:
    """Whether this rank contributes a gradient of `parameter`: it has one, and its `weight` in the average is not 0.

    Raises TypeError for a sparse gradient.
    """
    gradient = parameter.grad
    if gradient is None or weight == 0:
        return False
    if gradient.layout is not torch.strided:
        raise TypeError(
            f"the gradient of a parameter of shape {tuple(parameter.shape)} is sparse, and the ranks average whole "
            "ones: make its nn.Embedding with sparse=False"
        )
    if gradient.dtype is torch.float64 and parameter.dtype is not torch.float64 and gradient_dtype(parameter) is None:
        raise LoopRuleError(
            f"a {parameter.dtype} parameter of shape {tuple(parameter.shape)} has a float64 gradient, and with "
            "grad_dtype None the ranks average in float32: set its grad_dtype to torch.float64"
        )
    return True


def buckets(tensors: Sequence[Tensor], limit: int) -> Iterator[list[Tensor]]:
    """Groups consecutive tensors of one dtype, `grad_dtype` and device into lists of at most `limit` bytes.

    A tensor that is larger than `limit` gets a list of its own.
    """
    bucket: list[Tensor] = []
    size, last = 0, None
    for tensor in tensors:
        bytes_, kind = tensor.numel() * tensor.element_size(), (tensor.dtype, gradient_dtype(tensor), tensor.device)
        if bucket and (size + bytes_ > limit or kind != last):
            yield bucket
            bucket, size = [], 0
        bucket.append(tensor)
        size, last = size + bytes_, kind
    if bucket:
        yield bucket
