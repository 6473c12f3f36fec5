"""The kinds of torch's stores without a server: FileStore, for processes, and HashStore, for threads."""

import os
import re
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from urllib.parse import quote, unquote

from torch.distributed import DistStoreError, FileStore, HashStore

from coxless.errors import StoreUnreachableError
from coxless.stores.address import not_an_address
from coxless.stores.kinds import StoreKind


@dataclass(frozen=True, slots=True)
class FileAddress:
    """A file that all ranks see."""

    path: Path

    def __str__(self) -> str:
        return re.sub(r"\s\Z", lambda space: quote(space[0]), f"file://{self.path}")

    @property
    def is_local(self) -> bool:
        """False: other machines may see the file, too."""
        return False


class FileStoreKind(StoreKind):
    """The kind of torch's FileStore."""

    address_form = "file:///path"
    plain_timeouts = True
    keeps_whole_contract = False

    def owns(self, store_class: type) -> bool:
        """Whether the class is FileStore or a subclass."""
        return issubclass(store_class, FileStore)

    def parse(self, address: str) -> FileAddress:
        """Parse file:///path, where %-escapes are allowed. Raises ValueError."""
        path = unquote(address.removeprefix("file://"))
        if not path.startswith("/") or path == "/" or "\0" in path:
            raise not_an_address(address, "a file is named by its whole path, as in file:///shared/job-17/store")
        return FileAddress(Path(path))

    def connect(self, address: str, timeout: timedelta) -> FileStore:
        """Open or create the file, with `timeout` for waits. Raises StoreUnreachableError if its folder is missing."""
        parsed = self.parse(address)
        if not parsed.path.parent.is_dir():
            raise StoreUnreachableError(
                f"there is no folder {parsed.path.parent} for the store {parsed}: make it first, where all ranks see it"
            )
        store = FileStore(str(parsed.path), -1)  # -1: for any number of clients, none of which deletes the file
        store.set_timeout(timeout)
        return store

    def connect_to_read(self, address: str, timeout: timedelta) -> FileView:
        """Return a read-only view of the file's keys. Raises StoreUnreachableError if there is no such file.

        It does not use FileStore, which writes to the file when it opens it.
        """
        parsed = self.parse(address)
        if not parsed.path.is_file():
            raise StoreUnreachableError(f"there is no file {parsed.path}: has the job begun, and is the path right?")
        return FileView(parsed.path)


class FileView:
    """A read-only view of the keys in a FileStore's file. It takes no lock.

    FileStore appends each change to the file: the length and the text of the key, the length and the value. A key
    begins with "/". For a deletion there is a "-" before that, and no value.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._read = 0
        """The number of bytes of the file that were parsed into `_values`."""
        self._values: dict[str, bytes] = {}

    def check(self, keys: Sequence[str]) -> bool:
        """Whether all keys are there."""
        self._follow()
        return all(key in self._values for key in keys)

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Return the values. Raises DistStoreError if a key is missing."""
        if not self.check(keys):
            raise DistStoreError("a key is missing")
        return [self._values[key] for key in keys]

    def list_keys(self) -> list[str]:
        """Return all keys."""
        self._follow()
        return list(self._values)

    def _follow(self) -> None:
        with self._path.open("rb") as file:
            if file.seek(0, os.SEEK_END) < self._read:  # the file has shrunk, so it was replaced
                self._read, self._values = 0, {}
            file.seek(self._read)
            data = file.read()
        position = 0
        while True:
            texts, end = [], position
            for _ in range(2):
                length = struct.unpack_from("@I", data, end)[0] if len(data) >= end + 4 else len(data)
                texts.append(data[end + 4 : end + 4 + length])
                end += 4 + length
            if end > len(data):  # somebody is writing the rest
                break
            position = end
            name = texts[0].decode(errors="replace")
            if name.startswith("/"):
                self._values[name[1:]] = texts[1]
            elif name.startswith("-/"):
                self._values.pop(name[2:], None)
        self._read += position


class HashStoreKind(StoreKind):
    """The kind of torch's HashStore. It has no address: only threads of one process can share it."""

    plain_timeouts = True
    keeps_whole_contract = False

    def owns(self, store_class: type) -> bool:
        """Whether the class is HashStore or a subclass."""
        return issubclass(store_class, HashStore)
