"""The standby that `coxless run` has by default gives what a cold restart gives."""

import json
import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from coxless.launcher.standby import decisions
from coxless.launcher.supervisor import Kind, Standby
from tests.impl.launcher.standby.conftest import TORCH

pytestmark = [pytest.mark.processes, pytest.mark.slow]

RUN = [sys.executable, "-m", "coxless", "run", "--events=events"]
JOINS = "print(os.environ['RANK'] + '.1-a', file=open(os.environ['COXLESS_MEMBER_FILE'], 'a'), flush=True)\n"


@pytest.mark.parametrize(
    ("code", "origin"),
    [
        (JOINS + "import torch", "from the standby"),
        (JOINS + "import heavy", "cold, the standby starts once a rank has imported torch"),
        ("import torch", "cold, the standby starts after 0.01 s of training with coxless"),
    ],
    ids=["in a crew", "without torch", "without coxless"],
)
def test_only_a_job_that_trains_with_coxless_and_torch_gets_one(project, monkeypatch, code, origin):
    monkeypatch.setattr(decisions, "START_AFTER", 0.01)
    project.library("torch", TORCH)
    project.script(code)
    project.start(standby=Standby(automatic=True), ranks=1)
    if origin == "from the standby":
        project.ready()
    else:
        project.until(lambda: time.monotonic() > project.of(Kind.STARTED)[0].at + 1)
    project.restart(0)
    assert (project.of(Kind.RESTARTED)[0].detail, project.of(Kind.STANDBY_LOST)) == (origin, [])


def run(folder, script, *flags, **variables):
    (folder / "train.py").write_text(script)
    words, environment = [*RUN, *flags, "train.py"], os.environ | variables
    done = subprocess.run(words, cwd=folder, env=environment, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr
    return done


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


@pytest.mark.long_after_first
@pytest.mark.parametrize("flag", ["--savepoints", "--state=explicit"])
def test_with_savepoints_a_young_job_restarts_cold_and_an_older_one_warm_to_the_same_result(tmp_path, flag):
    done = run(tmp_path, UNSEEDED, flag)
    assert re.findall("restarted: ([^,\n]*)", done.stderr) == ["cold", "from the standby"]
    assert re.findall(r"ahead (\w+)", done.stdout) == ["False", "False", "True"]
    for lines in (re.findall(f"{word}.*", done.stdout) for word in ("set-up", "weights")):
        assert lines == lines[:1] * 3


DATA_PARALLEL = """
import json, os, sys, time
ahead = "torch._dynamo" in sys.modules
import coxless, numpy.random, torch
from coxless.training import DataParallel

rank, life = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
draws = [numpy.random.rand(), torch.rand(2).sum().item()]
ones = torch.ones(400, 400)
assert (ones @ ones).mean() == 400 == (ones.numpy() @ ones.numpy()).mean()  # pools of threads work after the fork
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.AdamW(model.parameters())
with coxless.join_from_env(min_ranks=2) as crew:
    steps = DataParallel(crew, model, optimizer).steps(6)
    for step in steps:
        if rank == 1 and life < 2 and step.position == 2 + 2 * life:
            while '"standby_' not in open("events").read():
                time.sleep(0.05)
            print(json.dumps({"ahead": ahead, "draws": draws}))
            os.kill(os.getpid(), 9)
        model(torch.ones(2)).square().sum().backward()
print(json.dumps({"ahead": ahead, "draws": draws, "weights": model.weight.tolist()}))
"""


@pytest.mark.long
def test_a_rank_of_data_parallel_returns_twice_with_the_lazy_imports_of_torch_done_and_with_fresh_seeds(tmp_path):
    done = run(tmp_path, DATA_PARALLEL, "--ranks=2", OMP_NUM_THREADS="2")
    (survivor,), lives = (
        [json.loads(line[9:]) for line in done.stdout.splitlines() if line.startswith(f"[rank {rank}]")]
        for rank in (0, 1)
    )
    assert [each["ahead"] for each in lives] == [False, True, True]
    assert len({draw for each in lives for draw in each["draws"]}) == 6
    assert lives[-1]["weights"] == survivor["weights"]
    assert done.stderr.count("rank 1 ended by") == done.stderr.count("restarted: from the standby") == 2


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
    flags = f"--ranks=1 --world-size=2 --store=file://{tmp_path}/store --run-id=a --savepoint-every=4"
    command = [*RUN, "--host=127.0.0.1", *flags.split()]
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
