"""The semantics and the faults of mounted storage, in the system calls on one local folder."""

import errno
import io
import os
import re
import shutil
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import ClassVar

import pytest

from tests.impl.savepoints.checkpoints.storage.strikes import Strike, write_files

_CHANGES = "create|write|fsync|close|replace|unlink|mkdir|rmdir"


class Crash(BaseException):
    """The machine has lost its power."""


@dataclass
class _Inode:
    durable: bytes | None
    """The content that survives a crash. None for a folder, and for an object that is not uploaded yet."""
    entries: dict = field(default_factory=dict)
    durable_entries: dict = field(default_factory=dict)

    def files(self, *, synced, prefix=""):
        for name, each in (self.durable_entries if synced else self.entries).items():
            if each.durable is not None:
                yield prefix + name, each.durable
            yield from each.files(synced=synced, prefix=f"{prefix}{name}/")


class Nfs:
    """Data and names are durable only after `fsync`, as on a local disk. `close` can report a failed write."""

    faults: ClassVar = {
        "an I/O error": "",
        "a lost reply": "replace|unlink|mkdir|rmdir",
        "an error at close": "close",
        "a short file": "close",
        "a stale listing": "listdir|scandir",
        "a crash": _CHANGES,
    }
    """Each with the calls that it can hit."""
    is_bucket = False

    def __init__(self, folder):
        self.place, self._stale, self._strike = folder / "mount", folder / "stale", Strike()
        self.between_calls = lambda: None

    def load(self, contents, stale):
        """stale: what a stale listing shows."""
        for folder, files in ((self.place, contents), (self._stale, stale)):
            shutil.rmtree(folder, ignore_errors=True)
            write_files(folder, files)
        self._root = _scanned(self.place)

    def images(self):
        """What a later job may find after a power loss: with all names, and with only the flushed ones."""
        return [dict(self._root.files(synced=each)) for each in ([False] if self.is_bucket else [False, True])]

    @contextmanager
    def struck(self, strike):
        self._strike = strike
        with pytest.MonkeyPatch.context() as patch:
            for name in ("stat", "listdir", "scandir", "mkdir", "rmdir", "unlink", "replace"):
                patch.setattr(os, name, partial(self._call, name, getattr(os, name)))
            patch.setattr(os, "fsync", self._fsync)
            patch.setattr(io, "open", partial(self._open, io.open))
            yield

    def refuse(self, call, path):
        """Raise the error of a call that this storage does not support."""

    def request(self, call, path):
        """Return the fault that hits a call, unless that fails before it has an effect."""
        self.between_calls()
        strike = self._strike
        if strike.fault == "a crash" and strike.hit:
            raise Crash
        self.refuse(call, path)
        if not (strike.fault and re.match(self.faults[strike.fault], call) and strike.hits(f"{call} {path}")):
            return ""
        if strike.fault == "a crash":
            raise Crash
        if strike.fault == "an I/O error":
            raise _error(errno.EIO, path)
        return strike.fault

    def _has(self, path):
        return isinstance(path, str | Path) and f"{path}/".startswith(f"{self.place}/")

    def _inode(self, path):
        inode = self._root
        for name in Path(path).relative_to(self.place).parts:
            inode = inode.entries[name]
        return inode

    def _call(self, call, real, path=".", *arguments, **options):
        if not self._has(path):
            return real(path, *arguments, **options)
        fault, path = self.request(call, path), Path(path)
        if fault == "a stale listing":
            return real(self._stale / path.relative_to(self.place))
        result = real(path, *arguments, **options)
        if call == "mkdir":
            self._inode(path.parent).entries[path.name] = _Inode(None)
        elif call in ("rmdir", "unlink", "replace"):
            inode = self._inode(path.parent).entries.pop(path.name)
            if call == "replace":
                self._inode(arguments[0].parent).entries[arguments[0].name] = inode
        if fault:  # the client retransmits a call that is not idempotent
            raise _error(errno.EEXIST if call == "mkdir" else errno.ENOENT, path)
        return result

    def _open(self, real, path, mode="r", *arguments, **options):
        if not self._has(path):
            return real(path, mode, *arguments, **options)
        self.request("open" if "r" in mode else "create", path)
        if "r" in mode:
            return real(path, mode, *arguments, **options)
        file = _File(path, mode[0])
        file.mount, entries = self, self._inode(path.parent).entries
        file.inode = entries.setdefault(path.name, _Inode(None if self.is_bucket else b""))
        return io.BufferedWriter(file) if "b" in mode else io.TextIOWrapper(io.BufferedWriter(file), "utf-8")

    def _fsync(self, descriptor):
        if self._has(path := os.readlink(f"/proc/self/fd/{descriptor}")):
            self.request("fsync", path)
            inode = self._inode(path)
            inode.durable_entries = dict(inode.entries)
            if inode.durable is not None and not self.is_bucket:
                inode.durable = _read(path)


class Gcsfuse(Nfs):
    """With streaming writes only `close` uploads an object, whatever `fsync` has returned."""

    is_bucket = True


class Mountpoint(Gcsfuse):
    """With `--allow-delete`: it neither renames nor overwrites."""

    def refuse(self, call, path):
        if call == "replace":
            raise _error(errno.ENOSYS, path)
        if call == "create" and os.access(path, os.F_OK):
            raise _error(errno.EPERM, path)


class _File(io.FileIO):
    def write(self, data):
        self.mount.request("write", self.name)
        return super().write(data)

    def close(self):
        if self.closed:
            return
        try:
            if fault := self.mount.request("close", self.name):
                self.truncate(self.tell() // 2)
            if fault or self.mount.is_bucket:
                self.inode.durable = _read(f"/proc/self/fd/{self.fileno()}")
        except OSError:
            if self.mount.is_bucket:  # no object was made
                self.truncate(0)
            raise
        finally:
            super().close()
        if fault == "an error at close":
            raise _error(errno.ESTALE if self.mount.is_bucket else errno.EDQUOT, self.name)


def _scanned(path):
    if path.is_file():
        return _Inode(path.read_bytes())
    entries = {each.name: _scanned(each) for each in path.iterdir()}
    return _Inode(None, entries, dict(entries))


def _read(path):
    with io.FileIO(path) as file:
        return file.readall()


def _error(code, path):
    return OSError(code, os.strerror(code), str(path))
