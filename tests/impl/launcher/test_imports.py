"""What each process of a job imports. That is most of the time from the command to the first step."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import coxless

SPY = """
import os, sys

command = " ".join(sys.orig_argv)
role = "store" if "stores.server" in command else "launcher" if "coxless run" in command else "rank"
log = open(os.path.join(os.path.dirname(__file__), role), "a", buffering=1)

class Spy:
    def find_spec(name, path=None, target=None):
        print(name, file=log)

def audit(event, arguments):
    if event == "subprocess.Popen" and "stores.server" in str(arguments[1]):
        print("(store)", file=log)

sys.meta_path.insert(0, Spy)
sys.addaudithook(audit)
"""
SCRIPT = """
import sys, torch, coxless

model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters())
for _ in coxless.track(model, optimizer).range(4):
    optimizer.step()
open("modules", "w").write(" ".join(sys.modules))
"""


def within(modules, *packages):
    return {name for name in modules if f"{name}.".startswith(tuple(f"{each}." for each in packages))}


@pytest.mark.processes
@pytest.mark.long_after_first
@pytest.mark.parametrize(("state", "most"), [("inferred", 263), ("explicit", 212)])
def test_each_process_imports_only_what_it_needs_and_the_store_does_not_wait_for_the_launcher(state, most, tmp_path):
    (spy := tmp_path / "spy").mkdir()
    (spy / "sitecustomize.py").write_text(SPY)
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "coxless", "run", "--state", state, "--checkpoint", "saved", "train.py"]
    search = f"{spy}:{Path(coxless.__file__).parents[1]}"
    subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": search}, check=True, timeout=200)
    store, launcher, rank = (
        each.read_text().split() for each in (spy / "store", spy / "launcher", tmp_path / "modules")
    )

    assert "torch._C" in store and len(within(store, "torch")) < 10
    assert len(within(store, "coxless")) <= 30

    assert launcher.index("(store)") < launcher.index("torch")
    assert not within(
        launcher,
        "torch._dynamo",
        "coxless.launcher.failover.service",
        "coxless.savepoints.rank",
        "coxless.savepoints.inferred_state",
        "coxless.training",
    )
    assert len(within(launcher, "coxless")) <= 295

    assert within(rank, "coxless.runtime") == {"coxless.runtime", "coxless.runtime.config", "coxless.runtime.launchers"}
    assert not within(
        rank, "coxless.stores", "coxless.storage", "coxless.metrics", "coxless.savepoints.checkpoints", "coxless.cli"
    )
    assert not within(
        rank,
        "coxless.savepoints.launcher.drivers",
        "coxless.savepoints.launcher.lifecycle",
        "coxless.launcher.failover",
    )
    assert len(within(rank, "coxless")) <= most
