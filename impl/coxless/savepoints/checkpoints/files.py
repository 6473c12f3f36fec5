"""Files that are written and verified in pieces: a write can be cancelled, and needs no memory for its size."""

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import IO, NamedTuple, Self, cast

import torch
import xxhash
from torch import Tensor

from coxless.savepoints.slots import Reader, Sealed

Place = Path

_GONE = FileNotFoundError, NotADirectoryError
_NO_RENAME = {errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM, errno.EXDEV, errno.EINVAL, errno.EEXIST}
PIECE_BYTES = 4 << 20


class Checksum(NamedTuple):
    """The size and hash of a file."""

    size: int
    xxh3_64: str


class Output:
    """A new file, which hashes what is written and calls `progress` before each piece."""

    def __init__(self, path: Path, progress: Callable[[], None]) -> None:
        self.path, self.file = path, path.open("xb")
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
    """New files, which an error in the `with` block deletes. They stay open until `sync`: NFS waits in `close`."""

    def __init__(self, folder: Place, progress: Callable[[], None], *, shared: bool = False) -> None:
        """shared: others may read or write the same names. Each file then appears whole in `sync`, and stays."""
        self._folder, self._shared = folder, shared
        self.progress = progress
        self._outputs: dict[str, Output] = {}
        self._folders: set[Path] = set()

    def create(self, name: str) -> Output:
        """Open a new file, or return the one that is open."""
        if name not in self._outputs:
            path = self._folder / name
            for folder in reversed(path.parents[: name.count("/") + 1]):  # no higher: its disk may be unmounted
                folder.mkdir(exist_ok=True)
                self._folders.add(folder)
            if self._shared:
                path = path.with_name(f".partial-{os.urandom(4).hex()}")
            self._outputs[name] = Output(path, self.progress)
        return self._outputs[name]

    def sync(self) -> dict[str, Checksum]:
        """Flush all files and their names to the disk, close them, and return their checksums."""
        for name, output in self._outputs.items():
            with output.file as file:
                file.flush()
                os.fsync(file.fileno())
            if self._shared:
                _move(output.path, self._folder / name)
        for folder in self._folders:
            _sync_folder(folder)
        if self._folders and not self._shared:
            _sync_folder(min(self._folders).parent)
        return {name: output.checksum for name, output in self._outputs.items()}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            return
        for output in self._outputs.values():
            with suppress(OSError):
                output.file.close()
            with suppress(OSError):
                output.path.unlink()
        for folder in () if self._shared else sorted(self._folders, reverse=True):
            with suppress(OSError):
                folder.rmdir()


class StoredSlot(Reader):
    """A slot in a checkpoint. Its index is read without keeping a descriptor, since there may be thousands."""

    def __init__(self, path: Place, number: int) -> None:
        self._path = path
        super().__init__(number)

    def read(self, offset: int, length: int) -> memoryview:
        """A copy of these bytes."""
        with self._path.open("rb") as file:
            file.seek(offset)
            return memoryview(file.read(min(length, os.fstat(file.fileno()).st_size)))

    def tensor(self, name: str) -> Tensor:
        """A file is mapped, so its tensors take no memory."""
        return self._mapped.tensor(name)

    @cached_property
    def _mapped(self) -> Sealed:
        with self._path.open("rb") as file:
            sealed = Sealed(file.fileno(), self.number)
            sealed.read(0, 0)
        return sealed


def pieces(slot: Reader, offset: int, length: int) -> Iterator[memoryview]:
    """These bytes of a slot."""
    for start in range(0, length, PIECE_BYTES):
        yield slot.read(offset + start, min(PIECE_BYTES, length - start))


def open_verified(path: Place, expected: Checksum, allocate: Callable[[int], int]) -> int:
    """Return a descriptor with the bytes of a file. Raises OSError, or ValueError if its checksum differs."""
    with path.open("rb", buffering=0) as file:
        found = xxhash.xxh3_64()
        while piece := file.read(PIECE_BYTES):
            found.update(piece)
        if found.hexdigest() != expected.xxh3_64:
            raise ValueError(f"{path.name} does not match its checksum")
        file.seek(0)
        return os.dup(file.fileno())


def put(folder: Place, name: str, content: bytes) -> None:
    """Write a small file, atomically where that is possible."""
    with Files(folder, lambda: None, shared=True) as files:
        files.create(name).write(content)
        files.sync()


def names_in(folder: Place) -> list[str]:
    """The files and folders in a folder."""
    return [each.name for each in folder.iterdir()]


def sizes_in(folder: Place) -> dict[str, int]:
    """The files at any depth, by relative name. Unlike `rglob` it hides no error, which would look like damage."""
    sizes = {}
    with suppress(*_GONE), os.scandir(folder) as entries:
        for entry in entries:
            with suppress(*_GONE):
                if entry.is_dir(follow_symlinks=False):
                    sizes.update({f"{entry.name}/{name}": size for name, size in sizes_in(Path(entry)).items()})
                else:
                    sizes[entry.name] = entry.stat().st_size
    return sizes


def remove(path: Place) -> None:
    """Delete a file or a tree, which another machine may be deleting too."""
    with suppress(*_GONE):
        if path.is_symlink() or not path.is_dir():
            path.unlink()
            return
        for each in path.iterdir():
            remove(each)
        with suppress(PermissionError):  # in a mounted bucket, a folder vanishes by itself
            path.rmdir()


def _move(source: Path, target: Path) -> None:
    try:
        source.replace(target)
    except OSError as error:
        if error.errno not in _NO_RENAME:
            raise
        try:  # a mounted bucket shows a file once it is closed
            file = target.open("wb")
        except PermissionError:  # and may not overwrite
            target.unlink()
            file = target.open("wb")
        with file, source.open("rb") as original:
            shutil.copyfileobj(original, file, PIECE_BYTES)
            file.flush()
            os.fsync(file.fileno())
        source.unlink()


def _sync_folder(path: Path) -> None:
    """Flush the names in a folder to the disk, where the file system can do that."""
    descriptor = os.open(path, os.O_RDONLY)
    with suppress(OSError):
        os.fsync(descriptor)
    os.close(descriptor)
