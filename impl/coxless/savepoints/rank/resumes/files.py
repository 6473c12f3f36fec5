"""Makes `torch.save` atomic. A set-up that loads the script's last checkpoint would find it torn after a kill.

The file is written as a draft beside its target, which it then replaces. Where that fails, as near a quota, the file is
written in place, as torch would write it.

Patches:
    - `torch.serialization._open_zipfile_writer` and `torch.serialization._save`: `torch.save` replaces its file only
      when the new one is whole. It writes in place if the disk has no room for both, or the file is empty, open or
      hard-linked.
"""

import logging
import os
import shutil
import stat
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import Any

from coxless._internal.pytorch.private import wrapping_torch_archiving, wrapping_torch_save
from coxless.protocol.variables import variable

logger = logging.getLogger(__name__)

Writer = AbstractContextManager[Any]
_IN_PLACE = (
    "torch.save writes %r in place, since its folder has no room for a second copy, or refuses one. A fault during "
    "that write leaves the file torn. Free some space there."
)
_unlink = os.unlink
"""Past the wrapper of `Deletions`."""


@contextmanager
def atomic_saves(wrote: Callable[[str], None] = lambda path: None) -> Iterator[None]:
    """Make `torch.save` replace a file only when that is whole, however the script has imported the function.

    wrote: gets the path of each file.
    """
    saves = _Saves(wrote)
    with wrapping_torch_save(saves.open), wrapping_torch_archiving(saves.fill):
        yield


class _Saves:
    """Wraps the two halves of `torch.save`: it opens an archive, and then fills it."""

    def __init__(self, wrote: Callable[[str], None]) -> None:
        self._wrote = wrote
        self._in_place: set[str] = set()
        """The targets that get no draft any more: each would fill the disk for the other writers."""
        self._fills: dict[int, list[Callable[[Any], object]]] = {}
        """By the id of a draft's archive: what repeats its contents in another archive."""

    def fill(self, original: Callable[..., None], obj: object, zip_file: Any, *rest: Any, **named: Any) -> None:
        self._fills.get(id(zip_file), []).append(lambda other: original(obj, other, *rest, **named))
        original(obj, zip_file, *rest, **named)

    @contextmanager
    def open(self, original: Callable[[Any], Writer], file: Any) -> Iterator[Any]:
        with ExitStack() as drafting:
            writer, draft, target = None, "", ""
            with suppress(OSError, RuntimeError, ValueError):  # torch then says what is wrong, or writes in place
                if isinstance(file, str) and self._takes_a_draft(file, target := os.path.realpath(file)):
                    draft = drafting.enter_context(_draft(target))
                    writer = _writer_of(original, draft, os.path.basename(file))
            if writer is None:
                drafting.close()
                with original(file) as archive:
                    yield archive
            else:
                fills = self._fills[id(archive := writer.__enter__())] = []
                drafting.callback(self._fills.pop, id(archive))
                try:
                    yield archive
                except BaseException as error:
                    if _close(writer, draft) or not (fills and isinstance(error, Exception)):
                        raise  # the disk is not the cause, so the old file stays
                    is_written = False
                else:
                    is_written = _close(writer, draft) and _replace(draft, target)
                if not is_written:
                    self._write_in_place(original, file, draft, fills)
        if isinstance(file, str) and os.path.isfile(file):
            self._wrote(file)

    def _takes_a_draft(self, file: str, target: str) -> bool:
        """Return whether a new file may take the target's place. Raises OSError."""
        if target in self._in_place:
            return False
        if not os.path.exists(file):
            return not file.endswith(os.sep)
        found = os.stat(file)
        if not (stat.S_ISREG(found.st_mode) and found.st_nlink == 1 and os.access(file, os.W_OK)):
            return False
        if not found.st_size or _is_open(target):  # as a NamedTemporaryFile, whose holder would keep the old contents
            return False
        disk = os.statvfs(target)
        if disk.f_blocks and disk.f_bavail * disk.f_frsize < found.st_size:
            self._give_up(target)
        return target not in self._in_place

    def _give_up(self, target: str) -> None:
        self._in_place.add(target)
        logger.warning(_IN_PLACE, target)

    def _write_in_place(
        self, original: Callable[[Any], Writer], file: str, draft: str, fills: list[Callable[[Any], object]]
    ) -> None:
        if not fills:  # a library has filled torch's archive by itself
            raise OSError(f"{file!r} cannot be written: its folder has no room for a second copy, or refuses one")
        with suppress(OSError):
            os.truncate(draft, 0)  # the failed writer may still have it open
        self._give_up(os.path.realpath(file))
        with original(file) as archive:
            for fill in fills:
                fill(archive)


def _is_open(target: str) -> bool:
    """Return whether this process has a descriptor of the file. Raises OSError."""
    for number in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            if os.readlink(f"/proc/self/fd/{number}") == target:
                return True
    return False


def _writer_of(original: Callable[[Any], Writer], draft: str, name: str) -> Writer:
    """Open the draft through a link with the target's name, since the archive within is named after its file."""
    with ExitStack() as linked:
        try:
            folder = linked.enter_context(tempfile.TemporaryDirectory(prefix="coxless-save-"))
            os.symlink(draft, path := os.path.join(folder, name))
        except OSError:
            path = draft
        return original(path)


def _close(writer: Writer, draft: str) -> bool:
    """End the archive, and return whether the disk has taken all of it."""
    try:
        writer.__exit__(None, None, None)
    except OSError, RuntimeError:
        return False
    return zipfile.is_zipfile(draft)  # torch may not notice that its last bytes were refused


def _hidden(target: str) -> str:
    """The same in each start, so that the repeated save takes away what a kill has left."""
    folder, name = os.path.split(target)
    return os.path.join(folder, f".{name[:200]}.rank{variable('RANK', os.environ) or 0}.part")


@contextmanager
def _draft(target: str) -> Iterator[str]:
    """The path of an empty file beside the target. Where the file system allows it, that has no name yet."""
    hidden = _hidden(target)
    try:
        descriptor = os.open(os.path.dirname(target), os.O_TMPFILE | os.O_RDWR, 0o666)
        path = f"/proc/self/fd/{descriptor}"
    except OSError:
        descriptor, path = os.open(hidden, os.O_CREAT | os.O_RDWR, 0o666), hidden
    try:
        yield path
    finally:
        os.close(descriptor)
        with suppress(OSError):
            _unlink(hidden)


def _replace(draft: str, target: str) -> bool:
    """Put the draft in the target's place, and return whether that has worked."""
    hidden = _hidden(target)
    try:
        with suppress(FileNotFoundError):
            shutil.copymode(target, draft)
        if draft != hidden:
            with suppress(FileNotFoundError):
                _unlink(hidden)
            # Only with a descriptor does Python follow the link in /proc. An absolute path ignores it.
            os.link(draft, hidden, src_dir_fd=0)
        os.replace(hidden, target)
    except OSError:  # a file that is mounted by itself, or a file system without renames
        try:
            shutil.copyfile(draft, target)
        except OSError:
            return False
    return True
