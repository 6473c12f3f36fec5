"""Files that are written and verified in pieces: a write can be cancelled, and needs no memory for its size."""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, NamedTuple, cast

import torch
import xxhash

PIECE_BYTES = 4 << 20


class Checksum(NamedTuple):
    """The size and hash of a file."""

    size: int
    xxh3_64: str


class Output:
    """A new file, which hashes what is written and calls `progress` before each piece."""

    def __init__(self, path: Path, progress: Callable[[], None]) -> None:
        self.file = path.open("xb")
        self.size = 0
        self._hash = xxhash.xxh3_64()
        self._progress = progress
        self._error: BaseException | None = None

    def write(self, data: bytes | memoryview) -> int:
        """Append bytes. After an error, every call raises that error."""
        if self._error is not None:
            raise self._error
        view = memoryview(data)
        try:
            for start in range(0, len(view), PIECE_BYTES):
                self._progress()
                piece = view[start : start + PIECE_BYTES]
                self._hash.update(piece)
                self.size += self.file.write(piece)
        except BaseException as error:
            self._error = error
            raise
        return len(view)

    def flush(self) -> None:
        """Do nothing. `torch.save` calls this, and `Files.sync` flushes."""

    def save(self, value: object) -> None:
        """Append what `torch.save` makes of a value."""
        try:
            torch.save(value, cast("IO[bytes]", self))
        except RuntimeError:
            if self._error is None:
                raise
        if self._error is not None:  # torch replaces it by "unexpected pos"
            raise self._error

    @property
    def checksum(self) -> Checksum:
        """The size and hash of what was written."""
        return Checksum(self.size, self._hash.hexdigest())


class Files:
    """The files of one checkpoint. They stay open until `sync`, since NFS waits for its server in `close`."""

    def __init__(self, folder: Path, progress: Callable[[], None]) -> None:
        self._folder = folder
        self._progress = progress
        self._outputs: dict[str, Output] = {}

    def create(self, name: str) -> Output:
        """Open a new file. Its name may begin with one subfolder."""
        path = self._folder / name
        if path.parent != self._folder:
            path.parent.mkdir(exist_ok=True)
        self._outputs[name] = Output(path, self._progress)
        return self._outputs[name]

    def sync(self) -> dict[str, Checksum]:
        """Flush all files and their names to the disk, close them, and return their checksums."""
        for output in self._outputs.values():
            with output.file as file:
                file.flush()
                os.fsync(file.fileno())
        for folder in {(self._folder / name).parent for name in self._outputs}:
            sync_folder(folder)
        return {name: output.checksum for name, output in self._outputs.items()}

    def abandon(self) -> None:
        """Close all files, whatever the disk says."""
        for output in self._outputs.values():
            with suppress(OSError):
                output.file.close()


def open_verified(path: Path, expected: Checksum) -> int:
    """Return a read-only descriptor of a file. Raises OSError, or ValueError if its checksum differs."""
    with path.open("rb", buffering=0) as file:
        if (size := os.fstat(file.fileno()).st_size) != expected.size:
            raise ValueError(f"{path.name} has {size} bytes instead of {expected.size}")
        found = xxhash.xxh3_64()
        while piece := file.read(PIECE_BYTES):
            found.update(piece)
        if found.hexdigest() != expected.xxh3_64:
            raise ValueError(f"{path.name} does not match its checksum")
        file.seek(0)
        return os.dup(file.fileno())


def put(path: Path, content: bytes) -> None:
    """Write a small file atomically, and flush it to the disk."""
    partial = path.with_name(f".partial-{os.urandom(4).hex()}")
    try:
        with partial.open("xb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        with suppress(OSError):
            partial.unlink()
    sync_folder(path.parent)


def sync_folder(path: Path) -> None:
    """Flush the names in a folder to the disk, where the file system can do that."""
    descriptor = os.open(path, os.O_RDONLY)
    with suppress(OSError):
        os.fsync(descriptor)
    os.close(descriptor)
