"""The command line: fast help, clear errors, and commands that are imported only when used."""

import importlib.metadata
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from coxless import cli


def coxless(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "coxless", *arguments], capture_output=True, text=True, timeout=120)


def test_help_is_readable_and_imports_neither_torch_nor_the_model() -> None:
    code = "import sys; sys.argv = ['coxless', '--help']; from coxless.cli import main; main(standalone_mode=False)\n"
    code += "heavy = {'torch', 'networkx', 'rich', 'coxless_model', 'coxless_traces'} & set(sys.modules); "
    code += "assert not heavy, heavy"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert "run       " in ended.stdout or "run  " in ended.stdout
    assert "Run a script as several ranks" in ended.stdout


def test_the_help_says_what_each_command_does() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    commands = project["entry-points"]["coxless.commands"]
    sections = CliRunner().invoke(cli.main, ["--help-all"], terminal_width=80).output.partition("exit.\n\n")[2]
    uses = {
        head: dict(row.split(maxsplit=1) for row in rows) for head, *rows in map(str.splitlines, sections.split("\n\n"))
    }
    assert list(uses) == [
        "Train:",
        "Run property tests:",
        "Generate failure traces:",
        "Compare model with implementation:",
    ]
    assert sorted(name for rows in uses.values() for name in rows) == sorted(commands)
    assert uses["Generate failure traces:"]["trace"].startswith("Generate")


@pytest.fixture
def other_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two commands of another package, one of which lacks a module."""
    entries = [
        importlib.metadata.EntryPoint("greet", "tests.impl.launcher.test_cli:greet", cli.ENTRY_POINTS),
        importlib.metadata.EntryPoint("broken", "no_such_module:broken", cli.ENTRY_POINTS),
    ]
    monkeypatch.setattr(cli, "_entry_points", lambda: {entry.name: entry for entry in entries})


@click.command()
def greet() -> None:
    click.echo("hello")


@pytest.mark.usefixtures("other_command")
def test_subcommands_come_from_entry_points() -> None:
    assert "greet" in CliRunner().invoke(cli.main, ["--help"]).output
    assert CliRunner().invoke(cli.main, ["greet"]).output == "hello\n"


@pytest.mark.usefixtures("other_command")
def test_a_subcommand_whose_module_is_missing_does_not_spoil_the_rest() -> None:
    assert CliRunner().invoke(cli.main, ["--help"]).exit_code == 0
    ended = CliRunner().invoke(cli.main, ["broken"])
    assert (ended.exit_code, ended.output) == (
        2, "Error: 'coxless broken' cannot be loaded: the module 'no_such_module' is not installed\n"
    )  # fmt: skip


@pytest.mark.parametrize(
    ("module", "extra"),
    [
        ("networkx", "model"),
        ("networkx.algorithms", "model"),
        ("sklearn", "demo"),
        ("matplotlib", "bench"),
        ("z3", "prove"),
    ],
)
def test_a_missing_extra_is_named(module: str, extra: str) -> None:
    assert cli._missing("check", module) == f"'coxless check' needs the extra '{extra}': pip install 'coxless[{extra}]'"


@pytest.mark.processes
@pytest.mark.long_after_first
@pytest.mark.parametrize(
    ("line", "module", "extra"),
    [
        ("prove", "z3", "prove"),
        ("cover", "networkx", "model"),
        ("status etcd://127.0.0.1:1/run", "aetcd", "etcd"),
        ("doctor --store etcd://127.0.0.1:1/run", "aetcd", "etcd"),
        ("replay --target etcd two_winners", "aetcd", "etcd"),
    ],
)
def test_a_command_without_its_extra_gives_no_verdict(line: str, module: str, extra: str, tmp_path: Path) -> None:
    code = f"import sys; sys.modules[{module!r}] = None; from coxless.cli import main; main({line.split()!r})"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=tmp_path, timeout=120)
    assert (ended.returncode, ended.stderr.count("\n")) == (2, 1), ended.stderr
    assert ended.stderr.endswith(f"pip install 'coxless[{extra}]'\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("run no-such-script.py", "Error: there is no file 'no-such-script.py'; to run a module, add -m\n"),
        ("run --no-python no-such-program", "Error: there is no program 'no-such-program'\n"),
        ("run --store nonsense {}", "Error: 'nonsense' is not the address of a store: it has the form"),
        (
            "run -n 2 --first-rank 2 --world-size 3 {}",
            "Error: world_size is 3: with ranks 2 to 3 it must be at least 4",
        ),
        ("run --ranks 0 {}", "0 is not in the range x>=1"),
        ("run --host 192.0.2.1 {}", "Error: 192.0.2.1 is not an address of this machine"),
        ("run --grace inf {}", "inf is not a valid number of seconds"),
        ("run --ranks 2", "Missing argument 'SCRIPT'"),
        ("row", "No such command 'row'"),
        ("hypotesis", "Did you mean 'hypothesis'?"),
    ],
)
def test_a_users_mistake_is_one_clear_error(line: str, message: str) -> None:
    ended = CliRunner().invoke(cli.main, [word.format(__file__) for word in line.split()], catch_exceptions=False)
    assert (ended.exit_code, message in ended.stderr, "Traceback" in ended.stderr) == (2, True, False), ended.stderr


@pytest.mark.slow
def test_a_script_that_is_no_python_is_one_error_and_no_rank_is_started(tmp_path: Path) -> None:
    """Regression: each rank printed the error, and again with each restart."""
    script = tmp_path / "train.py"
    script.write_text("import os\nprint('a'\n")
    ended = coxless("run", "--ranks", "2", str(script))
    assert (ended.returncode, ended.stdout) == (2, "")
    assert ended.stderr.startswith(f'  File "{script}", line 2\n')
    assert ended.stderr.endswith("SyntaxError: '(' was never closed\n")


@pytest.mark.long
@pytest.mark.processes
def test_run(tmp_path: Path) -> None:
    program = tmp_path / "train.py"
    program.write_text(
        "import os, sys\n"
        "print('rank', os.environ['RANK'], 'of', os.environ['WORLD_SIZE'], sys.argv[1:])\n"
        "sys.exit(os.environ['RANK'] == '1' and os.environ['TORCHELASTIC_RESTART_COUNT'] == '0')\n"
    )
    ended = coxless("run", "--ranks", "2", "--backoff", "0", str(program), "--ranks", "x")
    assert ended.returncode == 0, ended.stderr
    arguments = "['--ranks', 'x']"
    assert sorted(ended.stdout.splitlines()) == [
        f"[rank 0] rank 0 of 2 {arguments}",
        f"[rank 1] rank 1 of 2 {arguments}",
        f"[rank 1] rank 1 of 2 {arguments}",
    ]
    assert "[coxless] rank 1 ended with code 1" in ended.stderr
    assert "[coxless] rank 1 restarted" in ended.stderr
    ended = coxless("run", "--ranks", "2", "--restarts", "0", "--quiet", str(program))
    assert (ended.returncode, ended.stderr) == (1, "")


def test_what_is_given_to_run_is_handed_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """A script runs with this Python, a module with -m, and any other program as it is."""
    from coxless.launcher import supervisor

    monkeypatch.delenv("COXLESS_RUN_ID", raising=False)
    made: list[tuple[list[str], dict[str, Any]]] = []

    class Noted:
        run_id, rescued = "", None

        def __init__(self, command: list[str], **options: Any) -> None:
            made.append((command, options))

        def run(self, *, handle_signals: bool) -> int:
            return 7 if handle_signals else 0

    monkeypatch.setattr(supervisor, "Supervisor", Noted)
    for arguments, command in (
        ([__file__, "--ranks", "x"], [sys.executable, __file__, "--ranks", "x"]),
        (["-m", "a.module", "-n"], [sys.executable, "-m", "a.module", "-n"]),
        (["--no-python", "sh", "-c", "exit"], ["sh", "-c", "exit"]),
    ):
        done = CliRunner().invoke(
            cli.main, ["run", "-n", "2", "--first-rank", "4", "--restarts", "5", "--run-id", "a", *arguments]
        )
        assert done.exit_code == 7
        given, options = made.pop()
        assert given == command
        wanted = {"ranks": 2, "first_rank": 4, "world_size": None, "store": None, "run_id": "a"}
        assert {name: options[name] for name in wanted} == wanted
        assert options["restart"].max_restarts == 5
