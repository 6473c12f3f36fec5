"""The all-gathers of a loop body: `Step.all_gather`, which is differentiable, and `Step.all_gather_object`.

The update minimizes sum(w·L) / sum(w), with each rank's loss L and weight w. So the backward pass all-reduces w·dL for
the gathered tensor. Each rank takes its own rows of that, divided by its w, which the gradient average multiplies in.
"""

import math
import struct
import weakref
import zlib
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor

from coxless._internal.trees.bits import memory_of, tensor_from
from coxless._internal.trees.packing import tensors_of, unpack
from coxless.errors import StateMismatchError
from coxless.training.driver.participants import Participants, sum_of
from coxless.training.group.agreement import exchange_rows
from coxless.training.group.gradients import checked_weight
from coxless.training.step import Step

_HEAD = struct.Struct("<64I")
"""The first bytes of an object travel with its length, as these numbers. So a small one needs no second round."""


@dataclass
class Gathers:
    """The all-gathers of one attempt at an update."""

    step: Step
    participants: Participants
    rank: int | None
    """This process's global rank; None if it has no part of the batch."""
    collective: Callable[[str, Callable[[], Any]], Any]
    """Runs a function as a named collective of the loop body, and returns its result."""
    weights: set[float] = field(default_factory=set)
    """The values of `step.weight` that the backward passes have used."""

    def gather(self, tensor: Tensor) -> Tensor:
        """Concatenates the tensors of all ranks along dimension 0, differentiably. See `Step.all_gather`."""
        if not isinstance(tensor, Tensor) or not tensor.dim():
            told = "a tensor without dimensions" if isinstance(tensor, Tensor) else f"a {type(tensor).__name__}"
            raise ValueError(f"step.all_gather() got {told}: give a tensor with one row for each sample")
        perform = partial(_gather_rows, self.participants, tensor, counts=self.rank is not None)
        starts, whole = self.collective("step.all_gather()", perform)
        rows = None if self.rank is None else slice(starts[self.rank], starts[self.rank] + len(tensor))
        # The traceback of a failed attempt holds the graph, and Python frees no cycle that passes through a graph.
        backward = partial(Gathers._own_gradient, weakref.proxy(self), rows, tensor.shape)
        result: Tensor = _Gathered.apply(tensor, whole, backward)
        return result

    def _own_gradient(self, rows: slice | None, shape: torch.Size, gradient: Tensor) -> Tensor:
        """All-reduces the gradient of a gathered tensor, and returns that of this rank's input, which has `shape`.

        `rows` locates that input in the gathered tensor. It is None if this rank has no part of the batch, and the
        result is then zero. Raises RuntimeError if `step.weight` is 0 although those rows have a gradient.
        """
        weight = 0.0 if rows is None else checked_weight(self.step.weight)
        self.weights.add(weight)
        weighted = gradient.to(torch.promote_types(gradient.dtype, torch.float32)) * weight  # half would overflow
        perform = partial(sum_of, self.participants, weighted, counts=weight > 0)
        total = self.collective("the backward pass of step.all_gather()", perform)
        if rows is not None and weight > 0:
            return (total[rows] / weight).to(gradient)
        if rows is not None and total[rows].any():
            raise RuntimeError(
                "step.weight is 0 on a rank whose rows of step.all_gather() have a gradient, which would be lost: "
                "give this rank a weight above 0, or no rows"
            )
        return gradient.new_zeros(shape)


def _gather_rows(participants: Participants, tensor: Tensor, *, counts: bool) -> tuple[dict[int, int], Tensor]:
    """All-gather `tensor` along dimension 0. Return ({global rank: index of its first row}, the gathered tensor).

    If `counts` is false, this rank contributes no rows.

    Raises:
        StateMismatchError: The ranks' tensors differ in dtype, in the shape of a row, or in `requires_grad`.
        CollectiveError: A rank is gone.
    """
    group, kind = participants.group, f"{tensor.dtype} with rows of shape {tuple(tensor.shape[1:])}"
    is_trained = tensor.requires_grad and torch.is_grad_enabled()
    own = [len(tensor) if counts else 0, zlib.crc32(kind.encode()), is_trained]
    table, _ = exchange_rows(group, own, device=participants.device)
    if len({tuple(row[1:]) for row in table}) > 1:
        raise StateMismatchError(
            f"step.all_gather() got {kind}, with requires_grad={is_trained}, and another rank gave something else. "
            "The tensors of the ranks may differ only in their length"
        )
    lengths = [int(row[0]) for row in table]
    starts = {row.rank: sum(lengths[:index]) for index, row in enumerate(participants.rows)}
    # An all-reduce, since a backend need not have an all-gather. Each element is added to zeros, which is exact.
    dtype = torch.uint8 if tensor.dtype is torch.bool else tensor.dtype
    whole = torch.zeros(sum(lengths), *tensor.shape[1:], dtype=dtype, device=participants.device)
    if counts:
        whole.narrow(0, sum(lengths[: group.index]), len(tensor)).copy_(tensor.detach())
    group.all_reduce(whole)
    return starts, whole.to(tensor.dtype)


def gather_objects(participants: Participants, shape: str, tensors: list[Tensor], roster: Container[int]) -> list[Any]:
    """All-gather a tree that `pack` has split, and return the trees of the ranks in `roster`."""
    own, group = b"".join([shape.encode(), b"\0", *map(memory_of, tensors)]), participants.group
    head = _HEAD.unpack(own[: _HEAD.size].ljust(_HEAD.size, b"\0"))
    table, _ = exchange_rows(group, [len(own), *head], device=participants.device)
    parts = [_HEAD.pack(*map(int, head))[: int(length)] for length, *head in table]
    rests = [int(length) - len(part) for (length, *_), part in zip(table, parts, strict=True)]
    if any(rests):
        whole = torch.zeros(sum(rests), dtype=torch.uint8, device=participants.device)
        if rests[group.index]:
            whole.split(rests)[group.index].copy_(tensor_from(own[_HEAD.size :]))
        group.all_reduce(whole)
        parts = [part + bytes(memory_of(rest)) for part, rest in zip(parts, whole.cpu().split(rests), strict=True)]
    return [_tree_from(part) for row, part in zip(participants.rows, parts, strict=True) if row.rank in roster]


def _tree_from(data: bytes) -> Any:
    start = data.index(0) + 1
    shape, tensors = data[: start - 1].decode(), []
    for dtype, sizes in tensors_of(shape):
        end = start + math.prod(sizes) * dtype.itemsize
        flat = tensor_from(data[start:end]).view(dtype) if end > start else torch.empty(0, dtype=dtype)
        tensors.append(flat.view(sizes))
        start = end
    return unpack(shape, tensors)


class _Gathered(torch.autograd.Function):  # type: ignore[misc]  # torch's types are not followed
    """The autograd node that connects the gathered tensor to this rank's input."""

    @staticmethod
    def forward(context: Any, own: Tensor, whole: Tensor, backward: Callable[[Tensor], Tensor]) -> Tensor:
        """Return a copy of the gathered tensor `whole`, on the device of this rank's input `own`.

        `backward` maps the gradient of the result to that of `own`.
        """
        context.own_gradient = backward
        return whole.to(own.device, copy=True)

    @staticmethod
    @torch.autograd.function.once_differentiable  # type: ignore[untyped-decorator]
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        """Return the gradient of this rank's input, given that of the gathered tensor; None for the other inputs."""
        return context.own_gradient(gradient), None, None
