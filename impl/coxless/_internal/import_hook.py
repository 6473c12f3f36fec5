"""Calls a function when a module has been imported."""

import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import ClassVar

import wrapt


class ImportHook:
    """Runs each action once, when the outermost import of a watched module has ended."""

    running: ClassVar[list[object]] = []
    """The hooks that look at modules or act just now. Their imports are not the script's."""

    def __init__(self, actions: Mapping[str, Callable[[], object]], around: Iterable[str]) -> None:
        """actions: by the name of the module. around: other modules whose import has to end first."""
        self._actions, self._awaited = dict(actions), {*actions, *around}

    def install(self) -> None:
        """Begin to watch, and run the actions of the modules that are imported already."""
        for name in sorted(self._awaited):
            wrapt.register_post_import_hook(partial(self._imported, name), name)

    def _imported(self, name: str, _: object) -> None:
        self._awaited.discard(name)
        if self in self.running:  # an action imports, too
            return
        self.running.append(self)
        try:
            if any(map(_is_being_imported, tuple(self._awaited))):
                return
            while ready := next((each for each in self._actions if sys.modules.get(each)), None):
                self._actions.pop(ready)()
        finally:
            self.running.remove(self)


def _is_being_imported(name: str) -> bool:
    return getattr(getattr(sys.modules.get(name), "__spec__", None), "_initializing", False)
