"""Starts of one launch, one after the other. They need neither a supervisor nor torch."""

import os
import subprocess
import sys
import time
from pathlib import Path
from textwrap import dedent

import pytest

import coxless
from coxless.launcher.source_snapshot.keeper import LedgerKeeper
from coxless.launcher.standby.hook import with_seeding


class Starts:
    def __init__(self, folder):
        self.folder, self.keeper = folder, None
        search = f"{folder / 'site'}:{Path(coxless.__file__).parents[1]}"  # the latter may be a mutant
        self.environment = os.environ | {"PYTHONPATH": search, "PYTHONDONTWRITEBYTECODE": ""}
        self.write({"site/libraries-1.dist-info/METADATA": ""})

    def write(self, files):
        for name, text in files.items():
            (path := self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(dedent(text))

    def plain(self, *words, environment=None):
        """The exit code and the output of Python alone."""
        command, environment = [sys.executable, *words], environment or self.environment
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
        return done.returncode, done.stdout, done.stderr

    def start(self, *words, has_savepoints=True):
        """The same of the launch's next start."""
        restarted = self.keeper is not None
        self.keeper = self.keeper or LedgerKeeper(self.folder / f"ledger{time.time_ns()}", ())
        variable = self.keeper.variable(restarted=restarted, has_savepoints=has_savepoints)
        return self.plain(*words, environment=with_seeding(self.environment | variable, self.folder))

    def end_launch(self):
        if self.keeper is not None:
            self.keeper.close()
        self.keeper = None


@pytest.fixture
def starts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield (made := Starts(tmp_path))
    made.end_launch()
