"""Imports each module of the user with the text that it had at its first import in the launch.

Patches:
    - `SourceFileLoader.get_code`, a hook in `sys.path_hooks` and entries in `linecache`: any restart runs the sources
      of the launch. After an edit, `open(__file__)` gives the new text.
"""

import io
import linecache
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import machinery
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader
from importlib.util import cache_from_source, decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType

from coxless.launcher.source_snapshot.ledger import Fact, Launch, Ledger, modified
from coxless.launcher.standby.files import stamp

_EDITED = "{} has changed. The job goes on with the text that it began with, and a new launch takes the edit"
_REINSTALLED = (
    "{} was installed anew during this launch, and the restarted ranks run the new version. "
    "If you do not mean that, restore the old one"
)


def text_of(path: str) -> bytes | None:
    """The bytes of a file; None if it cannot be read."""
    try:
        return Path(path).read_bytes()
    except OSError:
        return None


class Sources:
    """Serves the imports of a process from the saved texts of the user's modules."""

    def __init__(self, launch: Launch, ledger: Ledger, installed: tuple[str, ...], replays: Callable[[], bool]) -> None:
        """installed: folders that are not the user's. replays: whether the rank repeats its set-up after a fault."""
        self.launch, self.ledger = launch, ledger
        self._installed, self._replays = installed, replays
        self._loaded: set[str] = set()
        self._get_code = SourceFileLoader.get_code

    def install(self) -> None:
        """Serve the imports of this process from now on."""
        # No finder would do: editable installs and `spec_from_file_location` make their own loaders of this class.
        SourceFileLoader.get_code = lambda loader, fullname: self._code(loader, fullname)  # type: ignore[method-assign, assignment, arg-type]
        sys.path_hooks.insert(len(sys.path_hooks) - 1, self._finder)  # before Python's own for folders
        for folder in [each for each in sys.path_importer_cache if self._is_users(os.path.abspath(each))]:
            del sys.path_importer_cache[folder]

    def saved_text(self, path: str) -> bytes | None:
        """The text that has to run for a file; None if that is whatever the disk has."""
        if (text := self.ledger[Fact.SOURCE].get(path)) is None:
            return None
        is_regenerated = path in self.ledger[Fact.VOLATILE] and modified(path) > self.launch.start
        return None if is_regenerated else text.encode("latin-1")

    def save(self, path: str, text: bytes) -> bytes:
        """Save a file's text, unless another process was first. Returns the text to run."""
        if path not in self.ledger[Fact.SOURCE] and modified(path) > self.launch.began:
            self.ledger.add(Fact.VOLATILE, path)  # the set-up may have generated it
        self.ledger.add(Fact.SOURCE, path, text.decode("latin-1"))
        return text if (saved := self.saved_text(path)) is None else saved

    def show(self, file: str, text: bytes, *, is_edited: bool) -> None:
        """Have tracebacks and `inspect` see the text that runs."""
        with suppress(SyntaxError, ValueError):
            lines = [line.removesuffix("\n") + "\n" for line in io.StringIO(decode_source(text))]
            linecache.cache[file] = len(text), None, lines, file  # without a time it is never read again
        if is_edited:
            self.ledger.add(Fact.WARNING, file, _EDITED.format(file))

    def _is_users(self, path: str) -> bool:
        return not (path + os.sep).startswith(self._installed)

    def _code(self, loader: SourceFileLoader, name: str) -> CodeType | None:
        if not self._is_users(path := os.path.abspath(file := os.fspath(loader.path))):
            if name and "." not in name and name not in sys.stdlib_module_names:
                self._compare_library(name, path)
            return self._get_code(loader, name)
        if type(loader).get_data is not SourceFileLoader.get_data:  # it decodes the file, whose bytes are no source
            return self._get_code(loader, name)
        if path in self._loaded and not self._replays():  # a reload asks for the edit
            linecache.cache.pop(file, None)
            return self._get_code(loader, name)
        self.ledger.refresh()
        on_disk, text, code = text_of(path), self.saved_text(path), None
        if text is None:
            code = self._get_code(loader, name)  # first, so that a file with a syntax error is not saved
            if on_disk is None:
                return code
            text = self.save(path, on_disk)
        self._loaded.add(path)
        self.show(file, text, is_edited=text != on_disk)
        if text != on_disk or _may_have_stale_cache(path):
            return loader.source_to_code(text, file)
        return code or self._get_code(loader, name)

    def _compare_library(self, name: str, path: str) -> None:
        if self.ledger.add(Fact.LIBRARY, path, now := stamp(path)) != now:
            self.ledger.add(Fact.WARNING, path, _REINSTALLED.format(name))

    def has_files_in(self, folder: str) -> bool:
        """Whether a saved file lies below this folder."""
        return any(each.startswith(folder + os.sep) for each in list(self.ledger[Fact.SOURCE]))

    def _finder(self, entry: str) -> FileFinder:
        with suppress(OSError):  # the working folder is gone
            folder = os.path.abspath(entry)
            if self._is_users(folder) and (os.path.isdir(folder) or self.has_files_in(folder)):
                return _Finder(entry, self)
        raise ImportError("not a folder of the user", path=entry)


def _may_have_stale_cache(path: str) -> bool:
    """Python compares whole seconds, so it misses an edit of the same length just after it has written the cache."""
    return 0 <= modified(path) - modified(cache_from_source(path)) < 1


class _Finder(FileFinder):
    """Finds in a folder what the launch has found there, although files were deleted or added since."""

    def __init__(self, entry: str, sources: Sources) -> None:
        super().__init__(
            entry,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )
        self._sources = sources

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        sources, stem = self._sources, os.path.join(self.path, fullname.rpartition(".")[2])
        ledger, key = sources.ledger, os.path.abspath(stem)
        for suffix in (f"{os.sep}__init__.py", ".py"):
            if key + suffix in ledger[Fact.SOURCE]:
                return spec_from_file_location(fullname, stem + suffix)
        spec = super().find_spec(fullname, target)
        if spec is not None and spec.origin and key in ledger[Fact.ABSENT] and self._is_added(spec.origin):
            spec = None
        if spec is None and sources.has_files_in(key):  # a namespace package
            spec = ModuleSpec(fullname, None)
            spec.submodule_search_locations = [stem]
        if spec is None or spec.origin is None:
            ledger.add(Fact.ABSENT, key)
        return spec

    def _is_added(self, file: str) -> bool:
        """Whether it is a source from before this restart. A later one may be the work of the set-up."""
        launch = self._sources.launch
        try:
            return launch.restarted and file.endswith(".py") and os.path.getctime(file) < launch.start
        except OSError:
            return False
