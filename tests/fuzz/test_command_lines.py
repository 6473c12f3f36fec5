"""Arbitrary arguments for every command: it works, or prints one sentence about the error, but never a traceback."""

from http.server import ThreadingHTTPServer
from typing import Any

import click
import pytest
from click.testing import CliRunner
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coxless.cli import main
from coxless.launcher import rendezvous, supervisor
from coxless.launcher.placement import torchrun_flags
from coxless.launcher.placement.translation import place
from coxless.stores import server
from coxless.stores.listening import bind
from coxless_model.cli import commands as model_commands
from coxless_model.runs import corpus

COSTLY = ("verify", "cover", "mutants", "simulate", "fuzz", "prove", "refinement", "doctor")
"""These commands take minutes, so they only parse their arguments here."""


def _serve(host: str, port: int, **_: Any) -> None:
    bind(host, port).close()  # and do not wait for a signal


def _interrupted(*_: Any, **__: Any) -> None:
    raise KeyboardInterrupt


@pytest.fixture(autouse=True)
def nothing_lasts(monkeypatch: pytest.MonkeyPatch, tmp_path: Any) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(server, "serve", _serve)
    monkeypatch.setattr(supervisor.Supervisor, "run", lambda *_, **__: 0)
    monkeypatch.setattr(rendezvous._Node, "arrive", lambda _: 0)
    for name in ("explore", "simulate", "check_liveness"):
        monkeypatch.setattr(model_commands, name, _interrupted)
    monkeypatch.setattr(model_commands, "fault_scenarios", lambda *_, **__: iter(()))
    monkeypatch.setattr(ThreadingHTTPServer, "serve_forever", _interrupted)
    monkeypatch.setattr(corpus, "entries", lambda: ())
    context = click.Context(main)
    for name in COSTLY:
        command = main.get_command(context, name)
        assert command is not None
        monkeypatch.setattr(command, "callback", lambda *_, **__: None)


def options_of(name: str) -> list[str]:
    command = main.get_command(click.Context(main), name)
    assert command is not None
    return [spelling for parameter in command.params for spelling in parameter.opts if spelling.startswith("-")]


NAMES = main.list_commands(click.Context(main))
words = st.one_of(
    st.sampled_from(
        [
            "0",
            "1",
            "2",
            "-1",
            "hardened",
            "drawn",
            "two-phase-commit",
            "127.0.0.1",
            "file:///x",
            "etcd://h/r",
            "x",
            ".",
            "",
            "nan",
            "é",
        ]
    ),
    st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), max_size=8),
)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:--por is deprecated")
@pytest.mark.parametrize("name", NAMES)
@settings(settings.get_profile("ci"), max_examples=60)
@given(data=st.data())
def test_any_arguments_end_in_a_result_or_a_sentence(name: str, data: st.DataObject) -> None:
    given = data.draw(st.lists(st.one_of(st.sampled_from([*options_of(name), "--help"]), words), max_size=6))
    result = CliRunner().invoke(main, [name, *given])
    assert result.exception is None or isinstance(result.exception, SystemExit), (given, result.exception)
    assert result.exit_code in (0, 1, 2, 3), given
    assert "Traceback" not in result.output
    if result.exit_code == 2:
        assert "Error: " in result.output


@pytest.mark.slow
@settings(settings.get_profile("ci"), max_examples=40)
@given(st.lists(words, max_size=3))
@example([])
@example(["no-such-command"])
def test_so_it_is_without_a_subcommand(arguments: list[str]) -> None:
    result = CliRunner().invoke(main, arguments)
    assert result.exception is None or isinstance(result.exception, SystemExit)
    assert result.exit_code in (0, 1, 2)


TORCHRUNS = [*torchrun_flags.PLACING, *torchrun_flags.TRANSLATED]
VARIABLES = ["SLURM_NODEID", "SLURM_NNODES", "SLURM_STEP_ID", "SLURM_STEP_NUM_TASKS", "JOB_COMPLETION_INDEX"]
VARIABLES += ["COXLESS_STORE", *(f"PET_{name.upper().replace('-', '_')}" for name in TORCHRUNS)]
values = st.sampled_from(
    ["0", "1", "2", "3", "2:4", "h:7", "h:0", "c10d", "gpu", "timeout=3", "", "²", "-1", "[", "::"]
)


@pytest.mark.slow
@settings(settings.get_profile("ci"), max_examples=300)
@given(
    st.dictionaries(st.sampled_from(TORCHRUNS), values, max_size=3),
    st.dictionaries(
        st.sampled_from(["ranks", "first-rank", "world-size", "port"]), st.sampled_from("1246"), max_size=2
    ),
    st.dictionaries(st.sampled_from(VARIABLES), values, max_size=3),
)
def test_any_flags_and_variables_give_a_place_or_an_error_that_names_one(
    theirs: dict[str, str], ours: dict[str, str], variables: dict[str, str]
) -> None:
    try:
        placement, error = place(theirs | ours, variables, lambda device: 2), ""
    except ValueError as wrong:
        placement, error = None, str(wrong)
    if placement is None:
        assert any(name in error for name in (*theirs, *ours, *variables, "timeout")), error
    elif placement.rendezvous is not None:
        assert placement.first_rank + placement.ranks <= placement.all_ranks
        assert (placement.store is None) != (placement.rendezvous.endpoint is None)
