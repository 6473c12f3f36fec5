"""Real jobs that are given one folder, on a disk and in a bucket, with and without the launcher."""

import re
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from coxless.storage.objects import locate
from coxless.storage.ownership import read_leases
from coxless.training.restart.checkpoints import Checkpoints
from tests.project.tiers.polling import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("quick_processes", "loopback"),
]

DATA_PARALLEL = """
import os, sys, time
import coxless
import torch
from coxless.stores.listening import bind, listen
from coxless.training import DataParallel

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if "RANK" in os.environ:
    crew = coxless.join()
else:
    crew = coxless.join(listen(bind("127.0.0.1", 0), "127.0.0.1"), rank=0, world_size=1)
with crew:
    trainer = DataParallel(crew, model, optimizer, checkpoint=sys.argv[1], every=10)
    for step in trainer.steps(10**6):
        print("trains at", step.position, "with", step.size, flush=True)
        if step.position == 12 and step.size > 1 and crew.rank == 0 and not os.path.exists("died"):
            open("died", "w").close()
            os.kill(os.getpid(), 9)
        if step.position == int(sys.argv[2]):
            break
        model(torch.ones(2)).sum().backward()
        time.sleep(0.3)
"""
SAVEPOINTS = """
import time
import coxless
import torch

torch.distributed.init_process_group("gloo")
for step in coxless.track(torch.nn.Linear(2, 1)).range(10**6):
    print("trains at", step, flush=True)
    time.sleep(0.3)
"""


class Job:
    """All have the same run id, as a command has that is started twice."""

    def __init__(self, cwd, folder, ranks, script=DATA_PARALLEL, end=-1):
        cwd.mkdir()
        (cwd / "train.py").write_text(script)
        launcher = ["-m", "coxless", "run", f"--ranks={ranks}", "--heartbeat-timeout=20", f"--checkpoint={folder}"]
        launcher += ["--savepoints"] * (script == SAVEPOINTS)
        command = [sys.executable, *launcher * bool(ranks), "train.py", str(folder), str(end)]
        self._log = cwd / "log"
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=cwd, stdout=log, stderr=log)

    @property
    def log(self):
        return self._log.read_text()

    @property
    def positions(self):
        return [int(each) for each in re.findall(r"trains at (\d+)", self.log)]

    def reaches(self, position):
        until(lambda: max(self.positions, default=-1) >= position or self.process.poll() is not None, seconds=400)
        assert self.process.poll() is None, self.log

    def is_refused(self):
        assert self.process.wait(400) == 1 and "is using" in self.log and not self.positions, self.log
        assert not re.search(r"rank \d+ restarted", self.log), self.log

    def kill(self):
        if self.process.poll() is None:
            for each in [self.process, *psutil.Process(self.process.pid).children(recursive=True)]:
                with suppress(psutil.NoSuchProcess):
                    each.kill()
        self.process.wait()


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    jobs = []

    def started(*arguments, **options):
        jobs.append(Job(tmp_path / f"job{len(jobs)}", *arguments, **options))
        return jobs[-1]

    yield started
    for each in jobs:
        each.kill()


@pytest.mark.parametrize(("ranks", "bucket"), [(2, False), (0, False), (2, True)])
def test_a_second_job_is_refused_until_the_first_is_killed_and_then_resumes_at_once(
    start, tmp_path, request, ranks, bucket
):
    folder = request.getfixturevalue("s3").url if bucket else tmp_path / "saved"
    first = start(folder, ranks)
    first.reaches(14)  # its first rank has died
    start(folder, ranks).is_refused()
    first.reaches(max(first.positions) + 12)
    assert "could be written" not in first.log
    first.kill()
    saved = Checkpoints(folder).positions()[0]
    third = start(folder, ranks, end=saved + 2)
    assert third.process.wait(400) == 0 and "holds a lease" not in third.log, third.log
    assert third.positions[0] == saved >= max(first.positions) - 10
    assert Checkpoints(folder).positions()[0] == saved + 2 and read_leases(locate(folder)) == {}


@pytest.mark.parametrize("scripts", [(DATA_PARALLEL, SAVEPOINTS), (SAVEPOINTS, DATA_PARALLEL)], ids=["own", "other"])
def test_a_job_with_savepoints_and_one_with_data_parallel_keep_each_other_out(start, tmp_path, scripts):
    first = start(tmp_path / "saved", 1, scripts[0])
    first.reaches(1)
    start(tmp_path / "saved", 1, scripts[1]).is_refused()
    first.reaches(max(first.positions) + 2)
