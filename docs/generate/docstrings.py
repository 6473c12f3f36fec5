"""Sections of module docstrings, such as `Format:` and `Patches:`. They are read from the source, without imports."""

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def docstrings(title: str, *paths: str) -> str:
    """The sections with this title in some files, or in all modules of some folders. An `_` in it means a space."""
    bodies = []
    for path in paths:
        if not (found := list(sections(title.replace("_", " "), ROOT / path).values())):
            raise ValueError(f"no module docstring in {path} has a section `{title}:`")
        bodies += found
    return "\n".join(bodies)


def sections(title: str, path: Path) -> dict[Path, str]:
    """By module, the indented lines below `TITLE:` in its docstring."""
    return {file: body for file in _modules(path) if (body := _section(title, file.read_text(encoding="utf-8")))}


def _modules(path: Path) -> Iterator[Path]:
    yield from sorted(path.rglob("*.py")) if path.is_dir() else [path]


def _section(title: str, source: str) -> str:
    if f"\n{title}:\n" not in source:  # spares the parse of most modules
        return ""
    docstring = ast.get_docstring(ast.parse(source), clean=False) or ""
    found = re.search(rf"^{title}:\n((?:(?:    .*)?\n)+)", docstring, re.MULTILINE)
    return textwrap.dedent(found[1]).strip() if found else ""
