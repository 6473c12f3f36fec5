"""The launcher as the first process of a container."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes

ORPHAN = "orphan=$(true & echo $!); while [ -e /proc/$orphan ]; do sleep 0.02; done; echo reaped"
"""A zombie stays in /proc."""


def as_pid_1(*arguments):
    container = ["unshare", "--pid", "--mount-proc", "--kill-child"]
    if subprocess.run(["env", *container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("a PID namespace needs Linux and root")
    command = [*container, sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)


@pytest.mark.parametrize(("end", "code"), [("kill -TERM 1; exec sleep 100", 143), ("exit 7", 7)])
def test_orphans_are_reaped_and_signals_and_the_exit_code_pass_through(end, code):
    program = "import os, sys; from coxless.launcher.reaper import *; leave_pid_1_to_a_reaper()"
    done = as_pid_1("-c", f"{program}; os.execvp('sh', sys.argv[1:])", "sh", "-c", f"{ORPHAN}; {end}")
    assert (done.returncode, done.stdout) == (code, "reaped\n")


@pytest.mark.long
def test_coxless_run_reaps_the_orphans_of_a_rank_and_stops_at_sigterm():
    done = as_pid_1("-m", "coxless", "run", "--no-python", "sh", "-c", f"{ORPHAN}; kill -TERM 1; exec sleep 100")
    assert (done.returncode, done.stdout) == (143, "[rank 0] reaped\n")
