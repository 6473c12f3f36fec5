"""Jobs of several launchers on the loopback, each a real `coxless run`."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from coxless.stores.listening import bind
from coxless.stores.server import start_server
from tests.impl.savepoints.jobs import SCRIPTS
from tests.project.tiers.polling import until

PATIENCE = 150


class Launcher:
    def __init__(self, command, variables, log):
        self._log, self._events = log, log.with_suffix(".jsonl")
        self._events.touch()
        with log.open("w") as output:
            environment = os.environ | variables | {"COXLESS_EVENTS": str(self._events)}
            self.process = subprocess.Popen(command, env=environment, stdout=output, stderr=output)

    @property
    def output(self):
        return self._log.read_text()

    @property
    def rescued(self):
        found = re.search("to go on from it, add --checkpoint (.*)", self.output)
        return found and Path(found[1])

    def told(self, event, field):
        lines = map(json.loads, self._events.read_text().split("\n")[:-1])
        return [each[field] for each in lines if each["event"] == event]

    def until(self, condition):
        """Wait until a function returns something, or the output has a pattern."""
        found = condition if callable(condition) else lambda: re.search(condition, self.output)

        def look():
            ended, value = self.process.poll() is not None, found()
            assert value or not ended, condition
            return value

        return until(look, str(condition), seconds=PATIENCE)

    def commits(self):
        """Wait for one more savepoint."""
        before = len(self.told("savepoint_committed", "position"))
        return self.until(lambda: self.told("savepoint_committed", "position")[before:])[-1]

    def wait(self):
        return self.process.wait(PATIENCE)

    def kill(self):
        self.process.kill()
        self.wait()


class Machines:
    def __init__(self, folder, store):
        self.folder, self.store, self.launchers = folder, store, []
        self.meeting = self.reserved = None

    def use_endpoint(self):
        """Let node 0 run the store. Returns its address."""
        self.reserved = bind("127.0.0.1", 0)
        self.meeting = f"--master-addr 127.0.0.1 --master-port {self.reserved.getsockname()[1]}"
        return f"127.0.0.1:{self.reserved.getsockname()[1]}"

    def job(self, script, flags, **variables):
        """Say what all launchers get. Returns `start`."""
        self._script, self._flags = SCRIPTS / script, f"--run-id job --backoff 0 --grace 60 {flags}"
        self._variables = {"FOLDER": str(self.folder), "TMPDIR": str(self.folder), **variables}
        self._variables |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        return self.start

    def start(self, node, flags="", arguments=(), **variables):
        meeting = f"--store {self.store}" if self.meeting is None else self.meeting
        flags = f"{meeting} {self._flags} {flags}" + ("" if node is None else f" --node-rank {node}")
        command = [sys.executable, "-m", "coxless", "run", *flags.split(), str(self._script), *arguments]
        log = self.folder / f"launcher{len(self.launchers)}.log"
        self.launchers.append(Launcher(command, self._variables | variables, log))
        return self.launchers[-1]

    def finish(self, *launchers):
        """Let these run to their end, and return the result of each rank."""
        (self.folder / "hurry").touch()
        assert [each.wait() for each in launchers] == [0] * len(launchers)
        found = re.findall(r"\[rank (\d+)\] (result.*)", "".join(each.output for each in launchers))
        return {int(rank): line for rank, line in found}

    def steps(self):
        """Those that any rank 0 has made."""
        return sorted(map(int, re.findall(r"\[rank 0\] step (\d+)", "".join(each.output for each in self.launchers))))


@pytest.fixture
def machines(tmp_path):
    with start_server() as server:
        made = Machines(tmp_path, server.address)
        yield made
        if made.reserved:
            made.reserved.close()
        for number, each in enumerate(made.launchers):
            each.kill()
            print(f"--- launcher {number}\n" + re.sub(r"\[rank \d+\] step.*\n", "", each.output))
