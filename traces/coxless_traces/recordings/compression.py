"""Opens the files of a recording that were compressed one by one, and says how to unpack the other forms."""

import importlib
import io
import shlex
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_READ = {".gz": ("gzip", b"\x1f\x8b"), ".bz2": ("bz2", b"BZh"), ".xz": ("lzma", b"\xfd7zXZ\0")}
"""By suffix: the module that reads it, and the first bytes of such a file. Python may be built without the module."""
_UNPACK = {
    **dict.fromkeys((".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz", ".tar.zst"), "tar -xf"),
    ".zip": "unzip",
    ".7z": "7z x",
    ".zst": "unzstd",
    ".lz4": "unlz4",
}
"""By suffix: the command that unpacks what is not read."""
_CHUNK = 1 << 16


def plain_name(path: Path) -> str:
    """The name that the file had before it was compressed."""
    return path.stem if path.suffix.lower() in (*_READ, *_UNPACK) else path.name


def unpack_command(path: Path) -> str:
    """The command that unpacks an archive, or a compression that is not read. Empty for other files."""
    command = next((each for suffix, each in _UNPACK.items() if path.name.lower().endswith(suffix)), "")
    return command and f"{command} {shlex.quote(str(path.absolute() if str(path).startswith('-') else path))}"


@contextmanager
def opened(path: Path) -> Iterator[io.BufferedReader]:
    """The uncompressed bytes of a file. Its first bytes decide, since a download may unpack a file and keep its name.

    Raises:
        OSError: It cannot be read, or its compressed data is damaged.
    """
    if not path.is_file():  # to open a FIFO would block
        raise OSError("it is no regular file")
    with path.open("rb") as raw:
        name = _module_for(raw)
        if name is None:
            yield raw
            return
        try:
            module = importlib.import_module(name)
        except ImportError:
            raise OSError(f"this Python has no module {name}: unpack the file") from None
        try:
            with module.open(raw) as file:
                yield file
        except EOFError:
            raise OSError("its compressed data is cut off") from None
        except (zlib.error, getattr(module, "LZMAError", zlib.error)) as error:
            raise OSError(f"its compressed data is damaged ({error})") from None


def _module_for(raw: io.BufferedReader) -> str | None:
    return next((name for name, magic in _READ.values() if raw.peek(len(magic)).startswith(magic)), None)


def size_of(path: Path, most: int) -> int:
    """How many uncompressed bytes can be read. A compressed file is not unpacked far beyond `most`."""
    size = 0
    with suppress(OSError), opened(path) as file:
        if isinstance(file, io.BufferedReader):
            return path.stat().st_size
        while size <= most and (chunk := file.read1(_CHUNK)):
            size += len(chunk)
    return size


def begins_with(path: Path, other: Path) -> bool:
    """Whether a file has all the uncompressed bytes that can be read of the other one."""
    with suppress(OSError), opened(path) as whole, opened(other) as part:
        while chunk := part.read1(_CHUNK):
            if whole.read(len(chunk)) != chunk:
                return False
    return True
