"""Whole jobs whose files change while they train."""

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.project.tiers.polling import until

pytestmark = [pytest.mark.processes, pytest.mark.long]

RUN = [sys.executable, "-m", "coxless", "run", "--savepoint-every=2"]
SCRIPT = """
import os, sys
from pathlib import Path
import coxless, torch

def train():
    output = Path("config").read_text().strip() if os.path.exists("config") else "default"
    Path("progress").read_text(), torch.load("last.pt")
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in coxless.track(model, optimizer).range(8):
        model(torch.rand(2)).square().sum().backward()
        optimizer.step()
        Path("progress").write_text(f"{step} {Path('knob').read_text()}")
        torch.save(step, "last.pt")
        if step == 5 and sys.argv[1:] and not os.path.exists("struck"):
            os.system(f"touch struck; {sys.argv[1]}")
            raise RuntimeError("a fault")
    Path(output).write_text(str(model.weight.tolist()))

train()
"""


@pytest.fixture
def weights(starts):
    """Those of a run without a launcher."""
    import torch

    torch.save(0, "last.pt")
    starts.write({"train.py": SCRIPT, "config": "plain", "progress": "", "knob": ""})
    assert starts.plain("train.py")[0] == 0
    starts.write({"config": "first", "second": "kept"})
    return Path("plain").read_text()


def run(*words):
    done = subprocess.run([*RUN, *words], capture_output=True, text=True, timeout=240, check=False)
    return done.returncode, done.stderr


@pytest.mark.parametrize("flag", ["--no-standby", "--savepoints"])
def test_a_job_trains_on_through_an_edit_of_its_script_and_changes_of_its_own_files(weights, flag):
    code, log = run(flag, "--exact", "train.py", "sed -i s/square/abs/ train.py; touch config; echo 1 > knob")
    assert (code, re.findall(r"([\w.]+) has changed", log)) == (0, ["train.py"]), log
    assert Path("first").read_text() == weights


@pytest.mark.parametrize("edit", ["echo second > config", "rm config"])
def test_an_edited_config_stops_a_job_without_checkpoints_and_nothing_is_lost(weights, edit, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(Path.cwd()))
    code, log = run("train.py", edit)
    assert (code, Path("second").read_text(), Path("default").exists()) == (1, "kept", False), log
    assert f"the job ends: {Path('config').absolute()} has changed" in log
    assert "flags go before the name of the script" in log
    Path("config").write_text("first")
    code, log = run("--checkpoint", re.findall("add --checkpoint (.*)", log)[-1], "train.py", edit)
    assert (code, Path("first").read_text(), "at step 4" in log) == (0, weights, True), log


ON_TWO_MACHINES = """
import os, time
from pathlib import Path
import coxless, torch

Path("progress").read_text()
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in coxless.track(model, optimizer).range(8):
    model(torch.rand(2)).square().sum().backward()
    optimizer.step()
    if os.environ["RANK"] == "0":
        time.sleep(0.3)
        Path("progress").write_text(str(step))
    while step == 6 and not os.path.exists("go"):
        time.sleep(0.1)
"""


def test_a_replacement_with_an_edited_script_is_refused_and_one_with_the_old_script_goes_on(starts):
    starts.write({"train.py": ON_TWO_MACHINES, "progress": ""})
    flags = f"--ranks=1 --world-size=2 --store=file://{Path.cwd()}/store --run-id=a --host=127.0.0.1"
    with ExitStack() as stack:

        def launch(name, rank):
            log, words = stack.enter_context(Path(name).open("w")), [*flags.split(), f"--first-rank={rank}"]
            launcher = stack.enter_context(subprocess.Popen([*RUN, *words, "train.py"], stdout=log, stderr=log))
            stack.callback(launcher.kill)
            return launcher

        lost, survivor = launch("lost", 0), launch("survivor", 1)
        until(lambda: Path("progress").read_text() == "6", Path("lost").read_text)
        lost.kill()
        starts.write({"train.py": ON_TWO_MACHINES.replace("square", "abs")})
        assert launch("edited", 0).wait(120) == 1
        starts.write({"train.py": ON_TWO_MACHINES, "go": ""})
        assert [launch("restored", 0).wait(120), survivor.wait(60)] == [0, 0], Path("survivor").read_text()
    for log in ("edited", "survivor"):
        assert f"another version of {Path('train.py').absolute()} than" in Path(log).read_text()
