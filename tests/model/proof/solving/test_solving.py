"""The solvers are asked about small questions whose answers everybody knows."""

from pathlib import Path

import pytest

from coxless_model.proof.obligation import Obligation
from coxless_model.proof.solving import solved
from coxless_model.proof.solving.known import KnownAnswers
from coxless_model.proof.solving.solved import Solved, solve, unsolved
from coxless_model.proof.solving.solvers import SOLVERS, Answer, ProofStatus, ask, proves_at_once

GROWS = "(set-logic ALL)\n(declare-fun f (Int) Int)\n(assert (forall ((x Int)) (> (f x) x)))\n"
TRUE = f"{GROWS}(assert (< (f 3) 3))\n(check-sat)\n"
FALSE = "(set-logic ALL)\n(declare-const x Int)\n(assert (> x 3))\n(check-sat)\n"
OPEN = """(set-logic ALL)
(declare-const x Int) (declare-const y Int) (declare-const z Int)
(assert (= (+ (* x x x) (* y y y) (* z z z)) 114))
(check-sat)
"""
"""Nobody knows whether 114 is the sum of three cubes."""


def whole(*scripts: str, solvers: tuple[str, ...] = tuple(SOLVERS)) -> list[Solved]:
    return unsolved([Obligation("a step", str(place), smt2) for place, smt2 in enumerate(scripts)], solvers)


def solve_quietly(those: list[Solved], known: KnownAnswers, seconds: float = 5) -> None:
    solve(those, seconds, known, lambda each, solver: None)


@pytest.mark.parametrize("solver", SOLVERS)
@pytest.mark.parametrize(
    ("smt2", "verdict"),
    [(TRUE, ProofStatus.PROVED), (FALSE, ProofStatus.REFUTED), (OPEN, ProofStatus.UNKNOWN)],
    ids=("true", "false", "open"),
)
def test_a_solver_proves_refutes_or_does_not_know(solver: str, smt2: str, verdict: ProofStatus) -> None:
    assert ask(solver, smt2, seconds=0.2).verdict is verdict


@pytest.mark.parametrize("solver", SOLVERS)
@pytest.mark.parametrize(
    "smt2",
    ["(assert (> x 3))\n(check-sat)\n", "(set-logic ALL)\n", f"{TRUE}(check-sat)\n"],
    ids=("unknown name", "no question", "two questions"),
)
def test_a_script_that_asks_no_proper_question_proves_nothing(solver: str, smt2: str) -> None:
    with pytest.raises(ValueError, match=solver):
        ask(solver, smt2, seconds=5)


class TestKnownAnswers:
    def test_an_answer_is_known_to_the_next_run(self, tmp_path: Path) -> None:
        file = tmp_path / "cache" / "proofs"
        KnownAnswers(file).put("z3", TRUE, Answer(ProofStatus.PROVED, 1.5))
        assert KnownAnswers(file).get("z3", TRUE) == Answer(ProofStatus.PROVED, 1.5)

    def test_it_holds_for_this_text_and_this_version_of_this_solver(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        file = tmp_path / "proofs"
        KnownAnswers(file).put("z3", TRUE, Answer(ProofStatus.PROVED, 1.5))
        known = KnownAnswers(file)
        assert known.get("z3", f"{TRUE}\n") is None
        assert known.get("cvc5", TRUE) is None
        monkeypatch.setitem(SOLVERS, "z3", SOLVERS["z3"]._replace(version="0.0"))
        assert known.get("z3", TRUE) is None

    def test_a_damaged_line_is_asked_again_and_harms_no_other(self, tmp_path: Path) -> None:
        file = tmp_path / "proofs"
        known = KnownAnswers(file)
        known.put("z3", TRUE, Answer(ProofStatus.PROVED, 1.5))
        known.put("z3", FALSE, Answer(ProofStatus.REFUTED, 0.5))
        file.write_text(file.read_text().replace("refuted", "proved"))
        assert KnownAnswers(file).get("z3", FALSE) is None
        assert KnownAnswers(file).get("z3", TRUE) is not None

    def test_who_gave_up_is_asked_again(self, tmp_path: Path) -> None:
        file = tmp_path / "proofs"
        KnownAnswers(file).put("z3", OPEN, Answer(ProofStatus.UNKNOWN, 1.5))
        assert KnownAnswers(file).get("z3", OPEN) is None

    def test_a_cache_that_cannot_be_written_is_no_error(self, tmp_path: Path) -> None:
        (tmp_path / "file").touch()
        KnownAnswers(tmp_path / "file" / "proofs").put("z3", TRUE, Answer(ProofStatus.PROVED, 1.5))


class TestAllObligations:
    @pytest.mark.processes
    def test_each_is_put_to_each_solver_and_none_twice(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        those = whole(TRUE, FALSE)
        solve_quietly(those, KnownAnswers(tmp_path / "proofs"))
        assert [each.verdict for each in those] == [ProofStatus.PROVED, ProofStatus.REFUTED]
        assert [set(each.answers) for each in those] == [set(SOLVERS)] * 2

        again = whole(TRUE, FALSE)
        monkeypatch.delattr(solved, "_answer")
        solve_quietly(again, KnownAnswers(tmp_path / "proofs"))
        assert [each.verdict for each in again] == [ProofStatus.PROVED, ProofStatus.REFUTED]

    @pytest.mark.processes
    def test_a_solver_that_does_not_keep_to_its_limit_is_killed(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(solved, "GRACE", 0.2 - 600)
        (late,) = whole(OPEN, solvers=("z3",))
        solve_quietly([late], KnownAnswers(None), seconds=600)
        assert late.verdict is ProofStatus.UNKNOWN
        assert "killed" in late.answers["z3"].reason

    def test_two_solvers_that_disagree_prove_nothing(self) -> None:
        (each,) = whole(TRUE)
        each.answers.update(z3=Answer(ProofStatus.PROVED, 0), cvc5=Answer(ProofStatus.REFUTED, 0))
        assert each.disputed
        assert each.verdict is ProofStatus.REFUTED

    def test_one_proof_of_two_is_not_enough(self) -> None:
        half, both = whole(TRUE, TRUE)
        half.answers["z3"] = Answer(ProofStatus.PROVED, 0)
        assert half.verdict is ProofStatus.UNKNOWN
        both.answers.update(z3=Answer(ProofStatus.PROVED, 0), cvc5=Answer(ProofStatus.PROVED, 0))
        assert both.verdict is ProofStatus.PROVED


@pytest.mark.parametrize("solver", ["z3", "cvc5"])
def test_a_running_solver_keeps_nothing_of_the_question_before(solver: str) -> None:
    """Else one proof, which is a contradiction, would prove all that follow."""
    question = "(set-logic ALL)\n(declare-const x Int)\n(assert (= (* 2 x) {}))\n(check-sat)\n"
    assert [proves_at_once(solver, question.format(number), 1) for number in (1, 2, 3)] == [True, False, True]
