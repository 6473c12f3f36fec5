"""Calls a function when a module has been imported."""

import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial

import wrapt


class ImportHook:
    """Runs each action once, when the outermost import of a watched module has ended."""

    def __init__(self, actions: Mapping[str, Callable[[], object]], around: Iterable[str]) -> None:
        """actions: by the name of the module. around: other modules whose import has to end first."""
        self._actions, self._awaited = dict(actions), {*actions, *around}
        self._is_acting = False

    def install(self) -> None:
        """Begin to watch, and run the actions of the modules that are imported already."""
        for name in sorted(self._awaited):
            wrapt.register_post_import_hook(partial(self._imported, name), name)

    def _imported(self, name: str, _: object) -> None:
        self._awaited.discard(name)
        if self._is_acting or any(map(_is_being_imported, tuple(self._awaited))):
            return
        self._is_acting = True  # an action imports, too
        try:
            while ready := next((each for each in self._actions if sys.modules.get(each)), None):
                self._actions.pop(ready)()
        finally:
            self._is_acting = False


def _is_being_imported(name: str) -> bool:
    return getattr(getattr(sys.modules.get(name), "__spec__", None), "_initializing", False)
