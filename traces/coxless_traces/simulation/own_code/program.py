"""Loads the user's code anew for each simulated process, so that no two share a global variable."""

import contextlib
import importlib.util
import inspect
import sys
from collections.abc import Callable, Container, Iterable, Iterator
from functools import cache
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any
from unittest.mock import patch

Train = Callable[[Any, int, int], Any]


class UncheckableCodeError(Exception):
    """Raised when `check_code` cannot check the code at all. The message says why, and what to change."""


class Program:
    """The user's training function, with its file and the modules beside it.

    The constructor raises UncheckableCodeError if `code` is no function, or its file cannot be compiled.
    """

    def __init__(self, code: str | Train) -> None:
        self._given: Train | None = None
        if isinstance(code, str):
            file, _, self.function = code.rpartition(":")
            if not file or not self.function.isidentifier():
                raise UncheckableCodeError(f"{code!r} names no function: write FILE.py:FUNCTION")
        else:
            inner: Any = inspect.unwrap(getattr(code, "func", code))
            if not hasattr(inner, "__code__"):
                raise UncheckableCodeError(f"{code!r:.80} is no function: give train(store, rank, world_size)")
            file, self.function = inner.__code__.co_filename, inner.__name__
            if inner.__module__ == "__main__" or inner.__globals__.get(self.function) is not code:
                self._given = code  # a closure cannot be imported
        self.name, self.file = f"{file}:{self.function}", Path(file).absolute()
        self._path = file if self._given else str(self.file)
        try:
            self._code = None if self._given else compile(self.file.read_bytes(), self.file, "exec", dont_inherit=True)
        except (OSError, SyntaxError, ValueError) as error:
            raise UncheckableCodeError(f"{file} cannot be loaded: {error}") from None
        root = next(each for each in self.file.parents if not (each / "__init__.py").exists())
        self._module = ".".join(self.file.relative_to(root).with_suffix("").parts)
        self._folders = [] if root.name.endswith("-packages") else [self.file.parent, root, Path.cwd()]
        self._is_beside = cache(self._is_beside)  # type: ignore[method-assign]
        if self._module in sys.modules and not self.owns(self._module):
            self._module += "_checked"  # the file is named like a library

    def owns(self, module: str) -> bool:
        """Whether `module` is one of the user's, of which each simulated process imports its own copy."""
        return self._given is None and self._is_beside(module.partition(".")[0])

    def _is_beside(self, top: str) -> bool:
        if top.startswith(("coxless", "__main__")):
            return False
        try:
            spec = importlib.util.find_spec(top)
        except (ImportError, ValueError):
            return False
        places = () if spec is None else spec.submodule_search_locations or [spec.origin or ""]
        return any(Path(each).is_absolute() and Path(each).parent in self._folders for each in places)

    @contextlib.contextmanager
    def importable(self) -> Iterator[None]:
        """Within the block, the file's folder is in `sys.path`, and the user's modules are not in `sys.modules`."""
        with patch.object(sys, "path", [*map(str, self._folders), *sys.path]):
            hidden = {name: sys.modules.pop(name) for name in [*filter(self.owns, list(sys.modules))]}
            try:
                yield
            finally:
                sys.modules.update(hidden)

    def load(self, modules: dict[str, ModuleType]) -> Any:
        """Execute the user's file for a new simulated process, and return its function; None if it is not defined.

        modules: that process's private modules, to which the file's module is added.
        """
        if self._code is None:
            return self._given
        module = modules[self._module] = sys.modules[self._module] = ModuleType(self._module)
        module.__file__, module.__package__ = str(self.file), self._module.rpartition(".")[0]
        exec(self._code, vars(module))
        return getattr(module, self.function, None)

    def where(self, frames: Iterable[tuple[FrameType, int]], modules: Container[str], *, own_only: bool = False) -> str:
        """Return `file:line in function` for the innermost frame of the user's code, or "" if there is none.

        `frames` go from the inside out. Unless `own_only` is set, a library's frame is the fallback.
        """
        fallback = ""
        for frame, line in frames:
            code, module = frame.f_code, frame.f_globals.get("__name__", "")
            place = f"{code.co_filename.rpartition('/')[2]}:{line} in {code.co_name}"
            if module in modules or code.co_filename == self._path:
                return place
            if not fallback and not own_only and not module.startswith("coxless_traces.simulation"):
                fallback = place
        return fallback
