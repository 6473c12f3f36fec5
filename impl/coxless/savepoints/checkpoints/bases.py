"""The frozen weights that the checkpoints of a folder share. See `slots.Base`.

A base's name follows from the content. So any machine may write it, also twice, which repairs older checkpoints.

Format:
    Frozen weights are written once, into a *base*, which is deleted when no checkpoint needs it.

    - `frozen/KEY.distcp`: one `torch.save` for each tensor, concatenated. The exported weights point into this file.
    - `frozen/KEY.json`: written last, as `[[[size, xxh3_64], tensors], hash]`. A tensor is `[offset in the base, bytes,
      offset of its raw bytes in the file, [offset, length] of its torch.save]`.
    - `frozen/KEY.damaged`: a read has found other bytes.
    - `uses-KEY`, in a part: it keeps the base from being deleted.
"""

import json
import logging
import re
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import xxhash

from coxless._internal.codec import typed
from coxless.savepoints._internal.pytorch import streamed_save
from coxless.savepoints.checkpoints import stored_slots
from coxless.savepoints.checkpoints.stored_slots import StoredSlot
from coxless.savepoints.frozen import write_at
from coxless.savepoints.images import File
from coxless.savepoints.progress import count, expect
from coxless.savepoints.slots import BASE, Base, Reader
from coxless.storage import files
from coxless.storage.files import Checksum, Files, Place
from coxless.storage.recognition import FROZEN as FROZEN

logger = logging.getLogger(__name__)

_FILE = re.compile(r"([0-9a-f]{32})\.(distcp|json|damaged)")


class Placed(NamedTuple):
    """Where one tensor of a base lies in its file."""

    offset: int
    """In the base."""
    nbytes: int
    raw: int
    """The offset of these bytes in the file."""
    saved: tuple[int, int]
    """Offset and length of all that `torch.save` has written."""


class Contents(NamedTuple):
    """What `KEY.json` says."""

    checksum: Checksum
    tensors: tuple[Placed, ...]

    def encoded(self) -> bytes:
        """As JSON, with a hash."""
        return json.dumps([self, xxhash.xxh3_64_hexdigest(json.dumps(self).encode())]).encode()


def data_of(key: str) -> str:
    """The path of a base's tensors in the job's folder."""
    return f"{FROZEN}/{key}.distcp"


def lack(root: Place, listed: Mapping[str, int], key: str, size: int) -> str | None:
    """What is wrong with a base, as far as the sizes of its files tell. listed: those in `FROZEN`, perhaps stale."""
    sizes = {name: listed.get(name) or files.size_of(root / FROZEN / name) for name in (f"{key}.distcp", f"{key}.json")}
    for name, found in sizes.items():
        if found is None:
            return f"{FROZEN}/{name}, which belongs beside the checkpoints, is missing"
    if (found := sizes[f"{key}.distcp"]) != size:
        return f"{data_of(key)} has {found} bytes instead of {size}"
    return f"{data_of(key)} is marked by {key}.damaged" if f"{key}.damaged" in listed else None


class StoredBases:
    """The bases in a job's folder. Its methods raise OSError if the storage fails, and ValueError for damage."""

    def __init__(self, root: Place) -> None:
        self.root = root
        self._versions: dict[str, str] = {}
        """By key: the version of an object that this machine has written or verified."""

    def contents(self, key: str) -> Contents:
        """Read the description of a base."""
        with suppress(ValueError, TypeError, LookupError, RecursionError):
            data = files.read_metadata(self.root / FROZEN / f"{key}.json")
            contents: Contents = typed(Contents, json.loads(data)[0])
            if contents.encoded() == data:
                return contents
        raise ValueError(f"{FROZEN}/{key}.json does not match its checksum")

    def ensure(self, key: str, slot: Reader, progress: Callable[[], None]) -> int:
        """Write the base of a slot, unless it is there and sound. Returns the size of its file.

        All checkpoints depend on it, so a file is read again each time, and an object whenever it has a new version.
        """
        listed = files.sizes_in(self.root / FROZEN)
        if f"{key}.json" in listed:
            try:
                size = self.contents(key).checksum.size
                if reason := lack(self.root, listed, key, size):
                    raise ValueError(reason)
                if key not in self._versions or self._versions[key] != self._version(key):
                    self.verify(key, progress)
            except ValueError as error:
                logger.warning("the frozen weights in %s are damaged, and are written again: %s", self.root, error)
            else:
                return size
        return self._write(key, slot, progress)

    def _write(self, key: str, slot: Reader, progress: Callable[[], None]) -> int:
        expect(slot.total - slot.size)
        with Files(self.root, progress, shared=True) as output:
            data, placed = output.create(data_of(key)), []
            for name, stored in slot.index.tensors.items():
                if stored.offset is not None and stored.in_base:
                    begin = data.size
                    (raw,) = streamed_save.save(stored_slots.streamed(slot, name), data.write)
                    placed.append(Placed(stored.offset - BASE, stored.nbytes, begin + raw, (begin, data.size - begin)))
                    count(stored.nbytes)
            slot.verify()  # else the index may be another savepoint's
            output.sync()
        files.put(self.root, f"{FROZEN}/{key}.json", Contents(data.checksum, tuple(placed)).encoded())
        files.remove(self.root / FROZEN / f"{key}.damaged")
        self._trust(key)
        return data.size

    def verify(self, key: str, progress: Callable[[], None] = lambda: None) -> None:
        """Compare a base with its checksum."""
        for _ in self._pieces(key, self.contents(key).checksum):
            progress()

    def load(self, base: Base, allocate: Callable[[int], int], progress: Callable[[], None]) -> File:
        """Copy a base into a new file, since later savepoints must not depend on the folder. Damage is marked."""
        try:
            contents, file = self.contents(base.key), File(allocate(base.size))
            left = deque(contents.tensors)
            for start, piece in self._pieces(base.key, contents.checksum):
                progress()
                while left and (each := left[0]).raw < start + len(piece):
                    begin, end = max(each.raw, start), each.raw + each.nbytes
                    write_at(file.descriptor, piece[begin - start : end - start], each.offset + begin - each.raw)
                    if end > start + len(piece):
                        break
                    left.popleft()
        except ValueError as error:
            with suppress(OSError):
                files.put(self.root, f"{FROZEN}/{base.key}.damaged", f"{error}\n".encode())
            raise
        return file

    def _pieces(self, key: str, expected: Checksum) -> Iterator[tuple[int, memoryview]]:
        """The bytes of a base's file, with their offsets. The checksum is compared after the last."""
        path = self.root / data_of(key)
        expect(expected.size)
        content = stored_slots.read_range(path, 0, expected.size)
        yield from stored_slots.verified(content, expected, path, data_of(key))
        self._trust(key)

    def _trust(self, key: str) -> None:
        if version := self._version(key):
            self._versions[key] = version

    def _version(self, key: str) -> str:
        path = self.root / data_of(key)
        return "" if isinstance(path, Path) else path.version()

    def prune(self, unclaimed: Callable[[set[str]], Container[str]]) -> bool:
        """Delete the bases that no part claims. Returns whether there were any.

        A part makes its claim before it writes a base, so the claims are listed after the bases.
        """
        found = list(filter(None, map(_FILE.fullmatch, files.sizes_in(self.root / FROZEN))))
        keys = unclaimed({each[1] for each in found}) if found else ()
        doomed = sorted((each[0] for each in found if each[1] in keys), reverse=True)  # the description first
        for name in doomed:
            files.remove(self.root / FROZEN / name)
        return bool(doomed)


class SlotWithBase(StoredSlot):
    """A slot in a checkpoint, whose frozen tensors are read from the folder's bases."""

    def __init__(self, path: Place, size: int, number: int, bases: StoredBases) -> None:
        self._bases = bases
        super().__init__(path, size, number)

    def pieces(self, offset: int, length: int) -> Iterator[bytes]:
        """Of the base, only a whole tensor can be read."""
        if self.base is None or offset < BASE:
            return super().pieces(offset, length)
        start = self._raw[offset - BASE]
        return stored_slots.read_range(self._bases.root / data_of(self.base.key), start, start + length)

    @cached_property
    def _raw(self) -> dict[int, int]:
        assert self.base is not None
        return {each.offset: each.raw for each in self._bases.contents(self.base.key).tensors}
