"""The working directory of the user's code. Its files outlast a rank's restart, but not the run."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch


class Folder:
    """A temporary directory with a link to each entry of the real working directory, which is copied on write."""

    def __init__(self, parent: Path) -> None:
        self._real, self._parent = Path.cwd(), parent
        self._work, self._temporary = parent / "work", parent / "tmp"
        self._written, self._entries = True, 0

    @contextlib.contextmanager
    def fresh(self) -> Iterator[None]:
        """Enter the directory as it was before any run. `tempfile` gets an empty one too."""
        if self._written or self._count() != self._entries:
            for each in (self._work, self._temporary):
                shutil.rmtree(each, ignore_errors=True)
            self._temporary.mkdir()
            self._mirror(self._real, self._work)
            self._written, self._entries = False, self._count()
        with contextlib.chdir(self._work), patch.object(tempfile, "tempdir", str(self._temporary)):
            yield

    def before_writing(self, path: object, *, only_its_entry: bool) -> None:
        """Replace the links on the way to `path` by copies, so that the real files stay as they are.

        only_its_entry: The change is to the directory that has `path`, as by a rename.
        """
        if not isinstance(path, str | bytes | os.PathLike):
            return
        target = Path(os.path.abspath(os.fsdecode(path)))
        target = target.parent if only_its_entry else target
        self._written |= target.is_relative_to(self._parent)
        if not target.is_relative_to(self._work):
            return
        for relative in reversed([target.relative_to(self._work), *target.relative_to(self._work).parents]):
            real = link.readlink() if (link := self._work / relative).is_symlink() else self._parent
            if real.is_absolute() and not real.is_relative_to(self._parent) and (real.is_dir() or real.is_file()):
                link.unlink()
                self._mirror(real, link) if real.is_dir() else shutil.copy(real, link)

    def _count(self) -> int:
        """Count the entries, to notice those that compiled code has made."""
        return len(os.listdir(self._work)) + len(os.listdir(self._temporary))

    def _mirror(self, real: Path, copy: Path) -> None:
        copy.mkdir()
        for each in real.iterdir():
            if each != self._parent:
                (copy / each.name).symlink_to(each)


@contextlib.contextmanager
def temporary_folder() -> Iterator[Folder]:
    with tempfile.TemporaryDirectory(prefix="coxless-code-", ignore_cleanup_errors=True) as parent:
        yield Folder(Path(parent).resolve())
