"""The launcher knows before the first start that a script keeps savepoints, and never takes another one for such."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.cli.script_source import keeps_savepoints
from coxless.launcher import supervisor
from coxless.launcher.node import Node

EXAMPLES = Path(__file__).parents[4] / "examples"
TRAIN = "def train(): coxless.track()\n"
CLASS = "class T:\n def fit(self): self.set_up()\n def set_up(self): self.state = coxless.track()\n"
FILES = {
    "own/__init__.py": "from .loop import train",
    "own/__main__.py": "from . import loop\nloop.train()",
    "own/loop.py": f"import coxless\n{TRAIN}if __name__ == '__main__': train()",
    "protection.py": "import coxless as c\ncrew = c.join()",
    "broken.py": "def",
}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("own").mkdir()
    for name, text in FILES.items():
        Path(name).write_text(text)


@pytest.mark.parametrize(
    "source",
    [
        "from coxless.integrations.transformers import CrewTrainer as Trainer",
        "import coxless.integrations.lightning as own\nown.CrewStrategy()",
        "coxless.integrations.transformers.CrewMixin",
    ],
)
def test_a_trainer_whose_survivors_go_on_keeps_no_savepoints(source):
    assert not keeps(source)


def keeps(source: str) -> bool:
    Path("train.py").write_text(f"import coxless, library, torch\n{source}")
    return keeps_savepoints("train.py", module=False)


@pytest.mark.parametrize(
    "source",
    [
        "state = coxless.track()\nfor step in state.range(3): print(state)",
        "for step in coxless.track().range(3): pass",
        "from coxless import track as keep, CoxlessError\nkeep()",
        f"{TRAIN}def main(): model.train(args.train); train()\nif __name__ == '__main__': exit(main())",
        f"import hydra\n@hydra.main(config_path='.')\n@torch.no_grad()\n{TRAIN}train()",
        "from own import train\ntrain()",
        "import own.loop\nown.loop.train()",
        f"{CLASS}trainer = T()\ntrainer.fit()",
        "class T:\n def __init__(self): coxless.track()\nT().fit()",
        f"import fire\n{TRAIN}fire.Fire(train)",
        "import coxless as c\nc.track()",
        "from coxless.integrations.transformers import Trainer",
        "from coxless.integrations import lightning",
        "import coxless.integrations.lightning\ncoxless.integrations.lightning.Trainer()",
    ],
)
def test_track_and_the_trainers_are_found(source: str) -> None:
    assert keeps(source)


@pytest.mark.parametrize(
    "source",
    [
        "from rich.progress import track\ntrack()",
        "coxless.connect('localhost:1')",
        "from coxless import join\nfrom coxless.integrations.transformers import Trainer",
        f"{TRAIN}getattr(coxless, 'join')\ntrain()",
        f"from coxless import *\n{TRAIN}train()",
        f"import protection\n{TRAIN}train()",
        f"import broken\n{TRAIN}train()",
        "import coxless.training\ncoxless.track()",
        "import coxless.hosts\ncoxless.track()",
        "coxless.join_from_env()\ncoxless.track()",
    ],
)
def test_a_script_that_may_have_a_crew_is_not(source: str) -> None:
    assert not keeps(source)


def test_a_module_is_found_as_python_finds_it() -> None:
    found = [keeps_savepoints(name, module=True) for name in ("own", "protection", "missing", "")]
    assert found == [True, False, False, False]


def test_the_examples_are_told_apart() -> None:
    for script in EXAMPLES.glob("savepoints/*.py"):
        trains = script.stem != "demo"  # which starts jobs
        assert keeps_savepoints(str(script), module=False) == trains, script


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("-m own", "1"),
        ("protection.py", None),
        ("--store localhost:1 -m own", "1"),
        ("--store etcd://localhost/job -m own", "1"),
        ("--nnodes 2 --master-addr localhost -m own", "1"),
        ("--nnodes 2 --master-addr localhost --sharded -m own", "1"),
        ("--nnodes 2 --master-addr localhost protection.py", None),
        ("--savepoints --no-python true", "1"),
    ],
)
def test_the_supervisor_is_told(line: str, told: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    got = []
    monkeypatch.setattr(Node, "arrive", lambda _: 0)
    monkeypatch.setattr(supervisor.Supervisor, "run", lambda self, **_: got.append(self._environment))
    assert CliRunner().invoke(main, f"run {line}").exit_code == 0
    assert got[0].get("COXLESS_USES_SAVEPOINTS") == told


@pytest.mark.parametrize(
    ("source", "saved", "told"),
    [
        ("from coxless.training import DataParallel", None, None),
        ("import installed", "position-000000002.pt", None),
        ("import installed", "savepoint-000000002", "1"),
        ("import installed", None, "--resume-from 2 needs the folder of that checkpoint: give --checkpoint"),
    ],
)
def test_a_rollback_declares_savepoints_unless_it_is_for_data_parallel(source, saved, told, monkeypatch):
    got = []
    monkeypatch.setattr(supervisor.Supervisor, "run", lambda self, **_: got.append(self._environment))
    Path("rolled_back.py").write_text(source)
    Path("saved", saved or "").mkdir(parents=True)
    result = CliRunner().invoke(main, f"run --resume-from 2 {'--checkpoint saved' * bool(saved)} rolled_back.py")
    assert got[0].get("COXLESS_USES_SAVEPOINTS") == told if got else told in result.output


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("--sharded -m own", ["-m", "own"]),
        ("--store etcd://localhost/job -m own", ["-m", "own"]),
        ("--savepoints --sharded -m own a", ["-mcoxless.savepoints.trainers.bootstrap", "-m", "own", "a"]),
        ("--savepoints protection.py -m", ["-mcoxless.savepoints.trainers.bootstrap", "protection.py", "-m"]),
    ],
)
def test_only_the_flag_starts_the_bootstrap_and_the_job_keeps_the_name_of_its_script(
    line: str, words: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    got = []
    monkeypatch.setattr(supervisor.Supervisor, "run", lambda self, **_: got.append(self))
    assert CliRunner().invoke(main, f"run {line}").exit_code == 0
    assert (type(got[0]), list(got[0].command[1:])) == (supervisor.Supervisor, words)
    assert supervisor.script_of(got[0].command) in ("'own'", "'protection.py'")
