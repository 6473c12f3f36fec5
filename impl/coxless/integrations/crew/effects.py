"""Records what one micro-batch changes on Python objects, so that all ranks can apply that in the order of the data."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coxless._internal.pytorch.private import MODULE_INTERNALS, tree_map, version_of
from coxless.errors import LoopRuleError
from coxless.training.state.attributes.values import MISSING, Kind, kind_of

type Record = dict[str, Any]
_TAG = "__coxless__"
_LONGEST = 64
"""A dictionary with more entries, such as a vocabulary, is not searched for lists."""


def sendable(tree: Any) -> Any:
    """Return a tree for `Step.all_gather_object`, from which `arrived` restores its arrays and its tensors' places."""

    def tagged(leaf: Any) -> Any:
        if isinstance(leaf, np.ndarray):
            return {_TAG: "array", "tensor": torch.tensor(leaf)}
        if isinstance(leaf, Tensor) and not leaf.is_cpu:
            return {_TAG: "device", "tensor": leaf.detach()}
        return leaf.item() if isinstance(leaf, np.generic) else leaf.detach() if isinstance(leaf, Tensor) else leaf

    return tree_map(tagged, tree)


def arrived(tree: Any, device: torch.device) -> Any:
    """Undo `sendable`. A tensor from a GPU goes to `device`."""

    def is_tagged(node: Any) -> bool:
        return isinstance(node, dict) and _TAG in node

    def restored(leaf: Any) -> Any:
        if not is_tagged(leaf):
            return leaf
        return leaf["tensor"].numpy() if leaf[_TAG] == "array" else leaf["tensor"].to(device)

    return tree_map(restored, tree, is_leaf=is_tagged)


def _lists(table: dict[Any, Any], path: tuple[Any, ...], depth: int = 2) -> Iterator[tuple[tuple[Any, ...], list[Any]]]:
    for key, value in table.items():
        if type(value) is list:
            yield (*path, key), value
        elif depth and isinstance(value, dict) and 0 < len(value) <= _LONGEST and key not in MODULE_INTERNALS:
            yield from _lists(value, (*path, key), depth - 1)


class Effects:
    """The attributes of some objects that a micro-batch may change: lists that it appends to, and named sums.

    Any other change would depend on which micro-batches a rank gets, and is refused.
    """

    def __init__(self, owners: dict[str, Any], local: Collection[str], sums: Collection[str] = ()) -> None:
        """`local` names attributes that are left to each rank, and `sums` those that a micro-batch adds to."""
        self._owners, self._local, self._sums = owners, local, sums

    def _all_lists(self) -> dict[tuple[Any, ...], list[Any]]:
        found = (each for name, owner in self._owners.items() for each in _lists(vars(owner), (name,)))
        return {path: each for path, each in found if path[1] not in self._local}

    @contextmanager
    def recorded(self, hook: str) -> Iterator[Record]:
        """Take back the changes of the block, and put them into the record that this yields."""
        before = {name: dict(vars(owner)) for name, owner in self._owners.items()}
        tensors = [(name, key, each) for name, held in before.items() for key, each in _tensors(held)]
        versions = [version_of(each) for *_, each in tensors]
        lengths = {path: len(each) for path, each in self._all_lists().items()}
        record: Record = {"appended": [], "added": []}
        yield record
        for path, each in self._all_lists().items():
            if added := each[(length := lengths.get(path, 0)) :]:
                record["appended"].append((path, sendable(added)))
                del each[length:]
        changed = [
            (name, key) for (name, key, each), then in zip(tensors, versions, strict=True) if version_of(each) != then
        ]
        for name, owner in self._owners.items():
            for key, value in vars(owner).items():
                if value is (old := before[name].get(key, MISSING)):
                    continue
                if key in self._sums:
                    record["added"].append((name, key, value - old))
                    vars(owner)[key] = old
                elif kind_of(value) is Kind.DATA and not (isinstance(value, int | float | str) and value == old):
                    changed.append((name, key))
        if refused := [(name, key) for name, key in changed if key not in self._local]:
            name, key = refused[0]
            raise LoopRuleError(
                f"{hook} changes the attribute {key!r} of the {type(self._owners[name]).__name__}. That would depend "
                "on which micro-batches a rank gets. Append to a list, which then gets the items of all ranks, or "
                "count in a hook that runs once for each update. If no result depends on it, name it in the option "
                f"local=[{key!r}]"
            )

    def replay(self, record: Record, device: torch.device) -> None:
        """Make the changes of a record from any rank."""
        for (name, *keys, last), items in record["appended"]:
            table = vars(self._owners[name])
            for key in keys:
                table = table.setdefault(key, {})
            table.setdefault(last, []).extend(arrived(items, device))
        for name, key, amount in record["added"]:
            vars(self._owners[name])[key] += amount


def _tensors(attributes: dict[str, Any]) -> list[tuple[str, Tensor]]:
    return [(key, each) for key, each in attributes.items() if isinstance(each, Tensor)]
