"""`coxless fuzz`: it finds what is wrong, shortens it, and leaves a trace that shows it again."""

import math
import re
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result

from coxless.errors import StoreUnreachableError
from coxless_model.checker.simulation import RandomSearch
from coxless_model.checker.system import violations
from coxless_model.narration.words import sentence
from coxless_model.runs import itf
from coxless_model.spec.mutants import by_name
from coxless_model.testing.run import Option, Run
from coxless_traces.cli.fuzz_command import fuzz
from coxless_traces.cli.replay_command import replay
from coxless_traces.conformance.random import search
from coxless_traces.conformance.targets import Memory
from tests.conformance.protocol.library_mutants import MUTANTS, apply
from tests.conftest import needs_etcd

SMALL = ("--ranks", "2", "--iterations", "2", "--crashes", "1", "--restarts", "1")


def run(*arguments: str) -> Result:
    return CliRunner().invoke(fuzz, list(arguments))


def trace_of(result: Result) -> Path:
    assert result.exit_code == 1, result.output
    found = re.search(r"To replay: +coxless replay .*?(\S+\.itf\.json)", result.output)
    assert found
    return Path(found[1])


def test_a_property_that_a_mutant_breaks_is_found_and_shown(tmp_path: Path) -> None:
    result = run("founding", "--seed", "1", "--output", str(tmp_path))
    trace = itf.read(trace_of(result))
    assert f"{trace.broken} is violated after {len(trace.actions)} steps: {sentence(trace.wrong)}" in result.output
    assert (trace.broken, trace.wrong) in violations(trace.system, itf.executed(trace.system, trace).states[-1])
    assert "situations" not in result.output
    assert (tmp_path / "fuzz-1.svg").read_text().startswith("<svg")


@pytest.mark.long
@pytest.mark.slow
def test_a_guard_that_the_library_lacks_is_found_beside_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        apply(next(mutant for mutant in MUTANTS if mutant.guard == "raise_compare"), patch)
        path = trace_of(run("--target", "memory", "--seed", "1", "--output", str(tmp_path)))
        assert len(itf.read(path).actions) < 40, "it is shortened"
        assert CliRunner().invoke(replay, ["--target", "memory", str(path)]).exit_code == 1
    assert CliRunner().invoke(replay, ["--target", "memory", str(path)]).exit_code == 0


@pytest.mark.slow
def test_a_seed_makes_the_same_runs_again_and_the_intact_library_does_what_the_model_does() -> None:
    options = ("--target", "memory", "--seed", "5", "--max-examples", "3", "--steps", "60", "--verbose")
    first, second = (run(*options) for _ in "ab")
    assert first.exit_code == second.exit_code == 0
    told = [re.sub(r"\d+ steps/s|\d+ of them new", "", result.stdout) for result in (first, second)]
    assert told[0] == told[1]
    assert told[0].startswith("3 runs, ") and "never met: " in told[0]
    assert "no run failed. That is no proof." in told[0]


@pytest.mark.processes
@pytest.mark.parametrize("target", ["tcp", pytest.param("etcd", marks=needs_etcd())])
def test_the_intact_library_does_what_the_model_does_on_a_real_store(target: str) -> None:
    result = run("--target", target, "--seed", "5", "--max-examples", "2", "--steps", "60")
    assert result.exit_code == 0, result.output
    assert result.stdout.startswith("2 runs, ")


def test_ctrl_c_ends_with_what_was_seen_so_far(monkeypatch: pytest.MonkeyPatch) -> None:
    taken = 0

    def interrupted(run: Run, option: Option) -> None:
        nonlocal taken
        taken += 1
        if taken == 8:
            raise KeyboardInterrupt
        take(run, option)

    take = Run.take
    monkeypatch.setattr(Run, "take", interrupted)
    result = run(*SMALL, "--seed", "1", "--target", "memory")
    assert result.exit_code == 130
    assert ", 7 steps, " in result.output
    assert "interrupted; no run had failed" in result.output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["two-phase-commit"], "coxless check two-phase-commit"),
        (["founding", "--target", "memory"], "the library is not the mutant founding"),
        (["fonding"], "did you mean founding"),
        (["--address", "127.0.0.1:1"], "--address is for the targets tcp and etcd"),
    ],
)
def test_what_cannot_be_fuzzed_is_refused_with_the_reason(arguments: list[str], message: str) -> None:
    result = run(*arguments)
    assert result.exit_code == 2
    assert message in result.output


def test_a_store_that_dies_is_no_failure_of_the_library(monkeypatch: pytest.MonkeyPatch) -> None:
    def gone(memory: Memory, operation: object) -> object:
        raise StoreUnreachableError("the store at 127.0.0.1:1 does not answer")

    monkeypatch.setattr(Memory, "perform", gone)
    result = run("--target", "memory")
    assert result.exit_code == 2
    assert "the store at 127.0.0.1:1 does not answer" in result.output


@pytest.mark.slow
def test_a_full_cache_is_emptied_and_the_search_finds_the_same_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    def found() -> object:
        looking = search.Search(by_name("raise_compare").system, None, 1, length=300)
        looking.look(1000, math.inf)
        assert looking.failure is not None and looking.runs > 1
        return looking.runs, looking.failure

    usual, forget = found(), Mock(side_effect=RandomSearch.forget)
    monkeypatch.setattr(search, "CACHED", 0)
    monkeypatch.setattr(RandomSearch, "forget", lambda walks: forget(walks))
    assert found() == usual
    assert forget.call_count > 2
