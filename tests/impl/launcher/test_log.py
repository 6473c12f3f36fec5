"""The lines of `coxless run` itself: where they go when stderr fails, and what they say of a stop and of flags."""

import os
import pty
import subprocess
import sys
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.cli.run_command import _Log
from coxless.launcher import rendezvous, supervisor  # noqa: F401  (it imports a subclass of the real Supervisor)
from coxless.launcher.replica import Replica, ReplicaSupervisor
from coxless.launcher.supervisor import Kind, Supervisor

pytestmark = pytest.mark.slow

STOPPED = """
import fcntl, logging, sys, termios
from unittest.mock import Mock
from coxless.cli import main
from coxless.launcher import rendezvous, supervisor

def run(**_):
    print("a line of a rank")
    logging.getLogger("coxless").warning("a warning")
    return 130

fcntl.ioctl(0, termios.TIOCSCTTY, 0) if sys.stdin.isatty() else None
logging.root.handlers.clear()
supervisor.Supervisor = lambda *_, **__: Mock(run_id="", rescued="/rescue", run=run)
main(["run", "-n", "1", "--store", "file:///nowhere", "--no-python", "true"])
"""


@pytest.mark.processes
@pytest.mark.long_after_first
@pytest.mark.usefixtures("quick_processes")
@pytest.mark.parametrize("has_terminal", [True, False])
def test_after_the_end_of_tee_the_exit_code_is_right_and_the_terminal_names_the_rescue(has_terminal, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    (screen, terminal), (reader, writer) = pty.openpty(), os.pipe()
    os.close(reader)
    streams = {"stdin": terminal if has_terminal else subprocess.DEVNULL, "stdout": writer, "stderr": writer}
    assert subprocess.Popen([sys.executable, "-c", STOPPED], start_new_session=True, **streams).wait() == 130
    os.write(terminal, b"end")
    shown = b""
    while not shown.endswith(b"end"):
        shown += os.read(screen, 4096)
    assert shown.startswith(b"[coxless] a warning\r\n[coxless] the training state is saved in /rescue") == has_terminal
    for descriptor in (screen, terminal, writer):
        os.close(descriptor)


@pytest.mark.parametrize("is_over", [False, True])
def test_a_stop_is_acknowledged_while_no_rank_runs_unless_the_job_is_over(is_over):
    job = Supervisor(["true"], ranks=1, on_event=(events := []).append)
    job._ranks[0].ended = Kind.FINISHED if is_over else None
    job.request_stop(130)
    job.stop()
    assert list(map(str, events)) == ["the run is being stopped"] * (not is_over)


def test_the_launcher_of_a_replica_speaks_of_it_and_names_one_store_and_no_internal_id():
    said = []
    job = ReplicaSupervisor(["true"], Replica(1, 2, None, "job"), ranks=2, on_event=_Log(Mock(say=said.append)))
    job._report_job_store(Kind.STORE_STARTED, detail="node:29400")
    job._report(Kind.STORE_STARTED, detail="127.0.0.1:4000")
    job._report(Kind.EXITED, 1, signal=9)
    job._marked(1, ("1.1-1646d423",))
    for kind in (Kind.REGROUPING, Kind.STORE_DIED, Kind.STOPPING):
        job._report(kind)
    assert list(map(str, said)) == [
        "the store started: node:29400",
        "rank 3 ended by SIGKILL",
        "replica 1 restarts its ranks together, since one of them has ended",
        "the store of replica 1 died",
        "replica 1 is being stopped",
    ]


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("train.py --checkpoint runs --lr 1 --savepoint_every=2", "--checkpoint, --savepoint_every"),
        ("-m train --exact", "--exact"),
        ("--restarts 2 train.py --restarts 5", None),
        ("train.py --resume-from 5 -n 2 --help", None),
    ],
)
def test_a_flag_of_ours_behind_the_script_is_named_unless_it_is_the_scripts(tmp_path, monkeypatch, line, named):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("parser.add_argument('--resume-from')")
    monkeypatch.setattr(supervisor, "Supervisor", lambda *_, **__: Mock(run_id="", rescued=None, run=lambda **_: 0))
    done = CliRunner().invoke(main, ["run", "-n", "1", "--store", f"file://{tmp_path}/store", *line.split()])
    told = [each.partition(", and coxless")[0] for each in done.output.splitlines() if "go before" in each]
    assert (done.exit_code, told) == (0, [f"[coxless] the script gets {named}"] * bool(named)), done.exception
