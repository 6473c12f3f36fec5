"""A project with a script, and libraries that are installed for it. Neither needs torch."""

import json
import sys
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from textwrap import dedent

import pytest

import coxless
from coxless.launcher.standby import keeper
from coxless.launcher.supervisor import Kind, Standby, Supervisor, backoff
from coxless.savepoints.launcher.extension import Savepoints
from tests.project.tiers.polling import until

WITNESS = "import os; loaded_by = os.getpid()\n"
"""A module has been imported ahead if its `loaded_by` is another process than the rank."""
PRELUDE = """\
import json, os, sys, time
def tell(**facts):
    ahead = [name for name, each in sys.modules.items() if vars(each).get("loaded_by", os.getpid()) != os.getpid()]
    print(json.dumps({"pid": os.getpid(), "ahead": sorted(ahead), **facts}))
"""
TORCH = "default_generator = type('', (), {'seed': int})(); get_rng_state = lambda: memoryview(b'')\n"
"""As much of torch as a standby uses."""
END = "\ntell()\ntime.sleep(600)\n"


class Project(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder, self.events, self.lines = folder, [], []
        self.search = f"{folder / 'site'}:{Path(coxless.__file__).parents[1]}"  # the latter may be a mutant
        self.write("site/libraries-1.dist-info/METADATA", "")
        self.library("heavy")

    def write(self, name, code):
        (path := self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(code)

    def library(self, name, code=""):
        self.write(f"site/{name}.py", WITNESS + dedent(code))

    def script(self, code, end=END):
        self.write("work/train.py", PRELUDE + dedent(code) + end)

    def start(self, words=("work/train.py",), *, ranks=2, standby=Standby(["heavy"]), **environment):  # noqa: B008
        self.supervisor = Supervisor(
            [sys.executable, *words],
            ranks=ranks,
            store=f"file://{self.folder}/store",
            restart=backoff(9, first=timedelta(0)),
            standby=standby,
            extension=Savepoints,
            environment={"PYTHONPATH": self.search, "PYTHONDONTWRITEBYTECODE": "1", **environment},
            on_event=self.events.append,
            on_line=lambda *line: self.lines.append(line),
        )
        self.enter_context(self.supervisor)
        return [self.told(rank, poll=False) for rank in range(ranks)]  # so the standby sees all notes at once

    def of(self, kind):
        return [event for event in self.events if event.kind is kind]

    def until(self, condition, *, poll=True):
        return until(
            condition,
            lambda: (list(map(str, self.events)), self.lines),
            meanwhile=lambda: poll and self.supervisor.poll(),
        )

    def told(self, rank, *, poll=True):
        """What the present process of the rank tells first."""

        def facts():
            told = [json.loads(line) for of, stream, line in self.lines if (of, stream) == (rank, "stdout")]
            return [each for each in told if each["pid"] == self.supervisor.pid(rank)]

        return self.until(facts, poll=poll)[0]

    def all_have_told(self):
        pids = {json.loads(line)["pid"] for _, stream, line in self.lines if stream == "stdout"}
        return bool(running := self.supervisor.running()) and pids >= set(map(self.supervisor.pid, running))

    def ready(self, times=1):
        """The event, once the standby has all imports so far."""
        self.until(lambda: len(self.of(Kind.STANDBY_READY)) >= times)
        inner = self.supervisor._starter and self.supervisor._starter.keeper
        self.until(lambda: inner._announced and inner._asked_at is None and inner._text == inner._notes.read_bytes())
        return self.of(Kind.STANDBY_READY)[-1]

    def lost(self):
        """Why the job has no standby any more."""
        return self.until(lambda: self.of(Kind.STANDBY_LOST))[0].detail

    def restart(self, *ranks):
        """Kill the ranks at once, and return what the successor of the last one tells."""
        before = len(self.of(Kind.RESTARTED))
        for rank in ranks:
            assert self.supervisor.kill(rank)
        self.until(lambda: len(self.of(Kind.RESTARTED)) == before + len(ranks))
        return [self.told(rank) for rank in ranks][-1]


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(keeper, "_SETTLED", 0.02)
    monkeypatch.setattr(keeper, "_LOOK_EVERY", 0.01)
    with Project(tmp_path) as made:
        yield made
