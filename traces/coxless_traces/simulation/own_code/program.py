"""Loads the user's code anew for each simulated process, so that no two share a global variable."""

import contextlib
import importlib.util
import inspect
import sys
import sysconfig
from collections.abc import Callable, Container, Iterable, Iterator
from functools import cache
from itertools import islice
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any
from unittest.mock import patch

Train = Callable[[Any, int, int], Any]
_NEVER_OWN = ("torch", "numpy", "__main__")
_SMALL = 100
"""The most files of an installed package that each process imports anew, if it calls the store."""


class UncheckableCodeError(Exception):
    """Raised when `check_code` cannot check the code at all. The message says why, and what to change."""


class Program:
    """The user's training function, with its file and the modules that are not installed libraries.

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
        self._adopted: set[str] = set()
        self._hidden: dict[str, ModuleType] = {}
        self._is_users = cache(self._is_users)  # type: ignore[method-assign]
        if self._module in sys.modules and not self.owns(self._module):
            self._module += "_checked"  # the file is named like a library

    def owns(self, module: str) -> bool:
        """Whether `module` is one of the user's, of which each simulated process imports its own copy."""
        top = module.partition(".")[0]
        return self._given is None and (top in self._adopted or self._is_users(top))

    def _is_users(self, top: str) -> bool:
        places = _places(top)
        if any(each.parent in self._folders for each in places):
            return True
        return any(not _is_library_folder(each.parent) and not _is_compiled(each) for each in places)

    def shared(self, modules: Iterable[str]) -> list[str]:
        """Return those packages of `modules` that the ranks share, although they may keep a rank's state."""
        tops = {each.partition(".")[0] for each in modules if not self.owns(each)} - sys.stdlib_module_names
        return sorted(each for each in tops - {self._module.partition(".")[0]} if _places(each))

    def adopt(self, modules: Iterable[str]) -> bool:
        """Own the small shared packages of `modules` from now on, and return whether there was one."""
        for top in self.shared(modules) if self._given is None else ():
            places = _places(top)
            files = islice((file for each in places for file in each.rglob("*.py")), _SMALL + 1)
            if len([*files]) <= _SMALL and not any(map(_is_compiled, places)):
                self._adopted.add(top)
                self._hide()
                return True
        return False

    def _hide(self) -> None:
        self._hidden |= {name: sys.modules.pop(name) for name in [*filter(self.owns, list(sys.modules))]}

    @contextlib.contextmanager
    def importable(self) -> Iterator[None]:
        """Within the block, the file's folder is in `sys.path`, and the user's modules are not in `sys.modules`."""
        with patch.object(sys, "path", [*map(str, self._folders), *sys.path]):
            self._hide()
            try:
                yield
            finally:
                sys.modules.update(self._hidden)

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


def _places(top: str) -> list[Path]:
    """Return the file or the folders of a top-level module; none for coxless and the modules of `_NEVER_OWN`."""
    if top.startswith("coxless") or top in _NEVER_OWN:
        return []
    try:
        spec = importlib.util.find_spec(top)
    except ImportError, ValueError:
        return []
    places = () if spec is None else spec.submodule_search_locations or [spec.origin or ""]
    return [Path(each) for each in places if Path(each).is_absolute()]


@cache
def _is_library_folder(folder: Path) -> bool:
    is_installed = any(each.endswith("-packages") for each in folder.parts) or any(folder.glob("*.dist-info"))
    return is_installed or folder.resolve().is_relative_to(Path(sysconfig.get_path("stdlib")).resolve())


def _is_compiled(place: Path) -> bool:
    """Whether a module has an extension, which cannot be imported twice."""
    return place.suffix == ".so" or any(place.rglob("*.so"))
