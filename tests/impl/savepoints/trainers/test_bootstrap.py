"""`coxless run --savepoints` runs a script as Python does, and protects its Trainers. Here those are stand-ins."""

import os
import py_compile
import subprocess
import sys
import zipapp
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

BOOTSTRAP = "-mcoxless.savepoints.trainers.bootstrap"
LOOK = """
import atexit, sys
class Own: pass
def later():
    import pickle
    print(pickle.loads(pickle.dumps(Own())).__class__ is Own)
if __name__ == "__main__":
    atexit.register(later)
    print(sys.argv, sys.path, __file__, __package__, __spec__ and __spec__.name, sorted(globals()))
    print("torch" in sys.modules)
    def fail(): raise ValueError("the script's")
    fail()
"""
SPAWN = """
import multiprocessing
class Own: pass
def name(own): print(type(own).__name__)
if __name__ == "__main__":
    worker = multiprocessing.get_context("spawn").Process(target=name, args=(Own(),))
    worker.start()
    worker.join()
    raise SystemExit(7)
"""
TRAINER = "class Trainer:\n    def train(self): print('trains')\n    fit = train\n"
INTEGRATIONS = """
import os, sys, types
def protect(*arguments):
    if "REFUSE" in os.environ:
        raise ImportError("it needs version 2 or later")
    print("protect", *arguments)
for name in ("savepoints.trainers.transformers", "savepoints.trainers.lightning", "savepoints.rank.session"):
    module = sys.modules[f"coxless.{name}"] = types.ModuleType(name)
    vars(module).update(protect=protect, attach=print, is_attached=lambda: True)
exec(os.environ.get("PRELOAD", ""))
"""
LIBRARIES = {
    "sitecustomize.py": INTEGRATIONS,
    "transformers/__init__.py": "__version__ = '1.0'",
    "transformers/trainer.py": TRAINER,
    "lightning/__init__.py": "import lightning.pytorch\nprint('lightning is whole')",
    "lightning/pytorch/__init__.py": TRAINER,
    "pytorch_lightning/__init__.py": TRAINER,
}


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def python(folder: Path, *words: str, **variables: str) -> tuple[int, str, str]:
    environment = {**os.environ, "RANK": "1", "PYTHONDONTWRITEBYTECODE": "1", **variables}
    done = subprocess.run(
        [sys.executable, *words], cwd=folder, env=environment, capture_output=True, text=True, check=False, timeout=200
    )
    return done.returncode, done.stdout, done.stderr


def among_stand_ins(folder: Path, source: str, **variables: str) -> tuple[int, str, str]:
    write(folder / "libraries", LIBRARIES)
    write(folder, {"train.py": source})
    return python(folder, BOOTSTRAP, "train.py", PYTHONPATH=str(folder / "libraries"), **variables)


@pytest.mark.long_after_first
@pytest.mark.parametrize("line", ["own/look.py -m b", "link.py", "-m own.look a", "-m own", "own.pyz", "look.pyc"])
def test_a_script_sees_and_prints_what_it_does_under_python(line: str, tmp_path: Path) -> None:
    write(tmp_path, {"own/look.py": LOOK, "own/__main__.py": LOOK, "own/__init__.py": ""})
    (tmp_path / "link.py").symlink_to("own/look.py")
    zipapp.create_archive(tmp_path / "own")
    py_compile.compile(str(tmp_path / "own/look.py"), str(tmp_path / "look.pyc"))
    code, out, error = python(tmp_path, BOOTSTRAP, *line.split())
    assert (code, out, error) == python(tmp_path, *line.split())
    assert out.endswith("False\nTrue\n")
    assert error.endswith("ValueError: the script's\n")


@pytest.mark.parametrize("line", ["train.py", "-m train"])
def test_a_spawned_worker_finds_the_classes_of_the_script(line: str, tmp_path: Path) -> None:
    write(tmp_path, {"train.py": SPAWN})
    assert python(tmp_path, BOOTSTRAP, *line.split()) == (7, "Own\n", "")


@pytest.mark.parametrize(
    ("source", "preload", "lines"),
    [
        ("import transformers", "", []),
        ("import importlib.util; importlib.util.find_spec('transformers.trainer')", "", []),
        ("import transformers.trainer, transformers.trainer", "", ["protect"]),
        ("import lightning.pytorch", "", ["lightning is whole", "protect lightning.pytorch"]),
        ("import pytorch_lightning", "", ["protect pytorch_lightning"]),
        ("print('begins')", "import transformers.trainer", ["protect", "begins"]),
        (
            "import pytorch_lightning as p; print(type(p.__loader__).__name__, p.__spec__.loader is p.__loader__)",
            "",
            ["protect pytorch_lightning", "SourceFileLoader True"],
        ),
    ],
)
def test_a_trainer_is_protected_once_after_its_import(source: str, preload: str, lines: list[str], tmp_path) -> None:
    code, out, error = among_stand_ins(tmp_path, f"{source}\nprint('goes on')", PRELOAD=preload)
    assert (code, out.splitlines(), error) == (0, [*lines, "goes on"], "")


def test_an_unsupported_version_fails_only_when_it_trains(tmp_path: Path) -> None:
    source = "from transformers.trainer import Trainer\nclass Own(Trainer): pass\nprint('imported')\nOwn().train()"
    code, out, error = among_stand_ins(tmp_path, source, REFUSE="1")
    assert (code, out) == (1, "imported\na Trainer\n")
    assert "cannot protect the Trainer of transformers 1.0: it needs version 2 or later. To train without" in error


def test_the_first_rank_says_at_the_end_that_nothing_was_protected(tmp_path: Path) -> None:
    write(tmp_path, {"train.py": "pass"})
    assert python(tmp_path, BOOTSTRAP, "train.py") == (0, "", "")
    code, _, error = python(tmp_path, BOOTSTRAP, "train.py", RANK="0")
    assert (code, error.count("--savepoints protects nothing"), error.count("state = coxless.track(")) == (0, 1, 1)


def test_a_script_that_has_failed_before_it_ran_gets_no_advice(tmp_path: Path) -> None:
    code, _, error = python(tmp_path, BOOTSTRAP, "-m", "no_such_module", RANK="0")
    assert (code, "No module named" in error, "protects nothing" in error) == (1, True, False)


STEPS = """
import os, sys, time
os.environ["SET_BEFORE_THE_IMPORTS"] = "1"
warm = "torch" in sys.modules
import coxless, torch
weight = torch.nn.Parameter(torch.zeros(()))
optimizer = torch.optim.SGD([weight], lr=1)
for step in {steps}:
    weight.grad = -torch.ones(())
    optimizer.step()
    print("step", step, file=sys.stderr)
    if {kills} and step == 2 and not os.path.exists("killed"):
        while "standby_ready" not in open("events").read():
            time.sleep(0.1)
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
print("weight", weight.item(), "warm", warm, flush=True)

"""
RUN = ("-m", "coxless", "run", "--ranks=1", "--savepoints")


@pytest.mark.long
@pytest.mark.usefixtures("loopback")
def test_a_loop_without_track_is_told_so_at_its_first_step(tmp_path: Path) -> None:
    write(tmp_path, {"train.py": STEPS.format(steps="range(3)", kills=False)})
    code, _, error = python(tmp_path, *RUN, "train.py")
    assert (code, error.count("--savepoints protects nothing")) == (0, 1), error
    assert error.index("state = coxless.track(") < error.index("step 0")


@pytest.mark.long
@pytest.mark.usefixtures("loopback")
def test_a_restart_is_warm_and_an_abort_after_the_last_line_is_no_reason_to_train_again(tmp_path: Path) -> None:
    # The handlers of `atexit` run from the last to the first, so this one follows that of coxless.
    source = "import atexit, os\natexit.register(os.abort)" + STEPS.format(
        steps="coxless.track(optimizer).range(5)", kills=True
    )
    write(tmp_path, {"train.py": source})
    code, out, error = python(tmp_path, *RUN, "--standby", "--savepoint-every=1", "--events=events", "train.py")
    assert (code, out.count("weight"), error.count("] step 0")) == (0, 1, 1), out + error
    assert "weight 5.0 warm True" in out
    assert "protects nothing" not in error
