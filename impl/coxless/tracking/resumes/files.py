"""Makes `torch.save` atomic. A set-up that loads the script's last checkpoint would find it torn after a kill."""

import os
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from coxless._internal.pytorch.private import wrapping_torch_save
from coxless.protocol.variables import variable

_unlink = os.unlink
"""Past the wrapper of `Deletions`."""


def atomic_saves(wrote: Callable[[str], None] = lambda path: None) -> AbstractContextManager[None]:
    """Within it, a file is replaced when it is whole, however the script has imported `torch.save`.

    wrote: gets the path of each such file.
    """
    return wrapping_torch_save(partial(_writer, wrote))


@contextmanager
def _writer(
    wrote: Callable[[str], None], original: Callable[[Any], AbstractContextManager[Any]], file: Any
) -> Iterator[Any]:
    with ExitStack() as opened:
        target, draft = os.path.realpath(file) if isinstance(file, str) else "", None
        with suppress(OSError):  # torch then says what is wrong, or writes in place
            if target and _is_replaceable(target):
                draft = opened.enter_context(_draft(target))
        with ExitStack() as linked:
            if draft is not None:  # the archive within is named after the file
                try:
                    folder = linked.enter_context(tempfile.TemporaryDirectory(prefix="coxless-save-"))
                    os.symlink(draft, name := os.path.join(folder, os.path.basename(file)))
                except OSError:
                    name = draft
            writer = original(file if draft is None else name)
        with writer as archive:
            yield archive
        if draft is not None:
            _replace(draft, target)
            wrote(file)


def _is_replaceable(target: str) -> bool:
    if not os.path.lexists(target):
        return True
    found = os.stat(target)
    return stat.S_ISREG(found.st_mode) and found.st_nlink == 1 and os.access(target, os.W_OK)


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


def _replace(draft: str, target: str) -> None:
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
        shutil.copyfile(draft, target)
