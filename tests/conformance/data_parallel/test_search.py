"""The search of the training machine, and the command `coxless check training`."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.training.machine import state as events
from coxless.training.machine.steps import transition
from coxless_model.checker.liveness import check_liveness
from coxless_model.checker.results import Verdict
from coxless_model.checker.search import explore
from coxless_traces.conformance.data_parallel.mutants import guards
from coxless_traces.conformance.data_parallel.system import ONE_FAULT, Training
from coxless_traces.conformance.data_parallel.world import SCRIPTS, Budgets, Machine
from tests.project.docs.machine_picture import is_drawn

SCHEMA = Path(__file__).parents[3] / "docs" / "reference" / "schemas" / "check.schema.json"
FAULTS = {
    "SIGKILL",
    "SIGTERM",
    "exception",
    "exception, steps() again",
    "exception after the update",
    "time out",
    "wait in vain",
    "failed save",
    "failed transfer",
    "failed read of the progress",
    "be left behind",
    "abort, stale numbers for [0]",
    "abort and end, stale numbers for [0]",
    *(f"{collective} times out" for collective in ("rendezvous", "reduce")),
    *(f"{collective} fails only here" for collective in ("rendezvous", "sync", "body", "reduce", "work")),
}
"""A collective times out only while a rank is not in it yet. A catch-up follows a fault, so its own is a second one."""
ROLLS_BACK_ALWAYS = next(guard.name for guard in guards() if guard.text == "due: state.dirty -> True")
TWO_FAULTS = ONE_FAULT._replace(crashes=2, failed_votes=2, in_all=2)


def any_of(faults):
    """So many faults of any kinds, and as many restarts."""
    return Budgets(crashes=faults, restarts=faults, suspicions=faults, failed_votes=faults, in_all=faults)


@pytest.mark.long
@pytest.mark.slow
def test_two_ranks_survive_any_one_fault_and_come_to_every_phase_verdict_and_fault():
    phases, verdicts, edges = set(), set(), set()

    # The search takes some steps at once, so its states do not show all phases.
    def watched(before, event):
        state = transition(before, event)
        edges.add((before.phase.name, type(event).__name__, state.phase.name))
        phases.add(state.phase)
        if state.plan is not None:
            verdicts.add(state.plan.verdict)
        return state

    result = explore(Training(2, 2, ONE_FAULT, machine=Machine(transition=watched)))
    assert (result.verdict, result.counterexamples) == (Verdict.HOLDS, ())
    assert result.reached == {"the job exits 0": True}
    assert phases == set(events.Phase)
    assert verdicts == set(events.Verdict)
    assert FAULTS - result.taken.keys() == set()
    assert [edge for edge in edges if not is_drawn(*edge)] == [], "run python docs/pictures/draw.py"


@pytest.mark.slow
def test_a_job_of_one_rank_survives_any_one_fault():
    assert explore(Training(1, 2, ONE_FAULT)).verdict is Verdict.HOLDS


@pytest.mark.long
def test_every_script_of_two_ranks_ends_after_any_one_fault():
    result = check_liveness(Training(2, 2, ONE_FAULT))
    assert (result.verdict, result.lassos) == (Verdict.HOLDS, ())


@pytest.mark.long
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.name)
def test_three_ranks_survive_any_one_fault(script):
    result = explore(Training(3, 3, ONE_FAULT, scripts=[script]))
    assert (result.verdict, result.counterexamples) == (Verdict.HOLDS, ())
    assert result.reached["the job exits 0"] or not script.is_sound


@pytest.mark.long
def test_two_faults_break_a_transfer_half_way():
    scripts = [each for each in SCRIPTS if each.name == "two phases"]
    result = explore(Training(2, 2, TWO_FAULTS, scripts=scripts))
    assert (result.verdict, result.counterexamples) == (Verdict.HOLDS, ())
    assert {"sync fails half-way", "catch_up fails half-way"} <= result.taken.keys()


@pytest.mark.long
@pytest.mark.parametrize("script", [each for each in SCRIPTS if each.breaks], ids=lambda script: script.name)
def test_an_early_stop_before_the_first_update_survives_any_two_faults_or_fails_for_want_of_the_state(script):
    result = explore(Training(2, 1, any_of(2), scripts=[script]))
    assert (result.verdict, result.counterexamples) == (Verdict.HOLDS, ())
    assert result.reached["the job exits 0"] or not script.is_sound


@pytest.mark.slow
def test_without_the_look_for_a_lone_break_the_others_train_on():
    scripts = [each for each in SCRIPTS if each.name == "a rank that leaves its loop alone"]
    blind = Machine(is_passed=lambda *_: False, may_commit=lambda *_: True)
    system = Training(2, 2, Budgets(), machine=blind, scripts=scripts)
    (found,) = explore(system).counterexamples
    assert (found.property, found.wrong) == ("T6", "rank 1 trains on after a `break` at position 1")


# --- The command


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # `check` saves its counterexamples here


def check(*words):
    return CliRunner().invoke(main, ["check", *words], catch_exceptions=False, env={"COLUMNS": "200"})


@pytest.mark.slow
def test_the_intact_machine_exits_0():
    result = check("training", "--crashes", "0", "--iterations", "1")
    assert result.exit_code == 0
    assert "training, 2 ranks, 1 iterations, no faults: holds" in result.stdout
    assert (
        "bounds: 2 ranks, 1 iteration\nfaults: none\n  T1 exactly-once      holds  A committed update" in result.stdout
    )


def test_the_faults_that_happen_by_default_are_named():
    faults = (
        "at most 1 crash, 2 restarts, 1 wrong suspicion, 1 failed training step, 1 in all besides restarts; no other"
    )
    assert faults in check("training", "--max-states", "1").stdout


@pytest.mark.slow
def test_a_mutant_exits_1_with_a_table_of_what_each_step_has_changed():
    result = check(f"training:{ROLLS_BACK_ALWAYS}")
    assert result.exit_code == 1
    assert "T1 is violated after 2 steps: rank 0 rolls back, and has no attempt to roll back" in result.stdout
    assert "run a plain loop" in result.stdout
    assert "rank 0: ROLL_BACK, call 0, fresh at position 0" in result.stdout
    assert f"To reproduce: coxless check training:{ROLLS_BACK_ALWAYS}" in result.stdout


@pytest.mark.slow
def test_a_counterexample_as_json_fits_the_schema():
    jsonschema = pytest.importorskip("jsonschema", reason="jsonschema is not installed")
    result = check(f"training:{ROLLS_BACK_ALWAYS}", "--json")
    told = json.loads(result.stdout)
    jsonschema.validate(told, json.loads(SCHEMA.read_text(encoding="utf-8")))
    assert result.exit_code == told["exit_code"] == 1
    assert [each["property"] for each in told["counterexamples"]] == ["T1"]


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["training:due.99"], "unknown guard 'due.99'; did you mean due.9"),
        (["training", "--store-losses", "1"], "training has no --store-losses; it has --ranks"),
    ],
)
def test_wrong_usage_gives_one_error(words, error):
    result = check(*words)
    assert result.exit_code == 2
    assert result.output.count("Error:") == 1
    assert error in result.output


@pytest.mark.slow
def test_random_walks_prove_nothing_and_find_a_violation():
    intact, mutant = (check(what, "--simulate", "5") for what in ("training", f"training:{ROLLS_BACK_ALWAYS}"))
    assert (intact.exit_code, mutant.exit_code) == (3, 1)
    assert "5 random walks prove nothing" in intact.stdout
    assert "T1 is violated" in mutant.stdout
