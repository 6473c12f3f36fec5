"""The fixtures of this folder."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.impl.launcher.watch.launchers import Launchers


@pytest.fixture
def launchers(quick_processes: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Launchers]:
    """Its ranks work in a new folder."""
    monkeypatch.chdir(tmp_path)
    with Launchers() as started:
        yield started
