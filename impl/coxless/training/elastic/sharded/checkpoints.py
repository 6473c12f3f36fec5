"""Sharded checkpoints in a folder. Each rank writes and reads its own shard, and only a complete set counts."""

from __future__ import annotations

import logging
import re
import shutil
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from coxless.errors import CheckpointError, StateMismatchError
from coxless.stores.objects import Url
from coxless.training.elastic.sharded import shard_files, uploads
from coxless.training.elastic.sharded.label import label_of
from coxless.training.elastic.sharded.sources import NO_STAMP
from coxless.training.restart.checkpoints import _ABANDONED, _PARTIAL, Checkpoints, _flush_folder, _suspects
from coxless.training.restart.mount import COMPUTING, SLOW, doing
from coxless.training.restart.places import OutageError, names_in
from coxless.training.state.structure import Words

logger = logging.getLogger(__name__)

_NAME = re.compile(r"position-(\d{9,})-[0-9a-f]{15}")
_SHARD = re.compile(r"shard-(\d+)-of-(\d+)\.json")


class _Found(NamedTuple):
    """The folder of a checkpoint."""

    position: int
    path: Path | Url
    shards: int
    """How many it has, if it has all; else 0."""


class ShardedCheckpoints(Checkpoints):
    """One rank's view of the checkpoints. `shard_files.py` says what the folder of each holds.

    That folder is named by the position and the stamp of its savepoint, so shards of different commits never meet.
    The newest checkpoint without NaN or infinity stays in addition to the `keep` newest.
    """

    def __init__(self, folder: Path | Url, shard: int, shards: int, *, keep: int) -> None:
        """shard: which of the `shards` this rank holds. Raises as `Checkpoints`."""
        super().__init__(folder, keep=keep)
        self._shard, self._shards = shard, shards
        self.below: int | None = None
        """Only earlier positions are read."""

    def positions(self) -> list[int]:
        """Returns the positions of which all shards are there, the furthest first. Raises CheckpointError."""
        return [each.position for each in self._found() if each.shards]

    def write(self, state: Mapping[str, Any], trains: Words) -> None:
        """Write this rank's shard. If that is the last one, delete the checkpoints that are too many.

        Raises:
            OSError: See `Checkpoints.write`.
        """
        position, label = int(state["position"]), label_of(state.get("shared"))
        path = self.folder / f"position-{position:09d}-{NO_STAMP if label is None else label.stamp:015x}"
        if not _holds(path, self._index_of(path, self._shard).name):  # another replica has the same numbers
            self._add_shard(state, path)
        if _shards_in(path) and not _holds(path, shard_files.METADATA):
            self._complete(path)
            try:
                self._delete_earlier(position)
            except (OSError, OutageError) as error:
                logger.warning("an earlier checkpoint cannot be deleted: %s", error)

    def furthest(self, trains: Words, *, beyond: int = -1) -> dict[str, Any] | None:
        """Read this rank's shard of the furthest checkpoint in which it is undamaged: see `Checkpoints.furthest`.

        The ranks of a replica may find different ones. They learn that at their rendezvous, and set `below`.

        Raises:
            StateMismatchError: The checkpoints have another number of shards.
            CheckpointError: There are checkpoints, and none can be read. Or a later version has written them.
        """
        complete = [each for each in self._found() if each.shards]
        if complete and (shards := complete[0].shards) != self._shards:
            raise StateMismatchError(
                f"the checkpoints in {self.folder} have {shards} shard{'s' * (shards > 1)}, and a replica has "
                f"{self._shards} ranks now. Start {shards} on each machine; or give another folder, and let the "
                "script load the weights itself"
            )
        if not complete and super().positions():
            raise StateMismatchError(
                f"the checkpoints in {self.folder} were written without --sharded: leave it out, or give another folder"
            )
        wanted = [each for each in complete if self.below is None or each.position < self.below]
        failed = ""
        for position, path, _ in sorted(wanted, key=lambda each: self._has(each.path, "nan")):
            if position <= beyond:
                return None
            try:
                state = uploads.read_shard(path, self._index_of(path, self._shard).name)
            except CheckpointError:
                raise
            except Exception as error:  # noqa: BLE001  (whatever damage does to a file, an older one may be whole)
                failed = str(error).partition("\n")[0] or type(error).__name__
                logger.warning(
                    "shard %d of the checkpoint %s is damaged and passed over: %s", self._shard, path, failed
                )
                continue
            if self._has(wanted[0].path, "nan") and path != wanted[0].path:
                logger.warning("the checkpoints in %s after position %d have NaN weights", self.folder, position)
            return state
        if failed and beyond < 0:
            raise CheckpointError(
                f"shard {self._shard} cannot be read in any checkpoint in {self.folder}: {failed}. To begin the "
                "training again, delete them or give another folder"
            )
        return None

    def _index_of(self, path: Path | Url, shard: int) -> Path | Url:
        return path / f"shard-{shard}-of-{self._shards}.json"

    def _add_shard(self, state: Mapping[str, Any], path: Path | Url) -> None:
        doing("checking the state", COMPUTING)
        weights, moments = (_suspects(tree_leaves(state.get(name))) for name in ("model", "optimizer"))
        notes = {"nan": any(bool(each.isnan().any()) for each in weights), "infinite": _any_infinite(weights + moments)}
        index = self._index_of(path, self._shard).name
        if isinstance(path, Url):
            with uploads.staging() as local:
                for file in [*shard_files.write_shard(state, notes, local / index, self._shard), local / index]:
                    self._refuse_other_run()
                    uploads.upload(file, path)
            return
        partial, own = self._partial(path.name), path / index
        try:
            doing("making a folder")
            partial.mkdir(parents=True)
            files = shard_files.write_shard(state, notes, partial / own.name, self._shard)
            self._refuse_other_run()
            path.mkdir(exist_ok=True)
            for file in files:
                doing(f"renaming {file.name}", SLOW, size=file.stat().st_size)
                file.replace(path / file.name)
            _flush_folder(path)
            (partial / own.name).replace(own)
        except (OSError, RuntimeError) as error:  # the latter is torch's word for a file that cannot be written
            if not own.exists():
                raise OSError(str(error).partition("\n")[0]) from error
        finally:
            shutil.rmtree(partial, ignore_errors=True)
        _flush_folder(path)
        _flush_folder(path.parent)

    def _complete(self, path: Path | Url) -> None:
        """Several ranks may do this at once. No rank of a job needs the result."""
        shards = [self._index_of(path, shard) for shard in range(self._shards)]
        if isinstance(path, Url):
            with uploads.staging() as local:
                uploads.upload(shard_files.write_metadata(shards, local / "whole"), path)
            return
        partial = self._partial(path.name)
        try:
            shard_files.write_metadata(shards, partial).replace(path / shard_files.METADATA)
        finally:
            shutil.rmtree(partial, ignore_errors=True)

    def _delete_earlier(self, saved: int) -> None:
        """Those of later positions are damaged, diverged, or were there before."""
        found = [each for each in self._found() if each.position < saved or (each.position == saved and each.shards)]
        complete = [each for each in found if each.shards]
        finite = next((each for each in complete if not self._has(each.path, "infinite")), None)
        without_nan = next((each for each in complete if not self._has(each.path, "nan")), None)
        for each in set(found) - {*complete[: self._keep], finite or without_nan}:
            doing(f"deleting {each.path.name}", SLOW)
            if isinstance(each.path, Url):
                (each.path / self._index_of(each.path, 0).name).delete()  # from now on it does not count
                each.path.delete()
                continue
            with suppress(FileNotFoundError):  # so that it is gone as a whole, also if this process dies now
                shutil.rmtree(each.path.rename(self._partial(each.path.name)), ignore_errors=True)
        if isinstance(self.folder, Url):
            self._abort_uploads(saved)
            return
        doing("listing it")
        for partial in self.folder.glob(f"{_PARTIAL}*"):
            doing(f"deleting {partial.name}", SLOW)
            name = _NAME.search(partial.name)
            with suppress(FileNotFoundError):
                if int(name[1]) < saved if name else time.time() - partial.stat().st_mtime > _ABANDONED:
                    shutil.rmtree(partial, ignore_errors=True) if partial.is_dir() else partial.unlink()

    def _has(self, path: Path | Url, flaw: str) -> bool:
        """Whether any shard has noted it. What cannot be read is left to the rank that needs it."""
        for shard in range(self._shards):
            with suppress(OSError, ValueError, LookupError, TypeError):
                if shard_files.read_index(self._index_of(path, shard))[flaw]:
                    return True
        return False

    def _found(self) -> list[_Found]:
        """The furthest first."""
        try:
            names = [found for found in map(_NAME.fullmatch, sorted(names_in(self.folder))) if found]
            paths = [(int(name[1]), self.folder / name[0]) for name in names]
            found = [_Found(position, path, _shards_in(path)) for position, path in paths]
            return sorted(found, key=lambda each: each.position)[::-1]
        except FileNotFoundError:
            return []
        except OSError as error:
            raise CheckpointError(f"the folder of the checkpoints cannot be read: {error}") from error


def _holds(path: Path | Url, name: str) -> bool:
    return (path / name).exists() if isinstance(path, Path) else name in names_in(path, path.name)


def _shards_in(path: Path | Url) -> int:
    """How many shards a checkpoint has, if all are there; else 0."""
    try:
        counts = [int(found[2]) for found in map(_SHARD.fullmatch, names_in(path, path.name)) if found]
    except (FileNotFoundError, NotADirectoryError):
        return 0
    return len(counts) if set(counts) == {len(counts)} else 0


def _any_infinite(tensors: list[Tensor]) -> bool:
    return any(not bool(torch.isfinite(each).all()) for each in tensors)
