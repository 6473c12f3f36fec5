"""Moves the files of a shard to and from object storage, through a temporary folder. Its index is its manifest."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, BinaryIO

from coxless.protocol.variables import path_variable
from coxless.runtime.config import RESCUE
from coxless.stores.objects import PART, Url
from coxless.training.elastic.sharded import shard_files
from coxless.training.restart.mount import SLOW, doing
from coxless.training.restart.places import no_damage


@contextmanager
def staging() -> Iterator[Path]:
    """A temporary folder within the launcher's, which deletes what a killed rank leaves."""
    rescue = path_variable(RESCUE, os.environ)
    with TemporaryDirectory(dir=rescue and Path(rescue).parent, ignore_cleanup_errors=True) as name:
        yield Path(name)


def upload(file: Path, folder: Url) -> None:
    """Copy a file into a folder."""
    with file.open("rb") as source, (folder / file.name).writing() as target:
        _copy(source, target, f"writing {file.name}")


def read_shard(folder: Path | Url, index: str) -> dict[str, Any]:
    """As `shard_files.read_shard`."""
    if isinstance(folder, Path):
        return shard_files.read_shard(folder / index)
    with no_damage(folder), staging() as local:
        for name in {index, *shard_files.files_of(folder / index)}:
            with (folder / name).reading() as source, (local / name).open("wb") as target:
                _copy(source, target, f"reading {name}")
        return shard_files.read_shard(local / index)


def _copy(source: BinaryIO, target: BinaryIO, what: str) -> None:
    while data := source.read(PART):
        doing(what, SLOW)
        target.write(data)
