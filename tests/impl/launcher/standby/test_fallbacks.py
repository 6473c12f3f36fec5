"""What a standby refuses, and what happens when it is not there."""

import os
import signal
import subprocess
import sys
from datetime import timedelta
from subprocess import PIPE, STDOUT

import psutil
import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.launcher.rank_process import state_of
from coxless.launcher.standby import process
from coxless.launcher.supervisor import Exited, Kind, Standby, Supervisor, backoff
from tests.project.tiers.polling import until

IN_STANDBY = "if 'RANK' not in list(os.environ): "


def real(test):
    return pytest.mark.processes(pytest.mark.slow(test))


UNFIT = {
    "os.environ.get('LOCAL_RANK')": "reads LOCAL_RANK, which is not the same in each process",
    "import threading, time; threading.Thread(target=time.sleep, args=[600], daemon=True).start()": "leaves a thread",
    "import sys; sys.modules['torch.cuda'] = sys.modules[__name__]; _initialized = True": "leaves cuda initialized",
    IN_STANDBY + "1 / 0": "fails with ZeroDivisionError: division by zero",
    "device = open('/dev/zero')": "leaves /dev/zero open",
    "import random; random.random()": "uses the global generator of random",
    "os.getenv('CACHE')": "reads CACHE, which is not the same in each process",
    "os.environ['MODE'] = 'its own'": "overwrites MODE, which the script has set",
    "import unwanted": "imports unwanted, which is excluded",
}


@real
@pytest.mark.parametrize("code", UNFIT, ids=UNFIT.values())
def test_a_named_module_that_a_fork_cannot_inherit_gives_one_message_and_cold_restarts(project, code):
    project.library("unwanted")
    project.library("odd", code)
    project.script("import heavy\nos.environ.update(CACHE=os.environ['RANK'], MODE='a')\nimport odd")
    project.start(standby=Standby(["heavy", "odd"], exclude=["unwanted"]))
    why = f"the import of odd {UNFIT[code]}. Leave out its --standby-import; restarts are cold from now on"
    assert project.lost() == why
    assert project.restart(1)["ahead"] == []
    assert (len(project.of(Kind.STANDBY_LOST)), project.of(Kind.STANDBY_READY)) == (1, [])


@real
@pytest.mark.long
def test_a_restart_does_not_wait_for_a_standby_that_hangs_and_the_end_of_the_run_ends_it(project):
    project.library("heavy", IN_STANDBY + "import time; os.symlink(str(os.getpid()), 'standby'); time.sleep(600)")
    project.script("import heavy")
    project.start()
    project.until((project.folder / "standby").is_symlink)
    assert project.restart(1)["ahead"] == []
    assert str(project.of(Kind.RESTARTED)[0]).startswith("rank 1 restarted: cold, the standby is still importing")
    project.supervisor.stop()
    assert state_of(int(os.readlink("standby"))) == ""


@real
def test_a_standby_that_dies_in_its_imports_is_not_started_again(project):
    project.library("heavy", IN_STANDBY + "print('last words'); os._exit(5)")
    project.script("import heavy")
    project.start()
    project.lost()
    assert project.restart(1)["ahead"] == []
    assert list(map(str, project.of(Kind.STANDBY_LOST))) == [
        "the standby is lost: it ended with code 5 in its imports (last words); restarts are cold from now on"
    ]


@real
@pytest.mark.long
def test_a_standby_that_is_killed_or_frozen_is_replaced_twice_and_its_ranks_go_on(project, monkeypatch):
    project.script("import heavy")
    project.start()
    first = project.ready()
    warm = project.restart(0)
    project.ready()
    os.kill(first.pid, signal.SIGKILL)
    os.kill(project.ready(2).pid, signal.SIGSTOP)
    with monkeypatch.context() as patch:
        patch.setattr(process, "_FORK_WITHIN", 0.1)
        assert project.restart(1)["ahead"] == []
    third = project.ready(3)
    assert project.restart(1)["ahead"] == ["heavy"]
    project.ready(3)
    os.kill(third.pid, signal.SIGKILL)
    project.until(lambda: len(project.of(Kind.STANDBY_LOST)) == 3)

    assert [event.detail for event in project.of(Kind.STANDBY_LOST)] == [
        "it ended by signal 9; another one is started",
        "it does not answer; another one is started",
        "it ended by signal 9; restarts are cold from now on",
    ]
    assert project.supervisor.pid(0) == warm["pid"]
    assert {state_of(event.pid) for event in project.of(Kind.STANDBY_READY)} == {""}


@pytest.mark.long
@real
def test_a_launcher_that_is_killed_leaves_neither_its_standby_nor_a_fork(project):
    project.script("import heavy; tell(); time.sleep(600)")
    words = f"-m coxless run -n 1 --standby --standby-import heavy --store file://{project.folder}/store".split()
    environment = os.environ | {"PYTHONPATH": project.search, "TMPDIR": str(project.folder)}
    with subprocess.Popen(
        [sys.executable, *words, "work/train.py"], env=environment, stdout=PIPE, stderr=STDOUT, text=True
    ) as launcher:
        try:
            cold = next(line for line in launcher.stdout if '"pid"' in line)
            next(line for line in launcher.stdout if "the standby is ready" in line)
            os.kill(int(cold.split('"pid": ')[1].split(",")[0]), signal.SIGKILL)
            next(line for line in launcher.stdout if '"ahead": ["heavy"]' in line)
            children = [each.pid for each in psutil.Process(launcher.pid).children()]
        finally:
            launcher.kill()
    assert len(children) == 2
    until(lambda: not ({state_of(pid) for pid in children} - {"", "Z"}))


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (["sh", "train.sh"], "needs a command that begins with .*, not 'sh'"),
        ([sys.executable, "-W", "error", "-uI", "train.py"], "cannot start with Python's option -uI"),
        ([sys.executable, "-"], "cannot read the program from stdin"),
    ],
)
def test_a_command_that_a_standby_cannot_run_is_refused(command, error):
    with pytest.raises(ValueError, match=error):
        Supervisor(command, ranks=1, standby=Standby())
    Supervisor([sys.executable, "-u", "-m", "train", "-I"], ranks=1, standby=Standby())


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("--standby --no-python true", "--standby needs a Python script or module"),
        ("--standby --no-standby -m train", "--no-standby contradicts"),
        ("--standby --standby-import torch,numpy -m train", "'torch,numpy' is not the name of a module"),
        ("--standby --standby-import a.b --standby-exclude a -m train", "to import 'a.b' and to exclude it"),
    ],
)
def test_flags_that_make_no_sense_are_one_error(words, error):
    result = CliRunner().invoke(main, ["run", "-n", "1", *words.split()])
    assert (result.exit_code, error in result.output) == (2, True)


def test_a_rank_that_has_run_for_long_is_restarted_at_once_but_not_more_often():
    policy, short, long = backoff(3, stable=timedelta(seconds=5)), timedelta(seconds=4), timedelta(seconds=5)
    assert policy.delay(Exited(0, 2, None, 9, long)) == timedelta(0)
    assert policy.delay(Exited(0, 2, None, 9, short)) == timedelta(seconds=2)
    assert policy.delay(Exited(0, 0, 1, None, long, excused=2)) == timedelta(seconds=1)
    assert policy.delay(Exited(0, 3, None, 9, long)) is None
