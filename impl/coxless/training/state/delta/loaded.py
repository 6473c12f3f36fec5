"""Checks that a state is unchanged by a round trip through `load_state_dict` and `state_dict`."""

import json
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from coxless._internal.trees import pieces
from coxless._internal.trees.packing import pack
from coxless._internal.trees.pieces import checksum, cut, identity
from coxless.training.state.delta.manifest import Path, outline

_HEAD_BYTES = 4 << 10


class Received:
    """A record of a part of a received state, made before it is loaded, to compare with afterwards.

    A tensor that was received in place is compared only by its first 4 KiB. That detects a load which changes it,
    without a second pass over all of the state.
    """

    def __init__(self, tree: object) -> None:
        self._nodes, self._tensors = _taken_apart(tree)
        self._heads = {path: _head(tensor) for path, tensor in self._tensors.items()}

    def equals(self, tree: object) -> bool:
        """Whether the nested state dict `tree` equals the received one that this object has recorded.

        Devices, strides and the order of dictionary keys do not count. A tensor that is the very memory of the received
        one is compared only by a checksum of its first 4 KiB, taken at construction.
        """
        nodes, tensors = _taken_apart(tree)
        return nodes == self._nodes and all(
            _head(own) == self._heads[path] and _same(own, self._tensors[path]) for path, own in tensors.items()
        )


def _taken_apart(tree: object) -> tuple[Mapping[Path, Any], Mapping[Path, Tensor]]:
    shape, tensors = pack(tree)
    nodes = list(outline(shape))
    paths = [path for path, node in nodes if type(node) is dict]
    return {path: json.dumps(node) for path, node in nodes}, dict(zip(paths, tensors, strict=True))


def _head(tensor: Tensor) -> int:
    first = next(cut(0, tensor.dtype, tensor.shape, _HEAD_BYTES), None)
    return 0 if first is None else checksum(tensor[first.place])


def _same(own: Tensor, came: Tensor) -> bool:
    if own.nbytes <= _HEAD_BYTES or identity(own) == identity(came):
        return True
    places = (piece.place for piece in cut(0, own.dtype, own.shape, pieces.PIECE_BYTES))
    return all(checksum(own[place]) == checksum(came[place]) for place in places)
