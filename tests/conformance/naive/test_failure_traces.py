"""Each failure trace of the naive protocol does damage on a real store; the hardened protocol survives its schedule."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless_model.runs import itf
from coxless_model.spec.naive import Naive
from coxless_traces.cli.cover_command import cover
from coxless_traces.cli.replay_command import mapping, replay
from coxless_traces.conformance.naive.replay import NaiveReplay
from coxless_traces.conformance.naive.same_schedule import Harm, hardened_on
from coxless_traces.conformance.protocol.mapping import ENVIRONMENT, ONLY_A_MUTANTS, STEPS, VARIANTS
from coxless_traces.conformance.targets import Memory, Target, target
from tests.conformance.protocol.library_mutants import MUTANTS, apply
from tests.conftest import needs_etcd

TRACES = sorted((Path(__file__).parents[3] / "traces").glob("*.itf.json"))
DAMAGE = {
    "two_winners": "iteration 1 has the winners 0, 1",
    "double_increment": "the counter says 2 after 1 iteration(s)",
    "stale_ready": "returned 1 twice",
    "wake_by_the_wrong_round": "different numbers",
    "winner_dies_after_winning": "is still at await_ready",
    "winner_dies_between_increment_and_signal": "is still at await_ready",
    "winner_dies_during_clean_up": "without rank 1, which is alive",
    "founder_advances_alone": "without rank 1, which is alive",
    "arrival_of_a_dead_incarnation": (
        "rank 1 advances to 1 without rank 0, which is alive, because of an earlier arrival"
    ),
    "arrival_lost_by_late_clean_up": "its wait never ends",
    "clock_skew_exclusion": "without rank 1, which is alive",
}


@pytest.fixture(scope="module", params=["tcp", pytest.param("etcd", marks=needs_etcd())])
def store(request: pytest.FixtureRequest) -> Iterator[Target]:
    with target(request.param) as opened:
        yield opened


def test_there_are_traces() -> None:
    assert len(TRACES) >= 10
    assert {path.name.removesuffix(".itf.json") for path in TRACES} == set(DAMAGE)


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("path", TRACES, ids=lambda path: path.name.removesuffix(".itf.json"))
def test_the_damage_is_seen_on_a_real_store(store: Target, path: Path) -> None:
    trace = itf.read(path)
    system = trace.system
    assert isinstance(system, Naive)
    run = itf.executed(system, trace)
    replaying = NaiveReplay(system, store)
    assert len(list(replaying.story(run))) == len(trace.actions)
    damage = replaying.damage(trace.broken)
    replaying.close()
    assert any(DAMAGE[path.name.removesuffix(".itf.json")] in seen for seen in damage), damage
    harmless = hardened_on(system, run, store)
    assert sorted(harmless.iterations) == list(range(1, len(harmless.iterations) + 1))


def test_the_story_is_told() -> None:
    path = next(path for path in TRACES if path.name.startswith("two_winners"))
    result = CliRunner().invoke(replay, [str(path), "--target", "hash"])
    assert result.exit_code == 0, result.output
    assert "Seen on the store: iteration 1 has the winners 0, 1" in result.output
    assert "hardened: no harm" in result.output


def test_the_command_prints_every_row_of_the_mapping() -> None:
    printed = CliRunner().invoke(mapping).output
    for row in (*STEPS, *ONLY_A_MUTANTS, *ENVIRONMENT):
        call = f"`{row.call}`" if row.call else ""
        assert f"| `{row.step}` | {call} | {row.implementation} | {row.remark} |\n" in printed
    for note, meaning in VARIANTS.items():
        assert f"| {note or '(none)'} | {meaning} |\n" in printed


def test_the_page_of_the_protocol_names_every_step_of_the_mapping() -> None:
    page = (Path(__file__).parents[3] / "docs" / "protocol.md").read_text(encoding="utf-8")
    steps = page.partition("\n## Steps\n")[2].partition("\n## ")[0]
    assert [row.step for row in STEPS if f"`{row.step}`" not in steps] == []
    assert re.findall(r"^(\d+)\. ", steps, re.MULTILINE) == [str(number) for number in range(1, 23)]


def test_cover_reports_its_share() -> None:
    result = CliRunner().invoke(cover, ["--iterations", "1", "--target", "hash"])
    assert result.exit_code == 0, result.output
    assert "(100.0%)" in result.output
    assert CliRunner().invoke(cover, ["--action", "nonsense"]).exit_code == 2


HARM = {
    "compare_set": "S1",
    "spare_the_register": "S2",
    "founding": "S3",
    "heartbeats": "S3",
    "timeout_decides_nothing": "S5",
    "commit": "S8",
    "somebody_voted": "S8",
    "fresh_arrived": "S8",
    "patience": "L1",
    "spare_the_list": "L1",
    "persist": "L2",
}
"""For each guard, the property that the hardened protocol without it breaks under one of the schedules."""


def harm_of(guard: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    apply(next(each for each in MUTANTS if each.guard == guard), monkeypatch)
    for path in TRACES:
        trace = itf.read(path)
        system = trace.system
        assert isinstance(system, Naive)
        try:
            hardened_on(system, itf.executed(system, trace), Memory())
        except Harm as harm:
            yield str(harm)


@pytest.mark.long_after_first
@pytest.mark.parametrize(("guard", "promise"), HARM.items())
def test_harm_that_the_hardened_protocol_did_would_be_seen(
    guard: str, promise: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = list(harm_of(guard, monkeypatch))
    assert any(each.startswith(f"{promise}: ") for each in found), found


def test_harm_is_told_and_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    apply(next(each for each in MUTANTS if each.guard == "compare_set"), monkeypatch)
    result = CliRunner().invoke(replay, [*map(str, TRACES), "--target", "memory", "--quiet"])
    assert result.exit_code == 1
    assert "The same schedule, hardened: HARM: S1: " in result.output
