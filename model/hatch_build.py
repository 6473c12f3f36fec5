"""Puts the corpus of traces into the wheel, so that its traces open by name wherever coxless is installed."""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class NamedTraces(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":  # it reads the folder itself, and copies would go stale
            return
        corpus = Path(self.root) / "traces"
        for path in (*corpus.glob("*.itf.json"), *corpus.glob("*/*.itf.json")):
            build_data["force_include"][str(path)] = f"coxless_model/runs/named/{path.relative_to(corpus)}"
