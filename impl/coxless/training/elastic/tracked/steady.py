"""Keeps parts of the private state that seldom change out of most votes."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any

Tree = dict[str, Any]
_PREFIX = "steady "


class Steady:
    """Moves a part to the private state's "rare" key while it is the same object as at the last savepoint."""

    def __init__(self, paths: Iterable[Sequence[str]]) -> None:
        """paths: the keys that lead to each part. One that leads nowhere is left out."""
        self._paths = {_PREFIX + json.dumps(path): path for path in paths}
        self._last: dict[str, object] = {}

    def hoisted(self, private: Tree) -> Tree:
        """The tree to send. The given one stays as it is."""
        rare = dict(private["rare"])
        for name, path in self._paths.items():
            part: Any = private
            for key in path:
                part = part and part.get(key)
            if part and self._last.get(name) is part:
                rare[name], private = part, _replaced(private, path, None)
            self._last[name] = part
        return private | {"rare": rare}


def lowered(private: Tree) -> Tree:
    """Undo `Steady.hoisted`."""
    for name, part in private["rare"].items():
        if name.startswith(_PREFIX):
            private = _replaced(private, json.loads(name.removeprefix(_PREFIX)), part)
    return private


def _replaced(tree: Tree, path: Sequence[str], part: Any) -> Tree:
    return tree | {path[0]: _replaced(tree[path[0]], path[1:], part) if len(path) > 1 else part}
