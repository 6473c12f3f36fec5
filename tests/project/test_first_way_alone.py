"""The first way to train needs nothing of the second."""

import ast
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.project.docs.test_code_blocks import blocks

LIBRARY = Path(__file__).parents[2] / "impl/coxless"
ALLOWED = ("savepoints", "cli", "integrations")
KILL = """if crew.rank == 1 and step.position == 12 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), 9)"""
CHANGES = {
    'coxless.join("127.0.0.1:29400", rank=int(sys.argv[1]), world_size=3)': "coxless.join_from_env()",
    "DataParallel(crew, model, optimizer)": "DataParallel(crew, model, optimizer, every=10)",
    "steps(600)": "steps(25)",
    "time.sleep(0.1)": KILL,
}
BEFORE = """
import importlib.util, os
from pathlib import Path
assert importlib.util.find_spec("coxless.savepoints") is None
"""
AFTER = 'torch.save(model.state_dict(), f"rank{crew.rank}.pt")'


@pytest.mark.processes
def test_without_the_folder_of_savepoints_the_readmes_loop_survives_a_kill_and_writes_checkpoints(tmp_path):
    (copy := tmp_path / "library/coxless").mkdir(parents=True)
    for each in LIBRARY.iterdir():
        if each.name != "savepoints":
            (copy / each.name).symlink_to(each)
    loop = next(each.code for each in blocks() if each.place.startswith("README.md") and "DataParallel(" in each.code)
    for old, new in CHANGES.items():
        assert old in loop
        loop = loop.replace(old, new)
    (tmp_path / "loop.py").write_text(BEFORE + loop + AFTER)

    options = "--ranks 2 --min-ranks 2 --backoff 0 --checkpoint saved --events events.jsonl"
    command = [sys.executable, "-m", "coxless", "run", *options.split(), "loop.py"]
    environment = os.environ | {"PYTHONPATH": str(copy.parent)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=200)

    assert done.returncode == 0, done.stderr
    events = [json.loads(line) for line in (tmp_path / "events.jsonl").read_text().splitlines()]
    assert [each["rank"] for each in events if each["event"] == "rank_restarted"] == [1]
    last = torch.load(tmp_path / "saved/position-000000025.pt")["model"]
    torch.testing.assert_close([torch.load(tmp_path / f"rank{rank}.pt") for rank in (0, 1)], [last] * 2, rtol=0, atol=0)


@pytest.mark.slow
def test_no_other_package_names_a_module_of_savepoints_in_a_string():
    """The import contracts see no `import_module`."""
    outside = [path for path in LIBRARY.rglob("*.py") if path.relative_to(LIBRARY).parts[0] not in ALLOWED]
    naming = {
        path.relative_to(LIBRARY).as_posix()
        for path in outside
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Constant) and str(node.value).startswith("coxless.savepoints.")
    }
    assert naming == set()
