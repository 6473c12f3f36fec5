"""Runs the saved text of a script as Python would run its file."""

import builtins
import os
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from types import CodeType, ModuleType

from coxless._internal.introspection.frames import module_of
from coxless.launcher.source_snapshot.ledger import Fact
from coxless.launcher.source_snapshot.sources import Sources, text_of


def save_script(sources: Sources, file: str) -> tuple[bytes, str] | None:
    """Save a script. If it is not what the launch began with, returns that text and the real path that it had."""
    path, ledger = os.path.abspath(file), sources.ledger
    on_disk = text_of(path) if os.path.isfile(path) else None
    if on_disk is not None and b"\0" not in on_disk:  # no archive, and no bytecode
        ledger.add(Fact.SOURCE, path, on_disk.decode("latin-1"))
    if (text := sources.saved_text(path)) is None:
        return None
    saved = text, ledger.add(Fact.SCRIPT, path, real := os.path.realpath(path))
    sources.show(file, text, is_edited=text != on_disk)
    return None if saved == (on_disk, real) else saved


def new_main() -> ModuleType:
    """Replace `__main__` by an empty one."""
    sys.modules["__main__"] = module = ModuleType("__main__")
    vars(module).update(__builtins__=builtins)
    return module


def execute(code: CodeType, file: str, module: ModuleType) -> None:
    """Run a script's code in its module."""
    vars(module).update(__file__=file, __loader__=SourceFileLoader("__main__", file))
    exec(code, vars(module))


def report_as_python(run: Callable[[], None]) -> None:
    """Call `run`. An error is printed without the frames that lead to the script, and ends the process."""
    try:
        run()
        return
    except Exception as error:  # noqa: BLE001  (it is reported below)
        trace = error.__traceback__
        while trace is not None and module_of(trace.tb_frame).startswith("coxless."):
            trace = trace.tb_next
        uncaught = error.with_traceback(trace)
    sys.last_exc = uncaught
    sys.last_type, sys.last_value, sys.last_traceback = type(uncaught), uncaught, trace
    sys.excepthook(type(uncaught), uncaught, trace)
    sys.exit(1)


class SavedScript:
    """The importer of a script's path. Python asks for one before it opens the file, and then runs its `__main__`."""

    def __init__(self, file: str, text: bytes, real_path: str) -> None:
        self._file, self._text, self._folder = file, text, os.path.dirname(real_path)

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        """Lead Python to the end of this file."""
        return spec_from_file_location(fullname, __file__) if fullname == "__main__" else None

    def run(self) -> None:
        """Run the text."""
        sys.path[:1] = [] if sys.flags.safe_path else [self._folder]
        execute(compile(self._text, self._file, "exec", dont_inherit=True), self._file, new_main())


if __name__ == "__main__":
    __name__ = "coxless.launcher.source_snapshot.script"  # else its frames would count as the script's
    report_as_python(sys.path_importer_cache.pop(sys.path[0]).run)  # type: ignore[union-attr]
