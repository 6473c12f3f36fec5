"""Another package can add a kind of store. Here it is examples/sqlite_store.py.

test_behaviour.py and test_waiting.py run on it, too.
"""

import os
import re
import subprocess
import sys
from importlib.metadata import EntryPoint
from pathlib import Path

import pytest
import torch.distributed as dist

import coxless
from coxless import stores
from coxless.stores import kinds
from coxless.stores.address import parse
from coxless.stores.connect import connect
from coxless.stores.torch_stores import has_native_barrier, kind_of
from tests.impl.crews import crew_of, in_threads

ROOT = Path(__file__).parents[3]
KILL = """
        if step.position == 20 and os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
def test_a_crew_agrees_on_it(sqlite_package: Path, tmp_path: Path) -> None:
    def run(rank: int) -> int:
        with crew_of(f"sqlite://{tmp_path}/store", rank, 3) as crew:
            for iteration in crew.iterations(until=20):
                assert iteration.world_size == 3
            assert crew.iteration is not None
            return crew.iteration.number

    assert in_threads(3, run) == [21, 21, 21]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_a_crew_trains_on_it_and_survives_a_kill(sqlite_package: Path, tmp_path: Path) -> None:
    """With the script of docs/training.md. Nothing but the path and the address names the store."""
    page = (ROOT / "docs" / "training.md").read_text()
    script, *_ = re.findall(r"```python\n(.*?)```", page.partition("## Write the loop")[2], re.DOTALL)
    loop = "    for step in trainer.steps(200):"
    assert loop in script
    (tmp_path / "train.py").write_text("import os\n" + script.replace(loop, loop.replace("200", "60") + KILL))
    command = [
        sys.executable,
        "-m",
        "coxless",
        "run",
        "--ranks",
        "3",
        "--store",
        f"sqlite://{tmp_path}/store",
        "train.py",
    ]
    path = os.pathsep.join(filter(None, (str(sqlite_package), os.environ.get("PYTHONPATH"))))
    ended = subprocess.run(
        command,
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "trained 60 updates" in ended.stdout  # rank 1 may come back when the others are done
    assert "SIGKILL" in ended.stderr


@pytest.mark.slow
def test_its_addresses_are_checked_and_named_as_all_others(sqlite_package: Path, tmp_path: Path) -> None:
    assert str(parse("sqlite:///a/b")) == "sqlite:///a/b"
    with pytest.raises(
        ValueError, match="'sqlite://here' is not the address of a store: it has the form sqlite:///path"
    ):
        coxless.connect("sqlite://here")
    with pytest.raises(ValueError, match=r"it has the form .*, file:///path or sqlite://…"):
        parse("redis://h")
    assert kind_of(dist.PrefixStore("p", connect(f"sqlite://{tmp_path}/store"))) is kinds.kind_named("sqlite")


def test_a_kind_that_cannot_be_loaded_does_not_spoil_the_others(
    sqlite_package: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    broken = EntryPoint("broken", "no_such_module:Kind", kinds.GROUP)
    sqlite = EntryPoint("sqlite", "sqlite_store:SqliteStoreKind", kinds.GROUP)
    monkeypatch.setattr(kinds, "entry_points", lambda group: (broken, sqlite))
    import sqlite_store  # type: ignore[import-not-found]

    class Later(sqlite_store.SqliteStore):  # type: ignore[misc]
        """A class that nobody has asked about before."""

    assert kinds.kind_owning(Later) is kinds.kind_named("sqlite")
    assert "the kind of store 'broken' cannot be loaded from no_such_module:Kind" in caplog.text
    with pytest.raises(ModuleNotFoundError):
        connect("broken://x")


def test_no_kind_owns_an_unknown_class_and_a_prefix_hides_the_barrier() -> None:
    assert kinds.kind_owning(dict) is kinds.UNREGISTERED
    assert not has_native_barrier(dist.HashStore())


@pytest.mark.slow
def test_reading_an_address_in_etcd_imports_neither_torch_nor_grpc() -> None:
    code = (
        "import sys; from coxless.stores.address import parse; parse('etcd://h/r')\n"
        "assert not {'torch', 'grpc'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_every_test_that_the_contract_names_is_there() -> None:
    """The docstrings of the stores promise nothing that is not tested."""
    page = f"{stores.__doc__}{kinds.__doc__}"
    named = set(re.findall(r"`(test_\w+)`", page))
    there = {
        name
        for path in (ROOT / "tests" / "impl").rglob("test_*.py")
        for name in re.findall(r"^def (test_\w+)", path.read_text(), re.M)
    }
    assert len(named) > 15
    assert named <= there, named - there
    for file in re.findall(r"test_\w+\.py", (ROOT / "examples" / "sqlite_store.py").read_text()):
        assert list((ROOT / "tests" / "impl").rglob(file))
