"""The command `coxless explore`, and the words for each step that it can show."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from coxless_model.explorer.meanings import EVENTS, HARDENED, NAIVE, NOTES
from coxless_model.explorer.server import Explorer
from coxless_model.explorer.tours import entries, tour
from coxless_model.spec.naive import Naive
from coxless_traces.cli import explore_command
from coxless_traces.conformance.protocol.mapping import ENVIRONMENT, ONLY_A_MUTANTS, STEPS, VARIANTS

TRACE = Path(__file__).parents[3] / "traces" / "two_winners.itf.json"


def run_explore(*arguments: str) -> Result:
    return CliRunner().invoke(explore_command.explore, arguments, prog_name="explore", catch_exceptions=False)


def refused(*arguments: str) -> str:
    result = run_explore(*arguments)
    assert result.exit_code == 2
    return result.output


def test_wrong_usage_is_refused_in_one_sentence(tmp_path: Path) -> None:
    assert "has 12 steps, and not 13" in refused("--from", f"{TRACE}@13")
    assert "leave out --ranks" in refused("--from", str(TRACE), "--ranks", "2")
    assert "cannot be read" in refused("--from", str(tmp_path / "missing.itf.json"))
    assert "coxless check two-phase-commit" in refused("two-phase-commit")
    assert "did you mean" in refused("harden")


class Closed:
    """A server that somebody has ended by Ctrl-C."""

    server_port = 4711

    def __init__(self, explorer: Explorer, port: int) -> None: ...
    def __enter__(self) -> Closed:
        return self

    def __exit__(self, *error: object) -> None: ...
    def serve_forever(self) -> None:
        raise KeyboardInterrupt


@pytest.mark.parametrize(
    ("arguments", "page"),
    [
        ((), "/?token="),
        (("--port", "4711"), "/?token="),
        (("naive",), "/explore?token="),
        (("--ranks", "3"), "/explore"),
    ],
)
def test_who_asks_for_nothing_gets_the_tours(
    monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...], page: str
) -> None:
    monkeypatch.setattr(explore_command, "server", Closed)
    result = run_explore(*arguments)
    assert result.exit_code == 0
    assert f"Open http://127.0.0.1:4711{page}" in result.output


@pytest.mark.long
@pytest.mark.slow
def test_the_page_says_what_each_step_is_for() -> None:
    assert HARDENED.keys() | EVENTS.keys() >= {row.step for row in (*STEPS, *ONLY_A_MUTANTS, *ENVIRONMENT)}
    unsaid = {"", "second process", "a higher nonce", "a lower nonce"}
    of_naive = {"clock skew"}
    assert NOTES.keys() == VARIANTS.keys() - unsaid | of_naive
    drawn = [tour(each.name).run for each in entries() if isinstance(tour(each.name).system, Naive)]
    assert {action.name for run in drawn for action in run.actions} - EVENTS.keys() == NAIVE.keys()
