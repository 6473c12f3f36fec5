"""A tracked process behind a wrapper has finished only if it exits with 0 itself, whatever the wrapper returns."""

import os
import shlex
import subprocess
import sys

import pytest

from coxless.savepoints.exit_codes import ExitCode
from coxless.savepoints.faults import KILLED_BEHIND_A_WRAPPER
from tests.impl.savepoints.jobs import Job, unmodified

REPORTS = """
import ctypes, os, sys
from coxless.savepoints.exit_codes import report_exit_code
report_exit_code(lambda call: (None, [os.dup(1)]))
"""


@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
@pytest.mark.parametrize(
    ("end", "code"),
    [
        ("pass", 0),
        ("raise SystemExit(3)", 3),
        ("sys.exit('failed')", 1),
        ("os._exit(0)", 0),
        ("ctypes.CDLL(None).exit(4)", 4),
        ("os.kill(os.getpid(), 9)", KILLED_BEHIND_A_WRAPPER),
        ("os.fork() or sys.exit(); os.wait(); os.kill(os.getpid(), 9)", KILLED_BEHIND_A_WRAPPER),
    ],
)
def test_the_pipe_has_the_exit_code_of_the_process_and_not_that_of_its_forks(end, code):
    reader, writer = os.pipe()
    subprocess.Popen([sys.executable, "-c", REPORTS + end], stdout=writer).wait()
    os.close(writer)
    assert ExitCode(reader).poll(wrapper_has_ended=False) == code


def test_a_process_that_outlives_its_wrapper_counts_as_killed():
    reader, writer = os.pipe()
    code = ExitCode(reader)
    assert [code.poll(wrapper_has_ended=ended) for ended in (False, True)] == [None, KILLED_BEHIND_A_WRAPPER]
    os.close(writer)


@pytest.mark.long
def test_a_kill_and_an_exit_behind_tee_are_faults_and_the_wrapper_goes_on_only_after_the_training(tmp_path):
    job = Job("epochs.py", 1, tmp_path, every=1, FAULTS="kill:0:2,exit:0:end")
    job.supervisor.command = ["sh", "-c", f"{shlex.join(job.supervisor.command)} | tee; sleep 3; echo uploaded"]
    assert (job.run().code, job.results) == (0, unmodified("epochs.py", 1)), job.errors
    assert job.told("rank_failed", "reason") == ["was killed behind its wrapper", "has ended with code 3"]
    assert [line for _, _, line in job.lines].count("uploaded") == 1
