"""Files that are written and verified in pieces: a write can be cancelled, and needs no memory for its size."""

import errno
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

import xxhash

from coxless.storage import activity, disks
from coxless.storage.flushing import flush
from coxless.storage.objects import Url
from coxless.storage.transfers import Window

Place = Path | Url

FULL = errno.ENOSPC, errno.EDQUOT
_GONE = FileNotFoundError, NotADirectoryError
_NO_RENAME = {errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM, errno.EXDEV, errno.EINVAL, errno.EEXIST}
PIECE_BYTES = 4 << 20
_LARGEST_METADATA = 256 << 20
"""Bytes. The record of a part with a million tensors fits."""
PARTIAL = ".partial-"
"""The prefix of a file that is being written. A random part follows, and then the name that it is to have."""
_STAGED = re.compile(r"\.new-(\d{1,9})-[0-9a-f]{8}$")


class Checksum(NamedTuple):
    """The size and hash of a file."""

    size: int
    xxh3_64: str


class Output:
    """A new file, which hashes what is written and calls `progress` before each piece."""

    def __init__(self, file: IO[bytes], progress: Callable[[], None]) -> None:
        self._file = file
        self.size = 0
        self._hash = xxhash.xxh3_64()
        self._progress = progress

    def write(self, data: bytes | memoryview) -> int:
        """Append bytes."""
        view = memoryview(data)
        for start in range(0, len(view), PIECE_BYTES):
            self._progress()
            piece = view[start : start + PIECE_BYTES]
            self._hash.update(piece)
            self.size += self._file.write(piece)
        return len(view)

    @property
    def checksum(self) -> Checksum:
        """The size and hash of what was written."""
        return Checksum(self.size, self._hash.hexdigest())


class Files(ExitStack):
    """New files, which an error in the `with` block deletes. They stay open until `sync`: NFS waits in `close`."""

    def __init__(self, folder: Place, progress: Callable[[], None], *, shared: bool = False) -> None:
        """shared: others may read or write the same names. Each file then appears whole in `sync`, and stays."""
        super().__init__()
        self._folder, self._shared = folder, shared
        self.progress, self._window = progress, Window(progress)
        self._outputs: dict[str, tuple[Output, ExitStack]] = {}
        self._folders: set[Path] = set()
        self.push(self._clean_up)

    def create(self, name: str) -> Output:
        """Open a new file, or return the one that is open."""
        if name not in self._outputs:
            path, opened = self._folder / name, self.enter_context(ExitStack())
            if isinstance(path, Path):
                for folder in reversed(path.parents[: name.count("/") + 1]):  # no higher: its disk may be unmounted
                    folder.mkdir(exist_ok=True)
                    self._folders.add(folder)
            before_naming = (lambda: None) if self._shared else None
            file = path.writing(self._window) if isinstance(path, Url) else writing(path, before_naming)
            self._outputs[name] = Output(opened.enter_context(file), self.progress), opened
        return self._outputs[name][0]

    def sync(self) -> dict[str, Checksum]:
        """Flush all files and their names, close them, confirm their sizes, and return their checksums."""
        for _, opened in self._outputs.values():
            self.progress()
            opened.close()
        for folder in self._folders:
            disks.sync_folder(folder)
        if self._folders and not self._shared:
            disks.sync_folder(min(self._folders).parent)
        return {name: output.checksum for name, (output, _) in self._outputs.items()}

    def _clean_up(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None or self._shared:
            return
        with suppress(OSError):  # in an outage, one attempt is enough: a later commit prunes the rest
            for name in self._outputs:
                remove(self._folder / name)
        for folder in sorted(self._folders, reverse=True):
            with suppress(OSError):
                folder.rmdir()


def put(folder: Place, name: str, content: bytes) -> None:
    """Write a small file, atomically where that is possible."""
    with Files(folder, lambda: None, shared=True) as files:
        files.create(name).write(content)
        files.sync()


def overwrite(folder: Place, name: str, text: bytes, *, in_place_if_full: bool = False) -> None:
    """Replace a JSON file, so that `read_json` finds the old or the new one at every moment, also after a crash.

    Without rename, a staged copy stands in while the file is written.
    in_place_if_full: on a full disk reuse the old file's block, which is neither atomic nor durable.
    """
    if isinstance(folder, Url):
        put(folder, name, text)
        return
    leftovers = _staged_copies(name, names_in(folder))
    staged = folder / f"{name}.new-{max(leftovers.values(), default=0) + 1}-{os.urandom(4).hex()}"
    try:
        with writing(staged) as file:
            file.write(text)
    except OSError as error:
        if not (in_place_if_full and error.errno in FULL and (folder / name).exists()):
            raise
        with (folder / name).open("r+b") as old:
            old.write(text.ljust(os.fstat(old.fileno()).st_size))
        return
    _move(staged, folder / name)
    disks.sync_folder(folder)
    for each in leftovers:
        remove(folder / each)


def read_json(folder: Place, name: str) -> Any:
    """Parse what `overwrite` has written. Raises OSError, or ValueError if the file is damaged."""
    if isinstance(folder, Url):
        with suppress(ValueError):  # a client may ask for the size first, and then read so much of a newer file
            return _parsed(folder / name)
        return _parsed(folder / name)
    for _ in range(2):  # the writer may end between the listing and the read
        staged = _staged_copies(name, names_in(folder))  # a listing also refreshes the cache of a mount
        for each in (name, *sorted(staged, key=staged.__getitem__, reverse=True)):
            with suppress(OSError, ValueError):
                return _parsed(folder / each)
    return _parsed(folder / name)


def original_of(name: str) -> str:
    """The name of the file for which a staged copy stands in. Any other name is returned as it is."""
    return _STAGED.sub("", name)


def remove_json(folder: Place, name: str) -> None:
    """Delete what `overwrite` has written."""
    for each in (*(_staged_copies(name, names_in(folder)) if isinstance(folder, Path) else ()), name):
        remove(folder / each)


def _staged_copies(name: str, names: Iterable[str]) -> dict[str, int]:
    """By name: a number that grows with each attempt."""
    return {each: int(found[1]) for each in names if (found := _STAGED.search(each)) and original_of(each) == name}


def _parsed(path: Place) -> Any:
    try:
        return json.loads(read_metadata(path))
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def read_metadata(path: Place, listed: int = 0) -> bytes:
    """All of a small file. listed: the size of an object. Raises OSError, or ValueError if it is huge."""
    if (size := listed if isinstance(path, Url) else path.stat().st_size) > _LARGEST_METADATA:
        raise ValueError(f"it has {size} bytes")
    return path.read_bytes()


def size_of(path: Place) -> int | None:
    """The bytes in a file, without a listing; None if there is no such file."""
    return path.size() if isinstance(path, Url) else disks.size_of(path)


def new_probe_name() -> str:
    """A unique name for a file that is deleted at once."""
    return f".probe-{os.urandom(4).hex()}"


def await_listed(folder: Place, name: str) -> list[str]:
    """The first listing that shows a file which was just written. Raises OSError if none does."""
    if not (names := disks.poll(lambda: found if name in (found := names_in(folder)) else [])):
        raise OSError(f"the listing of {folder} is stale: after {disks.CACHED:g} s it lacks the new file {name}")
    return names


def fresh_names_in(folder: Place) -> list[str]:
    """As `names_in`, with proof that the listing is not stale: it shows a file that is written for the purpose."""
    marker = new_probe_name()
    try:
        put(folder, marker, b"\n")
        return [name for name in await_listed(folder, marker) if name != marker]
    except OSError as error:
        if error.errno not in FULL:
            raise
        return names_in(folder)
    finally:
        with suppress(OSError):
            remove(folder / marker)


def names_in(folder: Place) -> list[str]:
    """The files and folders in a folder."""
    return folder.names() if isinstance(folder, Url) else [each.name for each in folder.iterdir()]


def sizes_in(folder: Place) -> dict[str, int]:
    """The files at any depth, by relative name. Unlike `rglob` it hides no error, which would look like damage."""
    if isinstance(folder, Url):
        return folder.sizes()
    sizes = {}
    with suppress(*_GONE):
        for name, size in _entries(folder).items():
            if size is None:
                sizes.update({f"{name}/{below}": each for below, each in sizes_in(folder / name).items()})
            else:
                sizes[name] = size
    return sizes


def remove(path: Place) -> None:
    """Delete a file or a tree, which another machine may be deleting too."""
    if isinstance(path, Url):
        path.delete()
        return
    with suppress(*_GONE):
        if path.is_symlink() or not path.is_dir():
            activity.moved(path.lstat().st_size)
            path.unlink()
            activity.moved()
            return
        for each in path.iterdir():
            remove(each)
        with suppress(PermissionError):  # in a mounted bucket, a folder vanishes by itself
            path.rmdir()


def try_rename(folder: Path) -> str | None:
    """Rename a new, small file. Return why the file system refuses that in general, if it does. Raises OSError."""
    trial, renamed = (folder / f"{PARTIAL}{os.urandom(4).hex()}-trial" for _ in range(2))
    try:
        trial.write_bytes(b"trial")
        try:
            trial.replace(renamed)
        except OSError as error:
            if error.errno not in _NO_RENAME:
                raise
            return error.strerror or str(error)
    finally:
        for each in (trial, renamed):
            with suppress(OSError):
                each.unlink()
    return None


def move(source: Place, target: Place) -> None:
    """Rename a file within its folder. An object is copied piece by piece, so that the copy shows its progress."""
    if isinstance(source, Path) and isinstance(target, Path):
        _move(source, target)
        disks.sync_folder(target.parent)
    elif isinstance(source, Url) and isinstance(target, Url) and (size := source.size()) is not None:
        with target.writing() as file:
            file.writelines(source.pieces(0, size))
        source.delete()


def _entries(folder: Path) -> dict[str, int | None]:
    """The sizes by name, and None for a folder."""
    sizes = {}
    activity.moved()
    for entry in list(os.scandir(folder)):
        with suppress(*_GONE):
            sizes[entry.name] = None if entry.is_dir(follow_symlinks=False) else entry.stat().st_size
    return sizes


@contextmanager
def writing(path: Path, before_naming: Callable[[], None] | None = None) -> Iterator[IO[bytes]]:
    """Open a new file, which is flushed after the block, or deleted after an error.

    With `before_naming` it appears atomically where that is possible, after that call has returned.
    """
    target = path.with_name(f"{PARTIAL}{os.urandom(4).hex()}-{path.name}") if before_naming else path
    file = target.open("xb")
    try:
        yield file
        file.flush()
        flush(file.fileno(), size := file.tell())
        file.close()
        disks.confirm_size(target, size)
        if before_naming:
            before_naming()
            activity.moved(size)  # over an object store a rename is a copy
            _move(target, path)
        activity.moved()
    except BaseException:
        for undo in (file.close, target.unlink):
            with suppress(OSError):
                undo()
        raise


def _move(source: Path, target: Path) -> None:
    try:
        source.replace(target)
    except OSError as error:
        if error.errno not in _NO_RENAME:
            raise
        if not _is_same(source, target):  # a checkpoint may depend on what another machine has written there
            _copy(source, target)
        source.unlink()


def _is_same(source: Path, target: Path) -> bool:
    if disks.size_of(target) != source.stat().st_size:
        return False
    with suppress(FileNotFoundError), source.open("rb") as one, target.open("rb") as other:
        while (piece := one.read(PIECE_BYTES)) == other.read(PIECE_BYTES):
            if not piece:
                return True
            activity.moved()
    return False


def _copy(source: Path, target: Path) -> None:
    with source.open("rb") as original:
        try:  # a mounted bucket shows a file once it is closed
            file = target.open("wb")
        except PermissionError:  # and may not overwrite
            target.unlink()
            file = target.open("wb")
        with file:
            while piece := original.read(PIECE_BYTES):
                file.write(piece)
                activity.moved()
            file.flush()
            flush(file.fileno(), file.tell())
    disks.confirm_size(target, source.stat().st_size)
