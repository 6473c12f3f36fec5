"""Buckets: gradients that are averaged in one collective, and that stay where the collective has left them."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import compress
from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch.private import copy_each, is_copy_on_write, mark_copy_on_write, write_count
from coxless.training.group.direct_sum import DirectSum
from coxless.training.group.epoch_group import EpochGroup

BUCKET_BYTES = 25 << 20
"""As in torch's DistributedDataParallel."""
_SMALL = 8192
"""Elements: where tensors are smaller on average, one call for all is faster than one pass less over the memory."""


class Bucket:
    """Some parameters, and room in one piece for their gradients and a few more numbers.

    Until `take`, each parameter keeps this rank's own gradient. So a loop body that reads a gradient never sees a sum
    that is still on its way, and nothing is lost when the gradients have to be sent again. From `take` on the gradient
    is a view of that room, if both have the same type and strides. The room is row-major, so that the participants need
    not agree on a memory layout.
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
        """Make the room.

        Args:
            parameters: Of one type, on one device.
            like: Whose type and device the room has.
            dtype: Another type for the room, unless the numbers are complex.
            extra: How many more numbers there is room for.
            lend: Returns a flat tensor of this length, type and device, with any content. None: a new one is made.
        """
        self.parameters = list(parameters)
        sizes = [parameter.numel() for parameter in parameters]
        dtype, length = room_dtype(like, dtype), sum(sizes) + extra
        self._room = like.detach().new_empty(length, dtype=dtype) if lend is None else lend(length, dtype, like.device)
        self._dtype = like.dtype
        self._wider = dtype.itemsize > like.dtype.itemsize
        self._sums, self.extra = torch.split(self._room, [sum(sizes), extra])
        self.extra.zero_()  # the rest is written whenever the bucket is sent
        parts = torch.split(self._sums, sizes)
        self._small = sum(sizes) < _SMALL * len(sizes) and dtype.itemsize >= like.dtype.itemsize
        self._views = [part.view(p.shape) for part, p in zip(parts, parameters, strict=True)]
        self._present: list[bool] = []
        self._sent: list[tuple[Tensor | None, int]] = []  # each gradient that `watching` has seen, and its version
        self._marked = True  # whether all of them could be made copy-on-write
        self._streams: dict[int, Any] = {}  # by the id of a parameter, the stream that has accumulated its gradient
        self._direct: DirectSum | None = None
        self.started = False

    def __len__(self) -> int:
        """The number of parameters."""
        return len(self.parameters)

    def look(self, weight: float) -> list[bool]:
        """Whether this participant has a gradient of each parameter.

        Raises TypeError for one that cannot be averaged.
        """
        if not self.started:
            self._present = [has_gradient(parameter, weight) for parameter in self.parameters]
        return self._present

    @torch.no_grad()  # type: ignore[untyped-decorator]  # torch's types are not followed
    def start(self, group: EpochGroup, scale: float) -> None:
        """Begins to sum the gradients that `look` has found, each times `scale`, over the participants."""
        # Scaled before the sum, which keeps half precision from overflowing.
        if self._small and all(self._present):
            copy_each(self._views, [parameter.grad for parameter in self.parameters])
            torch.mul(self._sums, scale, out=self._sums)
        else:
            for parameter, view, present in zip(self.parameters, self._views, self._present, strict=True):
                if present and self._wider:
                    view.copy_(parameter.grad).mul_(scale)
                elif present:
                    torch.mul(parameter.grad, scale, out=view)
                else:
                    view.zero_()
        self.started = True
        self._send(group)

    @torch.no_grad()  # type: ignore[untyped-decorator]  # torch's types are not followed
    def start_without(self, group: EpochGroup) -> None:
        """Takes part with nothing, and leaves the gradients alone."""
        for view in self._views:
            view.zero_()
        self._send(group)

    def sum_directly(self, group: EpochGroup) -> None:
        """Takes the quickest way from now on, which needs more memory. All participants have to call this."""
        self._direct = group.direct_sum(self._room)

    def _send(self, group: EpochGroup) -> None:
        if self._direct is None:
            group.start_all_reduce(self._room)
        else:
            group.start_direct(self._direct)

    def note_stream(self, parameter: Tensor) -> None:
        """Notes the stream of a gradient. Call it in the parameter's hook, which autograd runs on that stream."""
        if not parameter.is_cpu:
            self._streams[id(parameter)] = _current_stream(parameter.device)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Within it the gradients can be read, although backward passes go on. `disturbed` tells of later changes."""
        gradients = [parameter.grad for parameter in self.parameters]
        # Before they are read: another thread may accumulate meanwhile.
        self._sent = [(gradient, -1 if gradient is None else write_count(gradient)) for gradient in gradients]
        current: Any = _current_stream(self._room.device) if self._streams else None
        others = {key: stream for key, stream in self._streams.items() if stream != current}
        for stream in set(others.values()):
            current.wait_stream(stream)
        yield
        pairs = zip(self.parameters, gradients, strict=True)
        marks = [_mark(gradient, others.get(id(parameter))) for parameter, gradient in pairs if gradient is not None]
        self._marked = all(marks)

    def disturbed(self) -> bool:
        """Whether a gradient has changed since `watching`."""
        return any(
            parameter.grad is not sent or (sent is not None and _written(sent, version))
            for parameter, (sent, version) in zip(self.parameters, self._sent, strict=True)
        )

    def disturbed_only_by_writes(self) -> bool:
        """Whether `disturbed` has no false alarms. The gradients of stacked weights share a storage, and a version."""
        sent = [gradient for gradient, _ in self._sent if gradient is not None]
        return self._marked and all(gradient.nbytes == gradient.untyped_storage().nbytes() for gradient in sent)

    def take(self, flags: Iterable[bool]) -> None:
        """Gives each parameter with a flag the sum as its gradient, and the others none."""
        self.reset()
        # One after the other: with each that comes, the memory of an own gradient is free.
        sums = self._views if self._room.dtype == self._dtype else (view.to(self._dtype) for view in self._views)
        for parameter, gradient, flag in zip(self.parameters, sums, flags, strict=True):
            parameter.grad = with_strides_of(parameter, gradient) if flag else None

    def copy_out(self, flags: Sequence[bool]) -> None:
        """As `take`, but copies the sums into the parameters' own gradients. The room keeps them."""
        self.reset()
        for parameter, flag in zip(self.parameters, flags, strict=True):
            own = parameter.grad
            if not flag:
                parameter.grad = None
            elif own is None or own.is_sparse or own.requires_grad or own.stride() != parameter.stride():
                parameter.grad = torch.empty_like(parameter)
        if any(flags):
            gradients = [parameter.grad for parameter in compress(self.parameters, flags)]
            copy_each(gradients, list(compress(self._views, flags)))

    def sums(self) -> list[Tensor]:
        """The sum for each parameter, in its type and strides. A view of the room where that is possible."""
        return [with_strides_of(p, view.to(self._dtype)) for p, view in zip(self.parameters, self._views, strict=True)]

    def gradients(self) -> list[Tensor | None]:
        """The gradients that the parameters have now: as one tensor, if all are views of the room."""
        gradients = [parameter.grad for parameter in self.parameters]
        return [self._sums] if all(map(operator.is_, gradients, self._views)) else gradients

    def reclaim(self) -> None:
        """Moves gradients that were not dropped since `take` out of the room, where the next sum would replace them."""
        for parameter, view in zip(self.parameters, self._views, strict=True):
            if parameter.grad is view:
                parameter.grad = view.clone()

    def reset(self) -> None:
        """Forgets what was sent."""
        self.started, self._sent, self._streams = False, [], {}

    @torch.no_grad()  # type: ignore[untyped-decorator]  # torch's types are not followed
    def scale(self, assumed: float, total: float) -> None:
        """Corrects the sums, where the weights come to another total than was assumed."""
        self._room.mul_(assumed / total)


def room_dtype(like: Tensor, dtype: torch.dtype | None) -> torch.dtype:
    """The type in which gradients such as this tensor are sent, where `dtype` is asked for."""
    return dtype if dtype is not None and like.is_floating_point() else like.dtype


def _current_stream(device: torch.device) -> Any:
    """This thread's stream on a device, or None if that has no streams."""
    current_stream = getattr(getattr(torch, device.type, None), "current_stream", None)
    return None if current_stream is None else current_stream(device)


def _mark(gradient: Tensor, stream: Any) -> bool:
    """Make the storage of a gradient copy-on-write, and return whether that has worked.

    A write through `.data` or numpy leaves the version as it is, but ends that state.

    stream: the gradient's, unless it is the current one. torch 2.16 marks a tensor only on its own stream.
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
    """Whether a gradient may have changed since it had this version, and was marked."""
    return write_count(gradient) != version or not is_copy_on_write(gradient)


def with_strides_of(parameter: Tensor, tensor: Tensor) -> Tensor:
    """The tensor, or a copy of it, in the memory layout of a parameter. Fused optimizers rely on that layout."""
    if tensor.stride() == parameter.stride():
        return tensor
    return torch.empty_like(parameter, dtype=tensor.dtype, device=tensor.device).copy_(tensor)


def has_gradient(parameter: Tensor, weight: float) -> bool:
    """Whether a participant of this weight has a gradient with samples behind it.

    Raises TypeError for one that cannot be averaged.
    """
    gradient = parameter.grad
    if gradient is None or weight == 0:
        return False
    if gradient.layout is not torch.strided:
        raise TypeError(
            f"the gradient of a parameter of shape {tuple(parameter.shape)} is sparse, and the ranks average whole "
            "ones: make its nn.Embedding with sparse=False"
        )
    return True


def buckets(tensors: Sequence[Tensor], limit: int) -> Iterator[list[Tensor]]:
    """Consecutive tensors of one type and device, together at most `limit` bytes (or a single one that is larger)."""
    bucket: list[Tensor] = []
    size = 0
    for tensor in tensors:
        bytes_ = tensor.numel() * tensor.element_size()
        if bucket and (size + bytes_ > limit or tensor.dtype != bucket[0].dtype or tensor.device != bucket[0].device):
            yield bucket
            bucket, size = [], 0
        bucket.append(tensor)
        size += bytes_
    if bucket:
        yield bucket
