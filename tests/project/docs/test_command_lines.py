"""Every command line in the README and the documentation works.

The lines of a page are given to the real commands, in order, in one folder. A cheap one runs to its end. Any other is
stopped where its work begins, after all checks of its arguments: so nothing here reaches a host that a page names.
"""

import os
import re
import shutil
import subprocess
from datetime import timedelta
from http.server import ThreadingHTTPServer
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import click
import pytest
from click.testing import CliRunner
from markdown_it import MarkdownIt
from torch.distributed import HashStore

import coxless
from coxless.cli import main
from coxless_model.cli.bounds import GUARDS
from tests.project.docs.test_code_blocks import PAGES, ROOT, written

LINE = re.compile(r"""(?:^|(?<=[\s'"`/]))coxless +((?:[a-z]|--)[^\n'"`|;>&#]*)""")
PLACEHOLDERS = {
    "FOLDER": "recording",
    "DIR": "out",
    "FILE": "traces/two_winners.itf.json",
    "TRACE": "two_winners",
    "without_GUARD": "without_founding",
    "N": "1",
    "HOST:PORT": "127.0.0.1:29400",
}
SCHEDULER = {"SLURM_NODEID": "1", "SLURM_NNODES": "2", "JOB_COMPLETION_INDEX": "1"}
MEET = "coxless.launcher.node.Node.arrive"
WORK = {
    "run": ["coxless.launcher.supervisor.Supervisor.run", MEET, "coxless.metrics.serving.served_run"],
    "doctor": ["coxless.cli.doctor.examination.Examination", MEET],
    "serve": ["coxless.stores.server.serve"],
    "status": [f"coxless.cli.crew_status.command.{each}" for each in ("status", "print_keys")],
    "checkpoints": ["coxless.storage.objects.locate"],
    "export": ["coxless.storage.objects.locate"],
    "check": ["coxless_model.cli.commands.explore", "coxless_model.cli.commands.simulate"],
    "mutants": ["coxless_model.cli.commands.check_mutant"],
    "trace": ["coxless_model.runs.corpus.entries", "coxless_model.cli.commands.named_traces"],
    "verify": ["coxless_model.cli.verify.verified"],
    "prove": ["coxless_model.cli.prove.all_obligations"],
    "refinement": [f"coxless_model.cli.refinement.{each}_transitions" for each in ("all", "walked")],
    "fuzz": ["coxless_traces.cli.fuzz_command.Search", "coxless_traces.cli.options.target"],
    "hypothesis": [
        "coxless_traces.simulation.own_code.search.Program",
        "coxless_traces.simulation.generated.search.Search",
        "coxless_model.hypothesis_machine.check",
        "coxless_traces.cli.options.target",
    ],
    "cover": ["coxless_traces.cli.options.target"],
    "replay": ["coxless_traces.cli.options.target"],
    "simulate": ["coxless_traces.cli.simulate_command.sweep"],
    "validate": ["coxless_traces.cli.validate_command.try_mutations"],
}
"""Where the work of each command begins."""


class Line(NamedTuple):
    text: str
    """What follows `coxless`."""
    inline: bool


class Accepted(Exception):
    """The command has checked its arguments."""


def lines_of(markdown):
    found = []
    for token in MarkdownIt().enable("table").parse(markdown):
        pieces = [child for child in token.children or () if child.type == "code_inline"]
        if token.type in ("fence", "code_block") and token.info != "python":
            pieces = [token]
        for piece in pieces:
            code = piece.content.replace("\\\n", " ")
            for match in LINE.finditer(code):
                quoted = piece.type == "code_inline" or code[: match.start()].endswith("`")
                found.append(Line(match[1].strip(), quoted))
    return found


LINES = {str(page.relative_to(ROOT)): lines for page in PAGES if (lines := lines_of(written(page)))}


def words_of(line):
    """As a shell splits and expands them."""
    printed = subprocess.run(
        ["bash", "-euc", f"printf '%s\\0' {line.text}"], env=os.environ | SCHEDULER, capture_output=True, check=True
    )
    return [PLACEHOLDERS.get(word, word) for word in printed.stdout.decode().split("\0")[:-1]]


def is_mention(line, words):
    """Whether a sentence only names a command or an option, such as `coxless run --events FILE`."""
    if not line.inline or words[0].startswith("-"):
        return False
    command = main.get_command(click.Context(main), words[0])
    assert command is not None, f"there is no command {words[0]!r}"
    options = {option for each in command.params for option in (*each.opts, *each.secondary_opts)} | {"--help"}
    own = takewhile("-m".__ne__, words)  # a module has options of its own
    assert {word for word in own if word.startswith("--")} <= options, line.text
    try:
        command.make_context(words[0], words[1:])
    except click.MissingParameter, click.BadOptionUsage:  # an argument or a value is left out
        return True
    except click.exceptions.Exit:
        return False
    return len(words) == 1


def is_cheap(words, seconds):
    """Whether the line runs to its end. With `seconds`, also those that take a second or two."""
    name, *rest = words
    if name in ("check", "fuzz", "hypothesis"):
        return bool(rest) and rest[0] in GUARDS
    if name == "checkpoints":
        return not any("://" in word for word in rest)  # a URL would be contacted
    if name == "mutants":
        return "--list" in rest
    if name == "simulate":
        return "--list-faults" in rest
    if name == "trace":
        return "--kind" in rest or (seconds and "--list" in rest)
    if name == "replay":
        return seconds and "--processes" not in rest
    return name not in WORK or (name == "validate" and "--teeth" not in rest)


def accept(*_, **__):
    raise Accepted


def interrupt(*_):
    raise KeyboardInterrupt


def outcome(words, cheap):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "environ", os.environ.copy())  # `run` sets variables for its ranks
        patch.setattr(ThreadingHTTPServer, "serve_forever", interrupt)
        patch.setattr("coxless.cli.placement_options._count", lambda device: 8)
        for target in () if cheap else WORK[words[0]]:
            patch.setattr(target, accept)
        return CliRunner().invoke(main, words)


def complaint(line, seconds=False):
    """What is wrong with a line; None if it works."""
    words = words_of(line)
    if is_mention(line, words):
        return None
    asks_for_help = "--help" in words
    cheap = asks_for_help or is_cheap(words, seconds)
    result = outcome(words, cheap)
    if cheap:
        finds_a_failure = words[0] in ("check", "fuzz", "hypothesis") and not asks_for_help
        works = result.exit_code == finds_a_failure and isinstance(result.exception, SystemExit | None)
    else:
        works = isinstance(result.exception, Accepted)
    return None if works else f"coxless {line.text}: {result.exception!r}\n{result.output[-600:]}"


@pytest.fixture(scope="module")
def recording(tmp_path_factory):
    folder = tmp_path_factory.mktemp("recording")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COXLESS_TRACE", str(folder))
        with coxless.join(HashStore(), rank=0, world_size=1, timeout=timedelta(seconds=30)) as crew:
            list(crew.iterations(until=3))
    return folder


@pytest.fixture
def checkout(recording, tmp_path, monkeypatch):
    """A folder with what the pages take for granted: the repository, a script and a recorded run."""
    monkeypatch.chdir(tmp_path)
    Path("examples").symlink_to(ROOT / "examples")
    shutil.copytree(ROOT / "traces", "traces", ignore=shutil.ignore_patterns("coxless_traces"))
    Path("train.py").touch()
    for place in ("recording", "out/record"):
        shutil.copytree(recording, place)


@pytest.mark.slow
@pytest.mark.usefixtures("checkout")
@pytest.mark.parametrize("seconds", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("page", LINES)
def test_the_command_lines_of_a_page_work(page, seconds):
    assert [wrong for line in LINES[page] if (wrong := complaint(line, seconds))] == []


def test_command_lines_are_found_in_every_kind_of_code():
    page = (
        "coxless is no command, but `coxless check\n--ranks 3` is.\n\n"
        "    A=1 coxless fuzz \\\n      --seed 1  # why\n\n"
        "1. Then:\n\n   ```text\n   srun sh -c 'coxless run -n 2 a.py' > log\n   ```\n\n"
        "| a |\n|---|\n| `coxless mapping > a.md` |\n"
    )
    found = [" ".join(line.text.split()) for line in lines_of(page)]
    assert found == ["check --ranks 3", "fuzz --seed 1", "run -n 2 a.py", "mapping"]
    named = [line.text.split()[0] for lines in LINES.values() for line in lines]
    assert len(named) > 120
    assert set(main.list_commands(click.Context(main))) <= set(named), "the manual leaves out a command"


@pytest.mark.usefixtures("checkout")
@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("simulate --ranks 5 --hosts 2", "cannot be shared evenly"),
        ("check naive --lag 1", "knows no lag"),
        ("replay --processes two_winners", "leave out --processes"),
        ("run --ranks 2 no_such.py", "there is no file"),
        ("run --nnodes 2 train.py", "need one store"),
        ("fuzz --minutes 1", "No such option"),
    ],
)
def test_a_line_that_would_fail_is_noticed(text, error):
    assert error in complaint(Line(text, inline=False))


def test_hosts_alone_get_two_ranks_each(monkeypatch):
    setups = []
    monkeypatch.setattr(WORK["simulate"][0], lambda tasks, workers: setups.append(next(tasks).setup) or ())
    assert CliRunner().invoke(main, ["simulate", "--hosts", "3"]).exit_code == 0
    assert [(each.ranks, each.hosts) for each in setups] == [(6, 3)]
