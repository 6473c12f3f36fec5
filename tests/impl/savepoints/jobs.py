"""Runs the scripts under a real supervisor, and without coxless for the reference."""

import json
import os
import re
import socket
import subprocess
import sys
import time
from datetime import timedelta
from functools import cache
from pathlib import Path

import pytest

from coxless import events
from coxless.launcher.supervisor import Supervisor, backoff
from coxless.savepoints.launcher.extension import Savepoints

SCRIPTS = Path(__file__).parent / "scripts"


class Job:
    """One run of `coxless run`. `settings` are its flags, and variables of the script."""

    def __init__(self, script, ranks, folder, *, restarts=10, every=None, checkpoint=None, standby=None, **variables):
        flags = {"COXLESS_SAVEPOINT_EVERY": every, "COXLESS_CHECKPOINT": checkpoint, "FOLDER": folder}
        flags["OMP_NUM_THREADS"] = 1  # sums depend on it
        self.folder, self.lines, self.events = folder, [], []
        self.supervisor = Supervisor(
            [sys.executable, str(SCRIPTS / script)],
            ranks=ranks,
            restart=backoff(restarts, first=timedelta(0)),
            environment={name: str(value) for name, value in (flags | variables).items() if value is not None},
            on_line=lambda rank, stream, line: self.lines.append((rank, stream, line)),
            on_event=self._leave_a_file,
            grace=timedelta(minutes=1),
            standby=standby,
            extension=Savepoints,
        )

    def _leave_a_file(self, event):
        """A script can wait for these."""
        if event.name in ("run_stopping", "standby_ready"):
            (self.folder / event.name).touch()

    def run(self):
        """A script's line "stop the job" stands for SIGTERM to the launcher."""
        listener = lambda name, details: self.events.append({"event": name, **details})  # noqa: E731
        events.listeners.append(listener)
        try:
            with self.supervisor as supervisor:
                while not supervisor.poll():
                    if any(line == "stop the job" for _, _, line in self.lines):
                        supervisor.request_stop()
                        break
                    time.sleep(0.005)
        finally:
            events.listeners.remove(listener)
        self.code = supervisor.exit_code
        return self

    def told(self, event, *fields):
        """These fields of each such event."""
        found = [tuple(each[field] for field in fields) for each in self.events if each["event"] == event]
        return [each[0] for each in found] if len(fields) == 1 else found

    @property
    def results(self):
        """The last one of each rank."""
        return {rank: line for rank, _, line in self.lines if line.startswith("result")}

    @property
    def errors(self):
        return "\n".join(line for _, stream, line in self.lines if stream == "stderr")

    def steps(self, rank=0):
        return [int(line.split()[1]) for own, _, line in self.lines if own == rank and line.startswith("step ")]


def unmodified(script, ranks, **variables):
    """Each rank's result without coxless, started as torchrun does."""
    return _unmodified(script, ranks, json.dumps(variables, sort_keys=True))


@cache
def _unmodified(script, ranks, variables):
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        common = {
            **os.environ,
            **{name: str(value) for name, value in json.loads(variables).items()},
            **{"UNMODIFIED": "1", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "WORLD_SIZE": str(ranks)},
            **{"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserved.getsockname()[1])},
        }
        command = [sys.executable, str(SCRIPTS / script)]
        started = [
            subprocess.Popen(command, env=common | {"RANK": str(rank)}, stdout=subprocess.PIPE, text=True)
            for rank in range(ranks)
        ]
        printed = [each.communicate()[0] for each in started]
    return {rank: re.search("^result.*", text, re.MULTILINE)[0] for rank, text in enumerate(printed)}


real_jobs = [pytest.mark.processes, pytest.mark.usefixtures("quick_processes")]
