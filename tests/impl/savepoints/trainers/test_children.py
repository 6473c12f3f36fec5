"""A child process that trains under `coxless run --savepoints` is refused at its first step, and no other child is."""

import shlex
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.savepoints.trainers.children.advice import Child, warning_about
from coxless.savepoints.trainers.children.reports import ADDRESS, report, watched_children
from tests.impl.savepoints.trainers.test_bootstrap import RUN, python, write

TRAIN = """
import sys, torch
def train(*_, tracks=False):
    weight = torch.nn.Parameter(torch.zeros(()))
    optimizer = torch.optim.SGD([weight], lr=1)
    for step in __import__("coxless").track(optimizer).range(2) if tracks else range(2):
        weight.grad = torch.ones(())
        optimizer.step()
        print("step", step, file=sys.stderr)
    return 0
if __name__ == "__main__":
    train(tracks="tracks" in sys.argv)
"""
PARENT = """
import subprocess, sys
def python(line, **options): subprocess.run([sys.executable, *line.split()], check=True, **options)
if __name__ == "__main__":
    {}
"""
IMPORTS = "import torch, torch.multiprocessing as mp; from train import train; "
ONE = "coxless run --ranks 1 --savepoints"
CHILD = Child(7, "a.py", False, "8", runs_function=False, has_accelerate_config=False, needs_track=False)


def errors_of(folder: Path, statement: str, *program: str, exit_code: int = 0) -> str:
    write(folder, {"train.py": TRAIN, "parent.py": PARENT.format(statement), "a.yaml": "distributed_type: 'NO'"})
    code, _, errors = python(folder, *RUN, "--restarts=0", *(program or ["parent.py"]))
    assert code == exit_code, errors
    return errors.replace(f"{folder}/", "")


NAMED = {
    "subprocess": ("python('train.py --token=secret')", f"{ONE} train.py ARGUMENTS"),
    "captured": ("python('-m train', capture_output=True); print('step 0', file=sys.stderr)", f"{ONE} -m train"),
    "torchrun": (
        "python('-m torch.distributed.run --nproc-per-node=2 --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0 "
        "--local-addr=127.0.0.1 train.py')",
        "coxless run --ranks 2 --savepoints train.py",
    ),
    "accelerate": (
        "python('-m accelerate.commands.launch --config_file a.yaml --num_processes 1 train.py')",
        f"accelerate launch --config_file FILE --num_machines 1 --num_processes 1 --no_python {ONE} train.py",
    ),
    "spawn": (f"{IMPORTS}mp.spawn(train, nprocs=2)", "coxless run --ranks N --savepoints parent.py"),
    "fork": (
        f"{IMPORTS}mp.start_processes(train, start_method='fork')",
        "coxless run --ranks N --savepoints parent.py",
    ),
}


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("loopback")
@pytest.mark.parametrize("kind", NAMED)
def test_a_child_that_trains_is_named_once_in_its_first_step(kind: str, tmp_path: Path) -> None:
    statement, line = NAMED[kind]
    errors = errors_of(tmp_path, statement, "--allow-inexact", "parent.py")
    assert errors.count("trains unprotected") == errors.count("coxless.track(model") == 1, errors
    assert f"\n    {line}\n" in errors[: errors.index("step 0")], errors
    assert "secret" not in errors


@pytest.mark.long
@pytest.mark.usefixtures("loopback")
def test_a_training_below_a_shell_script_is_named(tmp_path: Path) -> None:
    errors = errors_of(
        tmp_path, "", "--allow-inexact", "--no-python", "sh", "-c", f"{shlex.quote(sys.executable)} train.py"
    )
    assert f"\n    {ONE} train.py\n" in errors[: errors.index("step 0")], errors


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("loopback")
def test_by_default_a_child_that_trains_ends_the_job(tmp_path: Path) -> None:
    errors = errors_of(tmp_path, "python('train.py'); import time; time.sleep(600)", exit_code=1)
    assert "trains unprotected" in errors and "add --allow-inexact" in errors


LOADER = "list(torch.utils.data.DataLoader([0], collate_fn=train, num_workers=1, multiprocessing_context={!r}))"
HARMLESS = {
    "forked worker": f"{IMPORTS}{LOADER.format('fork')}; train(tracks=True)",
    "spawned worker": f"{IMPORTS}{LOADER.format('spawn')}; train(tracks=True)",
    "before and after": f"{IMPORTS}python('-c __import__(\"torch\")'); train(tracks=True); python('train.py')",
    "protected child": "python('train.py tracks')",
}


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("loopback")
@pytest.mark.parametrize("kind", HARMLESS)
def test_the_children_of_a_protected_job_raise_no_alarm(kind: str, tmp_path: Path) -> None:
    errors = errors_of(tmp_path, HARMLESS[kind])
    assert "step 1" in errors
    assert "protect" not in errors


@pytest.mark.processes
@pytest.mark.parametrize("own", [{}, {"sitecustomize.py": "print('own')"}])
def test_a_child_without_torch_has_the_modules_and_the_path_that_it_has_unwatched(own, tmp_path, monkeypatch) -> None:
    write(tmp_path, own)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    look = "-c", "import sys; print(sys.path, sorted(sys.modules))"
    with watched_children() as variables:
        assert python(tmp_path, *look, **variables) == python(tmp_path, *look)


@pytest.mark.parametrize(("first", "printed"), [("", []), ("a\x1b\nb", ["a\\x1b\nb"])])
def test_only_the_first_report_counts(first: str, printed: list[str], monkeypatch, caplog) -> None:
    stops = []
    with watched_children(stop=lambda: stops.append(1)) as variables:
        monkeypatch.setenv(ADDRESS, variables[ADDRESS])
        assert [report(first), report("second"), report()] == [True, False, False]
    assert caplog.messages[:1] == printed and len(stops) == len(printed)
    assert {each.threadName for each in caplog.records} <= {"coxless-children"}


def test_a_child_whose_launcher_is_gone_prints_the_warning_itself(monkeypatch, caplog) -> None:
    with watched_children() as variables:
        monkeypatch.setenv(ADDRESS, variables[ADDRESS])
    assert report("alone")
    assert caplog.messages == ["alone"]


def test_a_child_with_a_trainer_needs_only_another_command_line() -> None:
    assert warning_about(CHILD).endswith("Start it directly:\n    coxless run --ranks 8 --savepoints a.py")
    assert "Put its code into a file" in warning_about(CHILD._replace(program=""))


@pytest.mark.parametrize(
    ("typed", "line"),
    [
        ("swift rlhf --model a", "--savepoints -m swift.cli.rlhf ARGUMENTS"),
        ("trl dpo --config a.yaml", "--savepoints -m trl.scripts.dpo ARGUMENTS"),
        ("llamafactory-cli train a.yaml", "--savepoints -m llamafactory.launcher ARGUMENTS"),
        ("accelerate launch a.py", "--num_processes 1 --no_python coxless run"),
        ("sh a.sh", "add --no-python"),
    ],
)
def test_a_command_in_place_of_the_script_is_refused_with_its_line(typed: str, line: str) -> None:
    result = CliRunner().invoke(main, ["run", "--ranks=1", "--savepoints", *typed.split()])
    assert (result.exit_code, line in result.output) == (2, True), result.output


@pytest.mark.parametrize(
    ("head", "is_python"),
    [
        ("#!/usr/bin/env python3", True),
        ("#!/bin/sh\n'''exec' '/a b/python' \"$0\" \"$@\"\n' '''", True),
        ("#!/bin/sh\nexec python train.py", False),
    ],
)
def test_the_refusal_of_a_python_script_on_path_names_its_path(head: str, is_python: bool, tmp_path: Path) -> None:
    (path := tmp_path / "my-train").write_text(f"{head}\n")
    path.chmod(0o755)
    result = CliRunner().invoke(main, ["run", "--ranks=1", "my-train"], env={"PATH": str(tmp_path)})
    assert result.exit_code == 2
    assert (f"give its path: {path}" in result.output, "--no-python" in result.output) == (is_python, not is_python)
