"""The help of the commands: what `--help` and `--help-all` show, and that it is true."""

import re
import subprocess
import sys
from functools import cache

import click
import pytest
from click.testing import CliRunner

from coxless import cli
from coxless_model.cli.refinement import NOT_PROVED
from coxless_model.registry.lookup import MODELS, taken_by

SCREEN = 45
NAMES = cli.main.list_commands(click.Context(cli.main))
WITH_A_MODEL = [
    (command, model.name)
    for command in ("check", "hypothesis", "fuzz", "trace", "explore", "refinement", "cover")
    for model in taken_by(command)
]
PAGES = [
    *NAMES,
    *map(" ".join, WITH_A_MODEL),
    "check founding",
    "trace mirrors:mirror_first",
    "hypothesis --code a.py:train",
    "hypothesis training --target tcp",
]
WORK = {
    "check": ["coxless_model.cli.commands.explore", "coxless_model.cli.commands.simulate"],
    "hypothesis": [
        "coxless_traces.cli.random_runs.RandomRuns.begun",
        "coxless_traces.simulation.generated.search.Search",
    ],
    "fuzz": ["coxless_traces.cli.random_runs.RandomRuns.begun"],
    "trace": ["coxless_model.cli.commands._write_runs"],
    "explore": ["coxless_traces.cli.explore_command.Tree"],
    "refinement": ["coxless_model.cli.refinement._compare"],
    "cover": ["coxless_traces.cli.cover_command.opened"],
}
"""Where each command has checked its arguments."""


class Accepted(Exception):
    pass


@pytest.fixture(autouse=True)
def quick_entry_points(monkeypatch):
    monkeypatch.setattr(cli, "_entry_points", cache(cli._entry_points))  # it reads the metadata of all packages


def invoke(line):
    return CliRunner().invoke(cli.main, line.split(), prog_name="coxless", terminal_width=78)  # as in 80 columns


@cache
def printed(line):
    result = invoke(line)
    assert result.exit_code == 0, result.output
    return result.output


def flags_in(line):
    """The flags in the rows of options, and not those that the text mentions."""
    groups = re.findall(r"^\S.*:\n((?:  .*\n)+)", printed(line), re.MULTILINE)
    rows = re.findall(r"^  (-\S+(?:(?:(?<=,)| /) -\S+)*)", "".join(groups), re.MULTILINE)
    return {flag for row in rows for flag in re.findall(r"-[\w-]+", row)}


def options_of(name):
    command = cli.main.get_command(click.Context(cli.main), name)
    return [each for each in command.params if isinstance(each, click.Option) and not each.hidden]


def test_the_top_help_leads_with_two_commands_for_each_use_and_names_all_others():
    *uses, more = printed("--help").partition("exit.\n\n")[2].split("\n\n")
    leading = [[row.split()[0] for row in use.splitlines()[1:]] for use in uses]
    assert leading == [["run", "status"], ["hypothesis", "check"], ["trace", "picture"], ["replay", "validate"]]
    others = re.findall(r"\w+", more.removeprefix("More commands:"))
    assert sorted(others + [name for names in leading for name in names]) == NAMES


@pytest.mark.slow
def test_the_common_help_fits_a_screen():
    sizes = {page: printed(f"{page} --help").splitlines() for page in ("", *PAGES)}
    assert [page for page, lines in sizes.items() if len(lines) > SCREEN or max(map(len, lines)) > 80] == []


@pytest.mark.slow
def test_every_option_that_some_model_takes_is_shown_in_some_help():
    never = {"explore": ["stalls"], "refinement": ["stalls", "skews", *NOT_PROVED]}
    for name in NAMES:
        shown = {flag for page in PAGES if page.split()[0] == name for flag in flags_in(f"{page} --help-all")}
        options = [each for each in options_of(name) if each.name not in never.get(name, ())]
        assert shown == {flag for each in options for flag in (*each.opts, *each.secondary_opts)}, name


@pytest.mark.slow
def test_a_help_that_leaves_options_out_ends_with_the_command_that_shows_them():
    for page in PAGES:
        if flags_in(f"{page} --help") != flags_in(f"{page} --help-all"):
            advised = printed(f"{page} --help").splitlines()[-1].removeprefix("  coxless ")
            assert printed(advised) == printed(f"{page} --help-all")


@pytest.mark.slow
@pytest.mark.parametrize(("command", "model"), WITH_A_MODEL)
def test_the_help_of_a_model_shows_the_bounds_and_stores_that_it_takes_and_no_other(command, model, monkeypatch):
    def accept(*_, **__):
        raise Accepted

    for target in WORK[command]:
        monkeypatch.setattr(target, accept)
    kind = f"--kind {next(iter(MODELS[model].fault_kinds()))}" if command == "trace" else ""
    values = {"--target": "tcp", "--address": "127.0.0.1:1 --target tcp", "--beyond": ""}
    values |= {each.opts[0]: "2" for each in options_of(command) if isinstance(each.type, click.IntRange)}
    tried = values.keys() & {each.opts[0] for each in options_of(command)}
    results = {flag: invoke(f"{command} {model} {kind} {flag} {values[flag]}") for flag in tried}
    taken = {flag for flag, result in results.items() if isinstance(result.exception, Accepted)}
    # A model with words of its own also takes those of the protocol.
    synonyms = {f"--{bound.replace('_', '-')}" for bound in MODELS[model].terms}
    assert flags_in(f"{command} {model} --help-all") & tried == taken - synonyms


def test_a_model_is_described_only_in_its_own_help():
    assert "P1 to P6" in printed("check savepoints --help") == printed("check --help savepoints")
    assert "P1 to P6" not in printed("check mirrors --help-all") + printed("check --help-all")


def test_the_help_of_run_has_the_protocol_before_savepoints():
    text = printed("run --help")
    places = [text.index(each) for each in ("\nOn the protocol", "--min-ranks", "\nWith savepoints", "--drill")]
    assert places == sorted(places)


def test_a_name_that_is_no_model_still_gets_help():
    assert "--liveness" in flags_in("check nonsense --help")


def test_a_help_flag_after_the_script_belongs_to_the_script():
    result = invoke("run missing.py --help")
    assert (result.exit_code, "there is no file 'missing.py'" in result.output) == (2, True)


@pytest.mark.processes
def test_the_help_of_run_and_of_the_searches_does_not_import_torch():
    pages = ["run", "trace", "fuzz mirrors", "hypothesis training", "check training:a_guard", "check founding"]
    code = f"""
import sys
from coxless.cli import main
for page in {pages}:
    assert main([*page.split(), "--help"], standalone_mode=False) == 0
    assert "torch" not in sys.modules, page
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
