"""Tells whether two ranks number the same samples in the same way, without loading one.

A loaded sample would prove nothing, since augmentation may draw from any generator. And a false alarm ends a correct
job. So only what defines the samples is looked at, and no cache.

A fingerprint has two parts. The first is all that releases up to 0.8.0 have stored, and chooses attributes by their
names. The second, behind an underscore, has all other attributes with one entry per sample.
"""

import hashlib
import itertools
import math
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, IterableDataset, StackDataset, Subset, TensorDataset

ANY = "any"
"""The `coxless_fingerprint` of a dataset that may have changed."""
_VALUES, _PARTS = 512, 32
"""The most that is looked at: values of a list or a tensor, and datasets in a ConcatDataset."""
_INDICES = re.compile(r"_*(indices|indexes|idxs?|order|perm|permutation)")
_FILES = re.compile(r"_*(\w+_)?((file|path|filename|filepath|fname|name|sample|image|img|item)(s|_?list)|data)")
_NOT_IN_THE_FIRST = re.compile(r"cache|seen|open|load|te?mp")


def dataset_fingerprint(dataset: object) -> str:
    """Return a word that differs between datasets with other samples or another order; "" if nothing can be told.

    It covers the indices of a Subset, the contents of a TensorDataset or a list, and each attribute with one entry per
    sample, through any nesting. Left out are those that `__getitem__` writes to, or that `not_carried` names. Of each
    it takes some hundred values, so the cost does not grow with the dataset. It loads no sample, draws no random
    number, and raises nothing.

    A dataset with an attribute `coxless_fingerprint` is described by that text alone.
    """
    others: list[object] = []
    first = _digest(_facts(dataset, set(), others))
    visited = {id(dataset)}
    facts = [fact for each in others for fact in _facts_of_column(each, visited, others)]  # `others` grows meanwhile
    return f"{first}_{second}" if (second := _digest(facts)) else first


def differ(then: str, now: str) -> bool:
    """Return whether two fingerprints are of other data. The second part counts only if both have one."""
    (first, _, second), (own_first, _, own_second) = then.partition("_"), now.partition("_")
    return first != own_first or bool(second and own_second and second != own_second)


def _digest(facts: Iterable[object]) -> str:
    found = [fact for fact in facts if fact]
    return hashlib.sha256(repr(found).encode()).hexdigest()[:8] if found else ""


def may_change(dataset: object) -> bool:
    """Return whether the user allows a resume with other samples in this dataset, or in one that it wraps."""
    return ANY in _facts(dataset, set(), [])


def _facts(dataset: Any, visited: set[int], others: list[object]) -> Iterator[object]:
    """Those of the first part. others: gets the attributes for the second."""
    if id(dataset) in visited:
        return
    visited.add(id(dataset))
    with suppress(Exception):  # such as a sparse tensor, or a `__len__` that raises: the rest still counts
        parts: Any = ()
        if hasattr(type(dataset), "coxless_fingerprint") or "coxless_fingerprint" in getattr(dataset, "__dict__", ()):
            yield str(dataset.coxless_fingerprint)
        elif isinstance(dataset, Tensor) or type(dataset) in (list, tuple) or type(dataset).__name__ == "ndarray":
            yield _contents(_some(dataset))
        elif isinstance(dataset, TensorDataset):
            parts = dataset.tensors
        elif isinstance(dataset, Subset):
            yield [int(index) for index in _some(dataset.indices)]
            parts = [dataset.dataset]
        elif isinstance(dataset, ConcatDataset):
            yield _some(dataset.cumulative_sizes)
            parts = _some(dataset.datasets, _PARTS)
        elif isinstance(dataset, StackDataset):
            parts = dataset.datasets.values() if isinstance(dataset.datasets, dict) else dataset.datasets
        elif not isinstance(dataset, IterableDataset):
            yield from _attributes(dataset, visited, others)
        for part in parts:
            yield from _facts(part, visited, others)


def _attributes(dataset: Any, visited: set[int], others: list[object]) -> Iterator[object]:
    """The facts in those attributes of a user's dataset that have one entry per sample."""
    from coxless._internal.introspection.carried.source import written_by_getitem  # torch's datasets do without

    kind: type = type(dataset)
    length, caches = len(dataset), {*getattr(dataset, "not_carried", ()), *written_by_getitem(kind)}
    for name, value in sorted(vars(dataset).items()):
        with suppress(Exception):
            is_first = not _NOT_IN_THE_FIRST.search(name)
            facts: list[Any] = []
            if isinstance(value, Dataset):
                if not (name.strip("_") in ("dataset", "subset") or len(value) == length):
                    continue
                if is_first:
                    yield from _facts(value, visited, others)
                    continue
            elif not _is_column(value) or len(value) != length:
                continue
            elif is_first and _INDICES.fullmatch(name):
                facts = [int(index) for index in _some(value)]
            elif is_first and _FILES.fullmatch(name):
                facts = _file_names([row[0] if isinstance(row, tuple | list) else row for row in _some(value)])
            if facts:
                yield facts
            elif name not in caches:
                others.append(value)


def _is_column(value: object) -> bool:
    return isinstance(value, list | tuple | range | Tensor) or type(value).__name__ == "ndarray"


def _facts_of_column(value: Any, visited: set[int], others: list[object]) -> Iterator[object]:
    with suppress(Exception):
        if isinstance(value, Dataset):
            yield from _facts(value, visited, others)
        elif all(isinstance(each, str) for each in _some(value)):
            yield _without_common_ends(_some(value))
        else:
            yield _contents([[*each.values()] if type(each) is dict else each for each in _some(value)])


def _some(values: Any, most: int = _VALUES) -> list[Any]:
    """All values of a sequence or an array, or `most` of them from fixed places."""
    count = math.prod(values.shape) if hasattr(values, "shape") else len(values)
    # Steps of the golden ratio: even ones could meet the same blank corner of every image.
    places = range(count) if count <= most else [(n * 0x9E3779B97F4A7C15 % 2**64 * count) >> 64 for n in range(most)]
    if isinstance(values, Tensor):
        return list(values.detach().take(torch.tensor(places, dtype=torch.int64, device=values.device)).tolist())
    return list(values.flat[list(places)].tolist()) if hasattr(values, "flat") else [values[each] for each in places]


def _contents(values: list[Any]) -> list[Any]:
    """What is the same on all ranks that have these values."""
    if all(isinstance(value, tuple | list) for value in values):
        return [fact for column in zip(*(row[:8] for row in values), strict=False) if (fact := _contents([*column]))]
    if all(isinstance(value, Tensor) for value in values):
        return _contents([number for value in values for number in _some(value, 2)])
    if all(isinstance(value, int) for value in values):
        return values
    if not all(isinstance(value, int | float) for value in values):
        return _file_names(values)
    # Coarse, since preprocessing rounds differently on another device. The offset keeps round numbers off the edges.
    finite = [value for value in values if math.isfinite(value)] or [0.0]
    low, high = min(finite), max(finite)
    width = max(high - low, abs(high) / 100) / 8 or 1.0
    levels = [round((value - low) / width + 0.137) if math.isfinite(value) else None for value in values]
    return [round(math.asinh(64 * low)), round(math.asinh(64 * high)), *levels]


def _file_names(paths: list[Any]) -> list[str]:
    if not all(isinstance(path, os.PathLike) or (isinstance(path, str) and "." in path[-9:-1]) for path in paths):
        return []
    return _without_common_ends(paths)


def _without_common_ends(paths: list[Any]) -> list[str]:
    """The names without their folders and what all of them begin and end with: a rank may have a copy of its own."""
    names = [os.path.basename(path) for path in paths]
    for _ in ("beginning", "end"):
        columns = zip(min(names, default=""), max(names, default=""), strict=False)
        common = sum(1 for _ in itertools.takewhile(lambda pair: pair[0] == pair[1], columns))
        names = [name[common:][::-1] for name in names]
    return names
