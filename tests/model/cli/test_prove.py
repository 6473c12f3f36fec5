"""`coxless prove` as a user meets it. The answers of the solvers are there already, but for one test."""

from collections.abc import Callable
from io import StringIO
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from rich.console import Console

from coxless_model.cli import prove
from coxless_model.cli.proof_report import drawn, told
from coxless_model.cli.refinement import refinement
from coxless_model.pictures.svg import svg
from coxless_model.proof import CONJUNCTS, Obligation, obligations, scripts
from coxless_model.proof.solving.counterexample import counterexample
from coxless_model.proof.solving.known import KnownAnswers
from coxless_model.proof.solving.solved import Solved
from coxless_model.proof.solving.solvers import Answer, ProofStatus, ask
from coxless_model.proof.steps import STEPS

QUESTION = "(set-logic ALL)\n(declare-const x Int)\n(assert (= (* 2 x) {}))\n(check-sat)\n"
Answered = Callable[..., None]


@pytest.fixture
def answered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Answered:
    """The proof has an obligation for each pair of answers: what z3 says, and what cvc5 says."""

    def prepare(*answers: tuple[ProofStatus, ProofStatus]) -> None:
        asked = [Obligation("arrive", f"part {place}", QUESTION.format(place)) for place in range(len(answers))]
        monkeypatch.setattr(prove, "all_obligations", lambda mutant: asked)
        monkeypatch.setattr(prove, "usual_file", lambda: tmp_path / "proofs")
        monkeypatch.setattr(prove, "counterexample", lambda *_: None)
        known = KnownAnswers(tmp_path / "proofs")
        for each, pair in zip(asked, answers, strict=True):
            for solver, verdict in zip(("z3", "cvc5"), pair, strict=True):
                known.put(solver, each.smt2, Answer(verdict, 0.1))

    return prepare


def run(*arguments: str) -> Result:
    return CliRunner().invoke(prove.prove, arguments, prog_name="prove", catch_exceptions=False)


YES, NO = ProofStatus.PROVED, ProofStatus.REFUTED


def test_it_is_proved_when_both_solvers_have_proved_everything(answered: Answered) -> None:
    answered((YES, YES), (YES, YES))
    result = run()
    assert result.exit_code == 0
    assert "hardened: proved for any number of ranks and iterations" in result.output
    assert "2 obligations, each put to z3" in result.output


def test_what_does_not_hold_is_named_with_its_step(answered: Answered) -> None:
    answered((YES, YES), (NO, NO))
    result = run()
    assert result.exit_code == 1
    assert "1 of 2 obligations do not hold" in result.output
    assert "part 1" in result.output
    assert "part 0" not in result.output


def test_solvers_that_disagree_are_told_loudly(answered: Answered) -> None:
    answered((YES, YES), (YES, NO))
    result = run()
    assert result.exit_code == 1
    assert "THE SOLVERS DISAGREE" in result.output
    assert "proved for any number" not in result.output


def test_ctrl_c_gives_the_answers_so_far(answered: Answered, monkeypatch: pytest.MonkeyPatch) -> None:
    answered((YES, YES), (YES, YES))

    def interrupted(whole: list[Solved], *_: object) -> None:
        whole[0].answers.update(z3=Answer(YES, 0.1), cvc5=Answer(YES, 0.1))
        raise KeyboardInterrupt

    monkeypatch.setattr(prove, "solve", interrupted)
    result = run()
    assert result.exit_code == 3
    assert "Interrupted after 1 of 2 obligations" in result.output
    assert "hardened: undetermined" in result.output


def test_the_obligations_are_files_for_any_solver(answered: Answered, tmp_path: Path) -> None:
    answered((NO, NO), (YES, YES))
    result = run("--smt2", str(tmp_path / "files"))
    assert result.exit_code == 0
    even, odd = sorted((tmp_path / "files").iterdir())
    assert odd.name == "0002_arrive_part_1.smt2"
    assert [ask("z3", each.read_text(), 5).verdict for each in (even, odd)] == [NO, YES]


def test_an_unknown_mutant_is_a_usage_error() -> None:
    result = run("compare")
    assert result.exit_code == 2
    assert "coxless mutants --list" in result.output


def test_another_protocol_is_a_usage_error() -> None:
    result = run("naive")
    assert result.exit_code == 2
    assert "the proof is about `hardened` and its mutants" in result.output


def test_who_gives_up_leaves_it_undetermined(answered: Answered, monkeypatch: pytest.MonkeyPatch) -> None:
    answered((YES, YES), (YES, YES))
    monkeypatch.setattr(prove, "solve", lambda whole, *_: whole[0].answers.update(z3=Answer(YES, 0.1)))
    result = run()
    assert result.exit_code == 3
    assert "hardened: undetermined: 2 of 2 obligations are not proved" in result.output


@pytest.mark.long
@pytest.mark.slow
def test_a_counterexample_is_a_state_and_a_step_that_break_the_invariant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without compare_set, a slow rank puts its decision in the place of a later one."""
    monkeypatch.setattr(scripts, "STEPS", {"propose_same_epoch": STEPS["propose_same_epoch"]})
    monkeypatch.setattr(scripts, "EVENTS", {})
    asked = next(
        each for each in obligations("compare_set") if each.action.endswith(": won") and each.conjunct == "record"
    )
    found = counterexample(asked, "compare_set", seconds=5)
    assert found is not None
    assert found.after is not None
    assert not [name for name, conjunct in CONJUNCTS.items() if not conjunct.holds(found.before)]
    assert not CONJUNCTS["record"].holds(found.after)
    console = Console(width=200, record=True, file=StringIO())
    console.print(told(found, asked, CONJUNCTS["record"].why))
    assert "propose_same_epoch → arrive" in console.export_text()
    assert "record is violated" in svg(drawn(found, asked, ""))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        ("--iterations 1 --crashes 0 --join-timeouts 0", 0, "| they agree |"),
        ("commit --sample 500", 1, "no steps of the proof do what the model does"),
        ("--store-losses 1", 2, "the proof has no store losses"),
        ("verified --ranks 3", 2, "has its own bounds"),
    ],
)
def test_the_model_is_held_against_the_proof(arguments: str, code: int, said: str) -> None:
    result = CliRunner().invoke(refinement, arguments, catch_exceptions=False)
    assert (result.exit_code, said in result.output) == (code, True), result.output
