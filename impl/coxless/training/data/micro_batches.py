"""Cuts a batch into micro-batches, whose gradients add up to that of the batch."""

import copy
import math
from collections import UserDict
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch.private import tree_map


class MicroBatches:
    """A batch cut into micro-batches, each with its weight in the gradient.

    While the caller has a piece from `scaled`, the gradients are scaled by its share of the weight. So a backward pass
    on the mean loss of each piece accumulates the gradient of the mean loss of the batch.
    """

    def __init__(self, batch: Any, max_samples: int, weight: Callable[[Any], Any] | None = None) -> None:
        """Cuts the batch along dimension 0 into the fewest micro-batches, as even as possible.

        Args:
            batch: A tensor, or tuples, lists and mappings of tensors. Arrays are cut like tensors, and so are lists of
                strings or numbers that are as long as the batch. Any other value is passed uncut in every piece. A
                batch of None has no pieces.
            max_samples: The most samples in a piece.
            weight: Returns a piece's weight in the gradient; with None that is its number of samples. Pieces of weight
                0 are dropped.

        Raises:
            TypeError: `max_samples` is not an int, or the batch has nothing that can be cut.
            ValueError: `max_samples` is below 1, or the tensors differ in length.
        """
        if isinstance(max_samples, bool) or not isinstance(max_samples, int):
            raise TypeError(f"max_samples is {max_samples!r}: it must be an int")
        if max_samples < 1:
            raise ValueError(f"max_samples is {max_samples}: a micro-batch has at least 1 sample")
        length = _length(batch)
        count = -(-length // max_samples)
        self._pieces: list[tuple[Any, float]] = []
        self.rows: list[int] = []
        """The number of samples in each piece that is no padding."""
        self.is_by_rows = weight is None
        self._filler = batch
        for number in range(count):
            rows = slice(number * length // count, (number + 1) * length // count)
            piece = batch if count == 1 else _map(partial(_cut, rows, length), batch)
            self._filler = piece
            if own := rows.stop - rows.start if weight is None else _weight_of(piece, weight):
                self._pieces.append((piece, own))
                self.rows.append(rows.stop - rows.start)
        self.weight = math.fsum(own for _, own in self._pieces)
        """The sum of the pieces' weights."""
        self.shares = [own / self.weight for _, own in self._pieces]
        """The fraction of `weight` in each piece."""
        self.share: float | None = None
        """That of the piece that the caller has now; None if it has none."""
        self.taken = 0
        """The number of pieces that the caller has got."""
        self.wants_gradients = False
        """Whether it has got one outside of `torch.no_grad()`."""
        self._hooks = ExitStack()

    def __len__(self) -> int:
        """The number of micro-batches."""
        return len(self.shares)

    def pad(self, count: int) -> None:
        """Appends repeats of the last micro-batch, with gradient weight 0, until there are `count` micro-batches."""
        self.shares += [0.0] * (count - len(self._pieces))
        self._pieces += [(self._filler, 0.0)] * (count - len(self._pieces))

    def close(self) -> None:
        """Ends the scaling, even if the caller still has the iterator, and lets go of the samples."""
        self._hooks.close()
        self._pieces, self._filler = [], None

    def scaled(self, parameters: Iterable[Tensor]) -> Generator[Any]:
        """Yields the micro-batches, and scales the gradients that reach `parameters` by each one's share of the weight.

        The scaling lasts until the caller asks for the next micro-batch, or closes or drops the iterator.
        """
        # A set, so that a tied parameter is scaled once.
        trained = {each for each in parameters if each.requires_grad} if len(self._pieces) > 1 else set()
        for (piece, _), share in zip(self._pieces, self.shares, strict=False):
            self.share, self.taken = share, self.taken + 1
            self.wants_gradients |= torch.is_grad_enabled()
            with self._hooks as hooks:
                hooks.callback(setattr, self, "share", None)
                for parameter in trained:
                    hooks.callback(parameter.register_hook(partial(_scaled, share)).remove)
                yield piece


class Pieces(Iterator[Any]):
    """The iterator of `Step.micro_batches`. Its length is the number of all its micro-batches."""

    def __init__(self, batch: MicroBatches, parameters: Iterable[Tensor]) -> None:
        self._length, self._pieces = len(batch), batch.scaled(parameters)
        self.close = self._pieces.close

    def __len__(self) -> int:
        return self._length

    def __next__(self) -> Any:
        return next(self._pieces)


def _weight_of(piece: Any, weight: Callable[[Any], Any]) -> float:
    if not callable(weight):
        raise TypeError(f"weight is {weight!r}: give a function that returns the weight of one micro-batch")
    own = weight(piece)
    try:
        number = float(own)
    except TypeError, ValueError, RuntimeError:
        number = math.nan
    if not (math.isfinite(number) and number >= 0):
        raise ValueError(f"the weight of a micro-batch is {own!r}: return one number of 0 or more, such as its tokens")
    return number


def _scaled(share: float, gradient: Tensor | None) -> Tensor | None:
    return None if gradient is None else torch.mul(gradient, share)


def _cut(rows: slice, length: int, leaf: Any) -> Any:
    return leaf[rows] if (_is_array(leaf) or _is_column(leaf)) and len(leaf) == length else leaf


def _length(batch: Any) -> int:
    leaves: list[Any] = []
    _map(lambda leaf: leaves.append(leaf) or leaf, batch)  # type: ignore[func-returns-value]
    lengths = {len(leaf) for leaf in filter(_is_array, leaves)} or {len(leaf) for leaf in filter(_is_column, leaves)}
    if len(lengths) > 1:
        raise ValueError(
            f"the parts of the batch have the lengths {sorted(lengths)}: to be cut into micro-batches, each must have "
            "one row per sample in dimension 0"
        )
    if not lengths and any(leaf is not None for leaf in leaves):
        raise TypeError(
            f"a {type(batch).__name__} cannot be cut into micro-batches: give a tensor with one row per sample, or a "
            "tuple, list or mapping of such"
        )
    return max(lengths, default=0)


def _is_array(node: Any) -> bool:
    return getattr(node, "ndim", 0) > 0


def _is_column(node: Any) -> bool:
    """Whether `node` is a list or tuple of strings or numbers, which is how `default_collate` batches strings."""
    return type(node) in (list, tuple) and all(isinstance(each, str | bytes | int | float) for each in node)


def _map(function: Callable[[Any], Any], batch: Any) -> Any:
    """Applies `function` to each leaf of `batch` like `tree_map`, but also within mappings that are no pytree nodes.

    A list or tuple of strings or numbers is one leaf.
    """

    def visit(leaf: Any) -> Any:
        if not isinstance(leaf, Mapping):
            return function(leaf)
        items = {key: _map(function, value) for key, value in leaf.items()}
        if not isinstance(leaf, dict | UserDict):
            return type(leaf)(items)  # type: ignore[call-arg]  # as in `default_collate`
        other = copy.copy(leaf)  # keeps its attributes, whatever its constructor takes
        other.update(items)
        return other

    return tree_map(visit, batch, is_leaf=_is_column)
