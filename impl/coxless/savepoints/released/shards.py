"""Sharded checkpoints: `position-POSITION-STAMP/shard-1-of-2.json` has a shard's tree, and says where its tensors lie.

Each tensor is a file of `torch.save` within a `.distcp` file.
"""

import functools
import io
import json
import logging
import re
from collections.abc import Callable
from contextlib import ExitStack, suppress
from errno import EINVAL, ENOENT
from pathlib import Path
from typing import Any, BinaryIO

import torch

from coxless._internal.trees.packing import unpack
from coxless.errors import CheckpointError
from coxless.storage.objects import Url
from coxless.training.restart.places import as_outage, names_in
from coxless.training.state.transfer import digest_of

logger = logging.getLogger(__name__)

Tree = dict[str, Any]
_NAME = re.compile(r"position-(\d{9,})-[0-9a-f]{15}")
_SHARD = re.compile(r"shard-\d+-of-(\d+)\.json")


def newest(folder: Path | Url, rank: int) -> Callable[[int], Tree] | None:
    """Return a reader of any rank's shard of the newest whole checkpoint; None if no checkpoint has all its shards.

    Each rank verifies all shards, one at a time, so that all choose alike without a collective.

    Raises:
        CheckpointError: All are damaged, or the storage fails.
    """
    names = sorted(filter(None, map(_NAME.fullmatch, names_in(folder))), key=lambda name: (int(name[1]), name[0]))
    complete = [indexes for name in reversed(names) if (indexes := _indexes(folder / name[0]))]
    diverged = [each for each in complete if any(_has_nan(*index) for index in each)]
    failed = ""
    for indexes in sorted(complete, key=diverged.__contains__):
        path = indexes[0][0]
        try:
            state_of = _verified(indexes, rank)
        except CheckpointError, MemoryError:
            raise
        except Exception as error:  # whatever damage does to a file, an older one may be whole
            if getattr(error, "errno", None) not in (None, ENOENT, EINVAL):  # another rank may not meet this error
                raise CheckpointError(f"the checkpoint {path} cannot be read: {error}") from error
            failed = str(error).partition("\n")[0] or type(error).__name__
            logger.warning("the checkpoint %s is damaged and passed over: %s", path, failed)
            continue
        if complete[0] in diverged and indexes not in diverged:
            logger.warning("the checkpoints after %s have NaN weights and are passed over", path)
        return state_of
    if failed:
        raise CheckpointError(
            f"no checkpoint in {folder} can be read: {failed}. To begin the training again, delete them or give "
            "another folder"
        )
    return None


def _indexes(path: Path | Url) -> list[tuple[Path | Url, str]]:
    """The folder and the name of each shard's index, if all are there."""
    counts = []
    with suppress(FileNotFoundError, NotADirectoryError):
        counts = [int(found[1]) for found in map(_SHARD.fullmatch, names_in(path)) if found]
    return [(path, f"shard-{n}-of-{count}.json") for n, count in enumerate(counts) if set(counts) == {len(counts)}]


def _has_nan(path: Path | Url, index: str) -> bool:
    with suppress(FileNotFoundError, ValueError, LookupError, TypeError), as_outage(path):
        return bool(json.loads((path / index).read_bytes())["nan"])
    return False


def _verified(indexes: list[tuple[Path | Url, str]], rank: int) -> Callable[[int], Tree]:
    read = functools.cache(lambda shard: _read(*indexes[shard]))
    for shard, index in enumerate(indexes):
        if shard != rank % len(indexes):  # not kept, so that only one is in memory
            _read(*index)
    read(rank % len(indexes))
    return lambda rank: read(rank % len(indexes))


def _read(path: Path | Url, index: str) -> Tree:
    tensors, files = [], dict[str, BinaryIO]()
    with as_outage(path), ExitStack() as stack:
        content = json.loads((path / index).read_bytes())
        for *_, name, offset, length in content["blocks"]:
            if name not in files:
                file = path / Path(name).name
                files[name] = stack.enter_context(file.open("rb") if isinstance(file, Path) else file.reading())
            files[name].seek(offset)
            tensors.append(torch.load(io.BytesIO(files[name].read(length)), map_location="cpu", weights_only=True))
    state: Tree = unpack(content["tree"], tensors)
    if digest_of(state) != content["digest"]:
        raise ValueError(f"the contents of {index} do not match its digest")
    return state
