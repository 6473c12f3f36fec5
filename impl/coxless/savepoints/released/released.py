"""The newest whole checkpoint in a folder, as the trees that the old engine has saved."""

import json
import logging
import math
import os
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from coxless.errors import CheckpointError, StateMismatchError
from coxless.savepoints.released import shards
from coxless.storage.objects import Url, locate
from coxless.training.restart.checkpoints import Checkpoints

logger = logging.getLogger(__name__)

Tree = dict[str, Any]
_TRAINS = {"the training": "coxless.elastic"}
_AT_THE_TOP = ("model", "optimizer")
_RARE, _STEADY = "rare/", "steady "
_BUFFER_ALIGNMENT = 16


class Released:
    """One rank's view of a checkpoint. Its tensors lie on the CPU, and nothing may write them."""

    def __init__(self, state_of: Callable[[int], Tree], rank: int) -> None:
        """state_of: returns the content of the file that has a rank's shard."""
        self._state_of, state = state_of, state_of(rank)
        self._ranks: list[Tree] = state.get("ranks", [])
        self.position: int = state["position"]
        """The loop boundaries so far, in all elastic functions."""
        self.size: int = state.get("size", 0)
        """The number of ranks. 0: the function after `calls` had not come to a boundary, and begins anew."""
        self.shared = self.shared_of(rank)
        returned = [call[-1]["returned"] for call in state.get("calls", ())]
        if "final" in state and self.size:  # saved after a call whose model outlives it: its end has to run again
            returned.pop()
        self.calls: list[list[Any]] = [[each.get(rank, each[min(each)])] if each else [] for each in returned]
        """For each earlier elastic function, what it has returned to this rank; empty unless that was a plain value."""

    def shared_of(self, rank: int) -> Tree:
        """The state that all replicas had in common, with this rank's shard of it."""
        state = self._state_of(rank)
        return {name: state[name] if name in _AT_THE_TOP else each for name, each in state.get("shared", {}).items()}

    def private_of(self, rank: int) -> Any:
        """A rank's own state; None if there was no such rank."""
        if rank >= len(self._ranks):
            return None
        parts = self._ranks[rank]
        private = parts["private"]
        if rare := {name.removeprefix(_RARE): each for name, each in parts.items() if name.startswith(_RARE)}:
            private = private | {"rare": {name: each for name, each in rare.items() if not name.startswith(_STEADY)}}
        for name, part in rare.items():
            if name.startswith(_STEADY):
                private = _replaced(private, json.loads(name.removeprefix(_STEADY)), part)
        return private

    def buckets_of(self, rank: int) -> Tree:
        """The layout of DDP's buckets, as `Buckets.state_dict` returns it."""
        return dict(self._ranks[rank if rank < self.size else 0]["buckets"])

    def buffers_of(self, rank: int) -> dict[str, Tensor | None]:
        """A rank's buffers by name, without its `unsaved_buffers`."""
        private, shared = self.private_of(rank)["buffers"], self.shared_of(rank)["buffers"]
        if not private:
            return {}
        buffers: dict[str, Tensor | None] = dict.fromkeys(private["unset"])
        start = 0
        for name, kind, shape in json.loads(private["layout"]):
            dtype = getattr(torch, kind)
            size = math.prod(shape) * dtype.itemsize
            buffers[name] = private["bytes"][start : start + size].view(dtype).view(shape)
            start += -(-size // _BUFFER_ALIGNMENT) * _BUFFER_ALIGNMENT
        saved = private["constants"].keys() - self.unsaved_buffers(rank).keys()
        return buffers | {name: each for name, each in shared["constants"].items() if name in saved}

    def unsaved_buffers(self, rank: int) -> dict[str, str]:
        """The digests of a rank's large constant buffers that differ from those of the rank which wrote the file."""
        own = self.private_of(rank)["buffers"].get("constants", {})
        saved = self.shared_of(rank)["buffers"].get("fallback", {}).get("constants", {})
        return {name: digest for name, digest in own.items() if saved.get(name) != digest}


def open_released(folder: str | os.PathLike[str] | Url, rank: int) -> Released:
    """Read the newest checkpoint that is undamaged, and has no NaN if any has none. All ranks choose the same.

    Raises:
        CheckpointError: None can be read, or the storage fails.
    """
    place = locate(folder)
    state_of = shards.newest(place, rank)
    if state_of is None:
        try:
            state = Checkpoints(place).furthest(_TRAINS)
        except StateMismatchError as error:
            raise CheckpointError(f"this script cannot continue from {place}: {error}") from None
        if state is None:
            raise CheckpointError(f"the checkpoints in {place} have vanished: put them back, or start the job again")
        state_of = lambda _: state  # noqa: E731
    released = Released(state_of, rank)
    if not rank:
        logger.warning("resuming position %d of the earlier release's checkpoints in %s", released.position, place)
    return released


def _replaced(tree: Tree, path: Sequence[str], part: Any) -> Tree:
    return tree | {path[0]: _replaced(tree[path[0]], path[1:], part) if len(path) > 1 else part}
