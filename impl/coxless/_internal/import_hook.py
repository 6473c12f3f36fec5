"""Calls a function when a module has been imported."""

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib.machinery import BuiltinImporter, ModuleSpec
from types import ModuleType
from typing import Any


class ImportHook:
    """A finder for `sys.meta_path`. Each action runs once, when the outermost import of a watched module has ended."""

    def __init__(self, actions: Mapping[str, Callable[[], object]], around: Iterable[str]) -> None:
        """actions: by the name of the module. around: other modules whose import has to end first."""
        self._actions, self._watched = dict(actions), {*actions, *around}
        self._depth = 0

    def install(self) -> None:
        """Begin to watch, and run the actions of the modules that a standby has imported."""
        finders: list[Any] = sys.meta_path
        finders.insert(finders.index(BuiltinImporter), self)  # after the standby's recorder, which has to see all
        self._act()

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Find a watched module as the later finders do."""
        if name not in self._watched:
            return None
        finders: list[Any] = sys.meta_path
        later = (each for each in finders[finders.index(self) + 1 :] if hasattr(each, "find_spec"))
        spec: ModuleSpec | None = next(filter(None, (each.find_spec(name, path, target) for each in later)), None)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            spec.loader = _Loader(spec.loader, self._execute)  # type: ignore[assignment]
        return spec

    def _execute(self, loader: Any, module: ModuleType) -> None:
        self._depth += 1
        try:
            loader.exec_module(module)
        finally:
            self._depth -= 1
        self._act()

    def _act(self) -> None:
        while not self._depth and (name := next((each for each in self._actions if sys.modules.get(each)), None)):
            self._depth += 1  # an action imports, too
            try:
                self._actions.pop(name)()
            finally:
                self._depth -= 1


class _Loader:
    """Stands in for a loader until its module runs."""

    def __init__(self, loader: Any, execute: Callable[[Any, ModuleType], None]) -> None:
        self._loader, self._execute = loader, execute

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._execute(self._loader, module)
