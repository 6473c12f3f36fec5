"""Environment variables and addresses as job scripts leave them: blank, with space around them, with a unit."""

import ast
import json
import os
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

import coxless
from coxless.cli import main
from coxless.cli.crew_status.source import Reading, Source
from coxless.launcher.supervisor import Supervisor
from coxless.protocol.variables import path_variable, set_default, size_variable, variable
from coxless.runtime.config import Settings, World, world_from
from coxless.runtime.recording import recorder_from_env
from coxless.runtime.run_identity import Wanted, wanted_run
from coxless.stores.connect import store_from_env

LIBRARY = Path(coxless.__file__).parent
OURS = [
    f"COXLESS_{name}"
    for name in (
        *("STORE", "RUN_ID", "MIN_RANKS", "HEARTBEAT_INTERVAL", "HEARTBEAT_TIMEOUT", "JOIN_TIMEOUT", "ADVANCE_TIMEOUT"),
        *("STALL_TIMEOUT", "COLLECTIVE_TIMEOUT", "REJOIN_TIMEOUT", "CHECKPOINT", "TRACE", "TRACE_LIMIT", "EVENTS"),
        *("FAULT", "MEMBER_FILE", "END_FILE", "RESCUE", "METRICS"),
    )
]
THEIRS = ["TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT", "SLURM_JOB_ID", "OMP_NUM_THREADS", "GLOO_SOCKET_IFNAME"]


@pytest.mark.parametrize("blank", ["", " ", "\t\r\n"])
def test_a_blank_variable_is_not_set(blank: str) -> None:
    environ = {"X": blank}
    assert (variable("X", environ), path_variable("X", environ), size_variable("X", 7, environ)) == (None, None, 7)
    set_default(environ, "X", "1")
    set_default(environ, "X", "2")
    assert environ == {"X": "1"}


def test_space_around_a_value_counts_only_in_a_path() -> None:
    environ = {"RANK": " 1", "WORLD_SIZE": "2\r", "COXLESS_MIN_RANKS": "2 ", "COXLESS_RUN_ID": " a b\n", "P": "/a "}
    assert world_from(None, None, Settings(environ).min_ranks(1, 2), environ) == World(1, 2, 2)
    assert wanted_run(None, environ) == Wanted("a b")
    assert path_variable("P", environ) == "/a "


@pytest.mark.parametrize(
    ("text", "size"),
    [
        *((text, 64 << 20) for text in ("67108864", "64M", "64MB", "64MiB", "64Mi", "64m", " 64 mb\r", "65536K")),
        *(("1g", 1 << 30), ("1.5G", 3 << 29), ("2T", 2 << 40), ("9000B", 9000), ("9" * 18, 10**18 - 1)),
    ],
)
def test_a_size_may_have_a_unit(text: str, size: int) -> None:
    assert size_variable("X", 1, {"X": text}) == size


@pytest.mark.parametrize("text", ["0", "0M", "0.5", "-1", "M", "64X", "64iB", "1e6", "٣", "1\u212a"])
def test_a_bad_size_names_the_variable_the_value_and_the_way_out(text: str) -> None:
    with pytest.raises(ValueError, match="such as 500000, 64M or 1GiB") as caught:
        size_variable("X", 1, {"X": text})
    assert str(caught.value).startswith(f"X={text!r} is not")


def test_a_recording_ends_at_a_limit_with_a_unit(tmp_path: Path) -> None:
    recorder = recorder_from_env("rank0", {"COXLESS_TRACE": str(tmp_path), "COXLESS_TRACE_LIMIT": "1k"})
    for _ in range(100):
        recorder.left()
    recorder.close()
    assert 950 < recorder.path.stat().st_size < 1100


@pytest.mark.slow
def test_no_module_reads_a_variable_by_itself() -> None:
    reads = [
        f"{path.relative_to(LIBRARY)}:{node.lineno}"
        for path in LIBRARY.rglob("*.py")
        if path.name != "variables.py"
        for node in ast.walk(ast.parse(path.read_text()))
        if (
            isinstance(node, ast.Attribute)
            and ast.unparse(node).endswith(("environ.get", "environment.get", ".getenv"))
        )
        or (isinstance(node, ast.Compare) and ast.unparse(node).endswith(" in os.environ"))
        or (
            isinstance(node, ast.Subscript)
            and isinstance(node.ctx, ast.Load)
            and ast.unparse(node.value) == "os.environ"
        )
    ]
    assert not reads


def test_a_crew_runs_with_every_variable_blank_and_leaves_no_file(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in OURS + THEIRS:
        monkeypatch.setenv(name, " ")
    with coxless.join(f" FILE://{tmp_path}/store/ ", rank=0, world_size=1) as crew:
        assert crew.advance().number == 1
        assert crew.run_id.startswith("agreed-")
    assert os.listdir(tmp_path) == ["store"]


@pytest.mark.slow
@pytest.mark.processes
def test_the_launcher_runs_with_every_variable_blank(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    script = "import json, os; json.dump(dict(os.environ), open(os.environ['RANK'], 'w'))"
    result = CliRunner().invoke(
        main, ["run", "-n", "2", "--no-python", sys.executable, "-c", script], env=dict.fromkeys(OURS + THEIRS, " ")
    )
    assert result.exit_code == 0, result.output
    assert sorted(os.listdir(tmp_path)) == ["0", "1"]
    seen = json.loads((tmp_path / "0").read_text())
    assert (seen["OMP_NUM_THREADS"], seen["GLOO_SOCKET_IFNAME"], seen["COXLESS_REJOIN_TIMEOUT"]) == ("1", "lo", "60")


def test_status_without_an_address_says_so_also_if_the_variable_is_blank() -> None:
    result = CliRunner().invoke(main, ["status"], env={"COXLESS_STORE": " "})
    assert (result.exit_code, "Missing argument 'ADDRESS'" in result.output) == (2, True)


def test_all_who_take_an_address_take_any_spelling(tmp_path: Path) -> None:
    spelled = f" File://{tmp_path}/store/\n"
    store = store_from_env(environment={"COXLESS_STORE": spelled})
    store.set("key", "value")
    assert Source(spelled).ask(Reading.names).count("key") == 1
    assert Supervisor(["true"], ranks=1, store=" TCP://127.0.0.1:9/ ").store_address == "127.0.0.1:9"
