"""The commands as a user meets them: what they print, and how they exit."""

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from coxless_model.cli.commands import check, mutants, trace
from coxless_model.runs import itf
from coxless_model.runs.opening import open_trace
from coxless_model.runs.random_faults import KINDS


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # `check` saves its counterexamples here


def run_check(*arguments: str) -> Result:
    return CliRunner().invoke(check, arguments, prog_name="check", catch_exceptions=False)


def run_trace(*arguments: str) -> Result:
    return CliRunner().invoke(trace, arguments, prog_name="trace", catch_exceptions=False)


def run_mutants(*arguments: str) -> Result:
    return CliRunner().invoke(mutants, arguments, prog_name="mutants", catch_exceptions=False)


LIMITED = "check two-phase-commit --ranks 6 --no-symmetry --max-states 50"
OUTCOMES = {
    "check two-phase-commit --ranks 5": (0, "two-phase-commit: holds", "314 states"),
    "check two-phase-commit --ranks 5 --no-symmetry": (0, "8832 states"),
    "check two-phase-commit --liveness": (0, "every fair run: holds"),
    "check two-phase-commit --simulate 20 --seed 7": (3, "20 random walks prove nothing"),
    LIMITED: (3, "undetermined (came to the limit of 50 states)", f"To reproduce: coxless {LIMITED}"),
    "check compare_set": (1, "S2 is violated after 12 steps: iteration 1 was decided again"),
    "mutants compare_set votes": (0, "2 of 2 mutants killed (100 %)"),
    "mutants nonce --max-seconds 0": (3, "To reproduce: coxless check nonce"),
    "trace": (2,),
    "trace --corpus x --kind crash": (2,),
    "trace --kind flood": (2,),
    "trace --kind restart --ranks 1 --iterations 1 --length 1 --count 5": (1, "found 0 of 5 scenarios with restart"),
}
"""A command line -> its exit code, and what it prints."""


@pytest.mark.parametrize(
    "line", [pytest.param(each, marks=[pytest.mark.long] * ("--count" in each)) for each in OUTCOMES]
)
def test_a_command_prints_its_outcome_and_exits_with_its_code(line: str) -> None:
    (name, *arguments), (code, *told) = line.split(), OUTCOMES[line]
    result = {"check": run_check, "mutants": run_mutants, "trace": run_trace}[name](*arguments)
    assert (result.exit_code, [each for each in told if each not in result.output]) == (code, []), result.output


def verdicts(output: str) -> dict[str, str]:
    return dict(re.findall(r"^  +(\S+)(?: \S+)? +(holds|violated|undetermined) ", output, re.MULTILINE))


@pytest.mark.slow
def test_a_verdict_comes_with_its_bounds_and_its_properties() -> None:
    bounds = ("--ranks", "1", "--crashes", "1", "--lost-replies", "2", "--join-timeouts", "0")
    output = run_check(*bounds).output
    assert "bounds: 1 rank, 2 iterations\nfaults: at most 1 crash, 2 lost replies; no other kind\n" in output
    safety = ("S1", "S2", "S3", "S4", "S5", "S6", "S7", "S8", "L2", "L3", "deadlock")
    assert verdicts(output) == {each.replace("L2", "admission"): "holds" for each in safety}
    assert re.search("S1 agreement +holds +At most one decision per iteration", output)
    assert "liveness not checked: L1 progress, L2 rejoin (add --liveness" in output
    found = json.loads(run_check(*bounds, "--json").stdout)
    assert (found["bounds"]["ranks"], found["bounds"]["budgets"]) == (1, {"crashes": 1, "lost_replies": 2})
    assert [each["id"] for each in found["properties"] if each["verdict"] == "holds"] == list(safety)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("two-phase-commit --liveness", {"consistent": "holds", "deadlock": "holds", "decided": "holds"}),
        ("two-phase-commit --property decided", {"decided": "holds"}),
        ("two-phase-commit --simulate 2", {"consistent": "undetermined", "deadlock": "undetermined"}),
        ("hardened --property S1 --max-states 10", {"S1": "undetermined"}),
        ("naive --iterations 1 --property S1 --property S5", {"S1": "violated", "S5": "undetermined"}),
    ],
)
def test_only_what_a_whole_search_has_checked_is_said_to_hold(arguments: str, expected: dict[str, str]) -> None:
    assert verdicts(run_check(*arguments.split()).output) == expected


@pytest.mark.slow
def test_the_naive_protocol_breaks_each_of_its_promises() -> None:
    result = run_check("naive")
    assert result.exit_code == 1
    for name in ("S1", "S2", "S3", "L1"):
        assert f"{name} is violated after" in result.output
    assert "coxless check naive\n" in result.output
    assert "rank 1: set(consensus, rank 1)" in result.output and "PROBE" not in result.output


def test_one_property_alone() -> None:
    result = run_check("naive", "--property", "S2", "--iterations", "1")
    assert result.exit_code == 1
    assert "S2 is violated after 14 steps" in result.output
    assert "S1 is violated" not in result.output


@pytest.mark.slow
def test_a_store_that_answers_with_the_past_is_a_budget_as_others_are() -> None:
    bounds = ("hardened", "--failed-votes", "1", "--lag", "0", "--join-timeouts", "0")
    broken = run_check(*bounds, "--stale-reads", "1")
    assert broken.exit_code == 1
    assert "S8 is violated after 20 steps" in broken.output or "S7 is violated after 20 steps" in broken.output
    assert re.search(r"read\(signatures .* \(this answer is old\)", broken.output)
    assert run_check(*bounds, "--monotonic-stale-reads", "1").exit_code == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("raft",), "unknown protocol or mutant 'raft'"),
        (("suspicions",), "did you mean suspicion"),
        (("naive", "--lost-replies", "1"), "the naive protocol knows no budget for lost_replies"),
        (("naive", "--property", "S9"), "naive has no property 'S9'"),
        (("--ranks", "none"), "'none' is not a valid integer range"),
        (("naive", "--lag", "3"), "the naive protocol knows no lag; it knows ranks, iterations"),
        (("two-phase-commit", "--lag", "3"), "the two-phase-commit protocol knows no lag"),
        (("hardened", "--ranks", "2", "--min-ranks", "3"), "min_ranks (3) must be at most the number of ranks (2)"),
    ],
)
def test_a_mistake_is_explained_and_exits_with_2(arguments: tuple[str, ...], message: str) -> None:
    result = run_check(*arguments)
    assert result.exit_code == 2
    assert message in result.output
    assert "Traceback" not in result.output


def test_json_can_be_read() -> None:
    result = run_check("naive", "--property", "S1", "--iterations", "1", "--json")
    found = json.loads(result.stdout)
    assert (found["verdict"], found["exit_code"], found["counterexamples"][0]["length"]) == ("violated", 1, 12)
    assert found["counterexamples"][0]["trace"][1]["action"]["name"] == "send_heartbeat"


@pytest.mark.long
def test_json_has_one_verdict_and_it_is_that_of_the_exit_code() -> None:
    found = json.loads(run_check("suspicion", "--json").stdout)
    assert (found["verdict"], found["safety"], found["exit_code"]) == ("violated", "holds", 1)


@pytest.mark.slow
def test_an_action_that_was_never_taken_is_a_warning() -> None:
    alone = ("hardened", "--ranks", "1", "--suspicions", "1")  # there is nobody to suspect
    result = run_check(*alone)
    assert result.exit_code == 0
    assert "warning: never taken within these bounds: read_members" in result.output
    assert json.loads(run_check(*alone, "--json").stdout)["never_taken"] == ["read_members"]
    everything = run_check("hardened", "--crashes", "1")
    assert "never taken" not in everything.output


def test_nobody_has_to_found_the_job_with_fewer_than_may_go_on() -> None:
    result = run_check("hardened", "--min-ranks", "2", "--crashes", "1")
    assert (result.exit_code, "never reached" in result.output) == (0, False)


@pytest.mark.long
def test_a_mutant_that_never_goes_on_is_shown_as_a_lasso() -> None:
    result = run_check("suspicion", "--property", "L1", "-o", "lasso.json")
    assert result.exit_code == 1
    assert "L1 is violated: it goes round for ever" in result.output
    assert "From here on, the steps repeat for ever:" in result.output
    saved, named = open_trace("lasso.json").file, open_trace("without_suspicion").file
    assert (saved.loop, saved.actions) == (named.loop, named.actions)
    assert saved.states[saved.loop] == saved.states[-1] and itf.deviation(saved.system, saved) is None


def test_mutants_as_json() -> None:
    result = run_mutants("compare_set", "--json")
    (found,) = json.loads(result.stdout)["mutants"]
    assert (found["killed_by"], found["length"]) == ("S2", 12)


@pytest.mark.slow
@pytest.mark.long_after_first
@pytest.mark.parametrize("kind", KINDS)
def test_random_scenarios_have_the_fault_and_replay(kind: str, tmp_path: Path) -> None:
    result = run_trace("--kind", kind, "--ranks", "2", "--length", "50", "--seed", "3", "--output", str(tmp_path))
    assert result.exit_code == 0
    (path,) = tmp_path.glob("*.itf.json")
    scenario = itf.read(path)
    assert len(scenario.actions) <= 50
    assert itf.deviation(scenario.system, scenario) is None
    first = path.read_bytes()
    run_trace("--kind", kind, "--ranks", "2", "--length", "50", "--seed", "3", "--output", str(tmp_path))
    assert path.read_bytes() == first


FAULT_OF = {
    "suspicion": "wrong suspicion",
    "lost_reply": "reply lost|not applied",
    "failed_vote": "the step failed",
    "store_loss": "lose_store",
    "dead_mark": "mark_dead",
    "link_fault": "cut_link",
}


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_the_fault_strikes_a_job_that_trains_and_the_job_goes_on(kind: str) -> None:
    result = run_trace("--kind", kind)
    assert (result.stdout, "Warning" in result.stderr) == (f"{kind}-3x3-60-0-0.itf.json\n", False)
    scenario = itf.read(Path(result.stdout.strip()))
    run = itf.executed(scenario.system, scenario)
    at = next(n for n, each in enumerate(run.actions) if re.search(FAULT_OF.get(kind, kind), each.name + each.note))
    before, after = (dict(state.shared.store.entries)["register",] for state in (run.states[at], run.states[-1]))
    assert (before.iteration, before.committed, len(before.epoch.members)) == (2, True, 3)
    assert after.iteration == 3
    numbers = sorted(each.member.number for each in after.epoch.members)
    if kind in ("restart", "second_process"):
        assert numbers == [1, 1, 2], "the new process takes part"
    elif kind in ("crash", "leave", "dead_mark", "hang", "link_fault", "suspicion"):
        assert numbers == [1, 1], "the others go on"


@pytest.mark.slow
def test_bounds_without_room_for_a_recovery_give_a_run_and_a_warning() -> None:
    result = run_trace("--kind", "crash", "--ranks", "1")
    assert (result.exit_code, result.stdout) == (0, "crash-1x3-60-0-0.itf.json\n")
    assert "1 of 1 runs end before the job has recovered: raise --length, --iterations or --ranks" in result.stderr


@pytest.mark.slow
def test_scenarios_may_have_several_faults(tmp_path: Path) -> None:
    result = run_trace("--kind", "crash", "--kind", "failed_vote", "--length", "80", "--output", str(tmp_path))
    assert result.exit_code == 0
    (path,) = tmp_path.glob("crash-failed_vote-*.itf.json")
    notes = [(action["name"], action["note"]) for action in itf.read(path).actions]
    assert any(name == "crash" for name, _ in notes)
    assert any("the step failed" in note for _, note in notes)
