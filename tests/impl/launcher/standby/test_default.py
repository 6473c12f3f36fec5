"""The standby that a job with savepoints has by default gives what a cold restart gives."""

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from coxless.launcher.rank_starter import RankStarter
from coxless.launcher.standby import decisions, keeper
from coxless.launcher.supervisor import Kind, Standby

pytestmark = [pytest.mark.processes, pytest.mark.slow]

AUTOMATIC = Standby(automatic=True)


@pytest.fixture
def job(project, monkeypatch):
    """A project whose ranks count as training with savepoints, so that they need no torch."""
    check = keeper.Keeper.check
    monkeypatch.setattr(keeper.Keeper, "check", lambda *given, trains: check(*given, trains=project.all_have_told()))
    monkeypatch.setattr(RankStarter, "restarts_warm", True)
    monkeypatch.setattr(decisions, "START_AFTER", 0)
    project.library("later")
    return project


@pytest.mark.parametrize(
    ("code", "why"),
    [
        ("heavy.value = 2\nimport later", "train.py:7 runs before its import"),
        ("import patches\nimport later", "patches.py:2 runs before its import"),
        ("later = heavy.load()", "train.py:7 runs before its import"),
        ("if os.environ['RANK'] == '1': import plugin\nimport later", "only some ranks import plugin"),
    ],
    ids=["in the script", "in its module", "in a call", "on one rank"],
)
def test_an_import_after_a_patch_sees_the_patch(job, code, why):
    job.library("heavy", "value = 1\ndef load():\n global value; value = 2\n import later\n return later")
    job.library("later", "from heavy import value")
    job.library("plugin", "import heavy; heavy.value = 2")
    job.write("work/patches.py", "import heavy\nheavy.value = 2")
    job.script(f"import heavy\n\n{code}\ntell(value=later.value)")
    cold = job.start(standby=AUTOMATIC)
    assert why in job.ready().detail
    warm = job.restart(0, 1)
    assert (warm["ahead"], warm["value"], job.told(0)["value"]) == (["heavy"], 2, cold[0]["value"])


@pytest.mark.long_after_first
@pytest.mark.parametrize(
    ("code", "why"),
    [
        ("open('log', 'w').close()", "its import writes to"),
        ("import uuid; name = uuid.uuid4().hex", "odd.name is not the same in each process"),
        ("owner = os.getpid()", "odd.owner is not the same"),
        ("variables = dict(os.environ)", "odd.variables is not the same"),
        ("import ctypes; ranked = bool(ctypes.CDLL(None).getenv(b'RANK'))", "odd.ranked is not the same"),
        ("os.getenv('RANK')", "RANK is read at import"),
        ("import socket; socket.socket(socket.AF_UNIX).connect_ex('daemon')", "its import opens a connection"),
        ("import torch; torch.cuda.init()", "its import uses a device"),
        ("if 'RANK' not in list(os.environ): os._exit(3)", "its import ends the process"),
    ],
)
def test_an_import_that_is_not_safe_is_left_to_the_ranks_with_all_after_it(job, code, why):
    job.write(
        "site/torch/__init__.py", "from . import cuda\nfrom array import array\nget_rng_state = lambda: array('b')"
    )
    job.write("site/torch/cuda.py", "_lazy_init = int\ndef init(): _lazy_init()")
    job.library("odd", code)
    job.script("import heavy, odd, later")
    job.start(standby=AUTOMATIC)
    job.write("log", "of the ranks")
    assert why in job.ready().detail
    assert Path("log").read_text() == "of the ranks"
    if "torch" not in code:  # this one cannot be seeded
        assert job.restart(1)["ahead"] == ["heavy"]


@pytest.mark.long_after_first
@pytest.mark.parametrize("file", ["site/heavy.py", "settings"])
def test_after_an_edit_one_restart_is_cold_and_one_line_says_why(job, file):
    job.write("settings", "old")
    job.library("heavy", "import pathlib; value = 'old' + pathlib.Path('settings').read_text()")
    job.script("import heavy\ntell(value=heavy.value + 'old')")
    job.start(standby=AUTOMATIC, ranks=1)
    job.ready()
    job.write(file, Path(file).read_text().replace("old", "newer"))
    cold = job.restart(0)
    job.ready(2)
    warm = job.restart(0)
    assert "newer" in cold["value"] and (warm["ahead"], warm["value"]) == (["heavy"], cold["value"])
    assert [event.detail for event in job.of(Kind.RESTARTED)] == [
        f"cold, {job.folder / file} has changed",
        "from the standby",
    ]


def test_an_error_in_following_the_imports_is_named_and_does_not_reach_the_script(job):
    job.library("heavy", "import site, sys; del site.getsitepackages; sys.path.append('elsewhere')")
    job.script("import heavy, later")
    job.start(standby=AUTOMATIC, ranks=1)
    assert "the script's imports could not be followed (AttributeError(" in job.ready().detail


@pytest.mark.long
def test_wandb_and_what_follows_it_are_imported_ahead(job):
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", "site", "wandb==0.32.0"], check=True)
    job.script("import wandb, later")
    job.start(standby=AUTOMATIC, ranks=1, WANDB_MODE="offline", WANDB_ERROR_REPORTING="false")
    ready = job.ready()
    assert job.restart(0)["ahead"] == ["later"], ready.detail


@pytest.mark.long
def test_a_restart_after_an_edit_of_the_project_is_warm_and_runs_the_old_sources(job):
    job.write("work/mine.py", "value = 'old'")
    job.script("import heavy, mine\ntell(value=mine.value)")
    job.start(standby=AUTOMATIC, ranks=1)
    job.ready()
    for name in ("train", "mine", "heavy"):
        job.write(f"work/{name}.py", "half (")
    warm = job.restart(0)
    assert (warm["ahead"], warm["value"]) == (["heavy"], "old")


def test_another_copy_of_a_package_on_the_search_path_is_imported(job):
    job.script("sys.path.insert(0, os.environ['TORCHELASTIC_RESTART_COUNT'])\nimport heavy\ntell(file=heavy.__file__)")
    job.write("1/heavy.py", "")
    job.start(standby=AUTOMATIC, ranks=1)
    job.ready()
    assert job.restart(0)["file"].endswith("1/heavy.py")


@pytest.mark.parametrize("words", [["-m", "work.train"], ["-mcoxless.savepoints.trainers.bootstrap", "work/train.py"]])
def test_a_generator_of_a_library_is_the_same_in_warm_ranks_only_if_it_is_seeded(job, words):
    job.library("heavy", "import random; free, seeded = random.Random(), random.Random(1)")
    job.script("import heavy\ntell(free=heavy.free.random(), seeded=heavy.seeded.random())")
    told = job.start(words, standby=AUTOMATIC, ranks=1)
    job.ready()
    told += [job.restart(0), job.restart(0)]
    assert [each["ahead"] for each in told] == [[], ["heavy"], ["heavy"]]
    assert [len({each[name] for each in told}) for name in ("free", "seeded")] == [3, 1]


def test_a_script_that_acts_before_it_imports_torch_is_told_the_line_and_the_flag(job, monkeypatch):
    monkeypatch.setattr(keeper, "_LOOK_EVERY", 0)  # the poll that drops the standby must not start another
    job.library("torch")
    job.script("os.nice(1)\nimport torch")
    job.start(standby=AUTOMATIC, ranks=1)
    job.until(lambda: job.of(Kind.STANDBY_LOST))
    assert job.restart(0)["ahead"] == []
    assert re.search(r"cold, .*train.py:5 runs before its import.* add --standby", job.of(Kind.RESTARTED)[0].detail)


@pytest.mark.long
def test_with_explicit_state_a_library_before_torch_is_named_with_the_flag(job):
    job.library("torch")
    job.script("import heavy, torch")
    job.start(standby=AUTOMATIC, ranks=1, COXLESS_STATE="explicit")
    (lost,) = job.until(lambda: job.of(Kind.STANDBY_LOST))
    assert re.search(r"the library heavy runs before its import.* add --standby", lost.detail)


def test_a_job_without_savepoints_restarts_as_without_a_standby(project):
    project.script("import heavy")
    project.start(standby=AUTOMATIC, ranks=1)
    assert project.restart(0)["ahead"] == []
    assert project.of(Kind.RESTARTED)[0].detail == "cold, a job without savepoints has a standby only with --standby"


UNSEEDED = """
import os, random, sys, time
ahead = "torch._dynamo" in sys.modules
os.environ["SET_BEFORE_THE_IMPORTS"] = "1"
import numpy, torch, coxless

life, model = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), torch.nn.Linear(2, 2)
print("ahead", ahead, "set-up", random.random(), numpy.random.rand(), hash("a"), model.weight.tolist())
optimizer = torch.optim.AdamW(model.parameters())
for step in coxless.track(model, optimizer).range(6):
    model(torch.rand(2)).square().sum().backward()
    optimizer.step()
    if step == 5:
        print("weights", model.weight.tolist())
        while life == 1 and '"standby_' not in open("events").read():
            time.sleep(0.1)
        if life < 2:
            os.kill(os.getpid(), 9)
"""


def test_with_default_flags_a_young_job_restarts_cold_and_an_older_one_warm_to_the_same_result(tmp_path):
    (tmp_path / "train.py").write_text(UNSEEDED)
    command = [sys.executable, "-m", "coxless", "run", "--ranks=1", "--savepoints", "--events=events", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr
    assert re.findall("restarted: (.*)", done.stderr) == [
        "cold, the standby starts after 5 s of training",
        "from the standby",
    ]
    assert re.findall(r"ahead (\w+)", done.stdout) == ["False", "False", "True"]
    for lines in (re.findall(f"{word}.*", done.stdout) for word in ("set-up", "weights")):
        assert lines == lines[:1] * 3


EXPLICIT = """
import ast, builtins
parse, parsed = ast.parse, []
ast.parse = lambda text, *more, **named: parsed.append("this script" in str(text)) or parse(text, *more, **named)
from coxless import track
{}
    print("untouched", type(builtins.__import__) is type(len) and not any(parsed))
"""


@pytest.mark.long
def test_with_explicit_state_a_restart_is_warm_without_a_patch_or_a_look_at_the_source(tmp_path):
    early, late = UNSEEDED.split("import numpy")
    (tmp_path / "train.py").write_text(early + EXPLICIT.format(f"import numpy{late}"))
    command = [sys.executable, "-m", "coxless", "run", "--state=explicit", "--events=events", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240, check=False)
    assert (done.returncode, re.findall(r"ahead (\w+)", done.stdout)) == (0, ["False", "False", "True"]), done.stderr
    assert set(re.findall(r"untouched (\w+)", done.stdout)) == {"True"}
    assert len(set(re.findall("weights.*", done.stdout))) == 1


ON_TWO_MACHINES = """
import os, sys, time
print("ahead", "torch._dynamo" in sys.modules)
import torch, coxless

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.AdamW(model.parameters())
for step in coxless.track(model, optimizer).range(7):
    model(torch.rand(2)).square().sum().backward()
    optimizer.step()
    if step == 5 and os.environ["RANK"] == "1":
        print("weights", model.module.weight.tolist())
        while open("events").read().count('"standby_') < 2:
            time.sleep(0.1)
        if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), 9)
"""


@pytest.mark.long
def test_each_machine_restarts_from_its_own_standby(tmp_path):
    (tmp_path / "train.py").write_text(ON_TWO_MACHINES)
    flags = f"--ranks=1 --world-size=2 --store=file://{tmp_path}/store --run-id=a --savepoint-every=4 --events=events"
    command = [sys.executable, "-m", "coxless", "run", "--host=127.0.0.1", *flags.split()]
    with ExitStack() as stack:
        log, launchers = stack.enter_context((tmp_path / "log").open("a")), []
        for rank in (0, 1):
            words = [*command, f"--first-rank={rank}", "train.py"]
            launchers.append(stack.enter_context(subprocess.Popen(words, cwd=tmp_path, stdout=log, stderr=log)))
            stack.callback(launchers[-1].kill)
        codes = [each.wait(280) for each in launchers]
    told = (tmp_path / "log").read_text()
    assert (codes, re.findall(r"ahead (\w+)", told)) == ([0, 0], ["False", "False", "True", "True"]), told
    first, repeated = re.findall("] weights.*", told)
    assert first == repeated
