"""Arbitrary arguments for every command: it works, or prints one sentence about the error, but never a traceback."""

import socket
from functools import cache, partial
from http.server import ThreadingHTTPServer
from typing import Any

import click
import pytest
from click.testing import CliRunner
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coxless import cli
from coxless.cli import main
from coxless.cli.crew_status import command as status
from coxless.errors import StoreUnreachableError
from coxless.launcher import supervisor
from coxless.launcher.node import Node
from coxless.launcher.placement import torchrun_flags
from coxless.launcher.placement.translation import place
from coxless.stores import server
from coxless.stores.address import kind_at
from coxless.stores.listening import bind
from coxless_model.cli import commands as model_commands
from coxless_model.runs import corpus, itf
from tests.fuzz.reach import reached, reaches

COSTLY = ("verify", "cover", "mutants", "simulate", "fuzz", "hypothesis", "prove", "refinement", "doctor")
"""These commands take minutes, so they only parse their arguments here."""


def _serve(host: str, port: int, **_: Any) -> None:
    bind(host, port).close()  # and do not wait for a signal


def _interrupted(*_: Any, **__: Any) -> None:
    raise KeyboardInterrupt


def _counted(callback: Any, /, **parameters: Any) -> Any:
    reached("the command runs")
    return callback and callback(**parameters)


def _unreachable(*_: Any, **__: Any) -> None:
    raise StoreUnreachableError("no store answers")


@pytest.fixture(autouse=True)
def nothing_is_contacted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any word may be taken for a host or a store."""
    look_up = socket.getaddrinfo

    def only_loopback(host: Any, *more: Any, **options: Any) -> Any:
        if host != "127.0.0.1":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(host, *more, **options)

    monkeypatch.setattr(socket, "getaddrinfo", only_loopback)
    for address in ("h:1", "etcd://h/r", "file:///x"):
        for method in ("connect", "connect_to_read"):
            monkeypatch.setattr(type(kind_at(address)), method, _unreachable)


@pytest.fixture(autouse=True)
def nothing_lasts(monkeypatch: pytest.MonkeyPatch, tmp_path: Any) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x").touch()
    monkeypatch.setattr(server, "serve", _serve)
    monkeypatch.setattr(supervisor.Supervisor, "run", lambda *_, **__: 0)
    monkeypatch.setattr(Node, "arrive", lambda _: 0)
    for name in ("explore", "simulate", "check_liveness"):
        monkeypatch.setattr(model_commands, name, _interrupted)
    monkeypatch.setattr("coxless_model.runs.random_faults.fault_scenarios", lambda *_, **__: iter(()))
    monkeypatch.setattr(ThreadingHTTPServer, "serve_forever", _interrupted)
    monkeypatch.setattr(corpus, "entries", lambda: ())
    monkeypatch.setattr(itf, "read", cache(itf.read))  # `trace --list` reads all named traces
    monkeypatch.setattr(status, "reports", lambda _: iter(()))
    monkeypatch.setattr(cli, "_entry_points", cache(cli._entry_points))  # it reads the metadata of all packages
    context = click.Context(main)
    for name in NAMES:
        command = main.get_command(context, name)
        assert command is not None
        monkeypatch.setattr(command, "callback", partial(_counted, None if name in COSTLY else command.callback))


def parameters_of(name: str) -> list[click.Parameter]:
    command = main.get_command(click.Context(main), name)
    assert command is not None
    return command.params


def options_of(name: str) -> list[str]:
    return [spelling for parameter in parameters_of(name) for spelling in parameter.opts if spelling.startswith("-")]


NAMES = main.list_commands(click.Context(main))
usual_words = st.sampled_from(
    [
        *("0", "1", "2", "-1", "hardened", "naive", "two-phase-commit"),
        *("127.0.0.1", "file:///x", "etcd://h/r", "x", ".", "", "nan", "é"),
    ]
)
words = usual_words | st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), max_size=8)


def value_of(parameter: click.Parameter) -> st.SearchStrategy[str]:
    if isinstance(parameter.type, click.Choice):
        return st.sampled_from([str(each) for each in parameter.type.choices])
    if parameter.type.name.startswith(("integer", "float")):
        return st.sampled_from(["1", "2", "3", "0", *["nan", "inf"] * parameter.type.name.startswith("float")])
    return st.just("x") | usual_words if parameter.required else usual_words  # x is a file


@st.composite
def well_formed(draw: st.DrawFn, name: str) -> list[str]:
    """Options with values of their types, and the required arguments. Click itself refuses most other lines."""
    parameters = parameters_of(name)
    chosen = draw(st.sets(st.integers(0, len(parameters) - 1), max_size=3)) if parameters else ()
    options, arguments = [], []
    for number, parameter in enumerate(parameters):
        if parameter.required or number in chosen:
            if isinstance(parameter, click.Option):
                options += [parameter.opts[0]] if parameter.is_flag else [parameter.opts[0], draw(value_of(parameter))]
            else:
                arguments.append(draw(value_of(parameter)))
    return options + arguments


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
@reaches("the command runs", "the line is refused")
@settings(settings.get_profile("ci"), max_examples=100)
@given(data=st.data())
def test_any_arguments_end_in_a_result_or_a_sentence(name: str, data: st.DataObject) -> None:
    given = data.draw(well_formed(name) | st.lists(st.sampled_from([*options_of(name), "--help"]) | words, max_size=6))
    result = CliRunner().invoke(main, [name, *given])
    assert result.exception is None or isinstance(result.exception, SystemExit), (given, result.exception)
    assert result.exit_code in (0, 1, 2, 3), given
    assert "Traceback" not in result.output
    reached(result.exit_code == 2 and "the line is refused")
    if result.exit_code == 2:
        assert "Error: " in result.output or (name == "validate" and "unreadable" in result.output)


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


NODES, NODE = st.sampled_from(["2", "3", "2:3"]), st.sampled_from("0123")
lines = st.one_of(
    st.just({}),
    st.fixed_dictionaries({"nnodes": NODES, "node-rank": NODE, "master-addr": st.just("h")}),
    st.fixed_dictionaries({"nnodes": NODES, "rdzv-backend": st.just("c10d"), "rdzv-endpoint": st.just("h:7")}),
    st.fixed_dictionaries({"nnodes": NODES, "store": st.just("h:7")}, optional={"node-rank": NODE}),
)
"""Random flags are added to one of these. By themselves they hardly ever make a job of several machines."""


@pytest.mark.slow
@reaches("an error", "no rendezvous", "a rendezvous")
@settings(settings.get_profile("ci"), max_examples=400)
@given(
    lines,
    st.just({}) | st.dictionaries(st.sampled_from(TORCHRUNS), values, max_size=3),
    st.just({})
    | st.dictionaries(
        st.sampled_from(["ranks", "first-rank", "world-size", "port"]), st.sampled_from("1246"), max_size=2
    ),
    st.just({}) | st.dictionaries(st.sampled_from(VARIABLES), values, max_size=3),
)
def test_any_flags_and_variables_give_a_place_or_an_error_that_names_one(
    line: dict[str, str], theirs: dict[str, str], ours: dict[str, str], variables: dict[str, str]
) -> None:
    theirs = line | theirs
    try:
        placement, error = place(theirs | ours, variables, lambda device: 2), ""
    except ValueError as wrong:
        placement, error = None, str(wrong)
    reached("an error" if placement is None else "a rendezvous" if placement.rendezvous else "no rendezvous")
    if placement is None:
        assert any(name in error for name in (*theirs, *ours, *variables, "timeout")), error
    elif placement.rendezvous is not None:
        assert placement.first_rank + placement.ranks <= placement.all_ranks
        assert (placement.store is None) != (placement.rendezvous.endpoint is None)
