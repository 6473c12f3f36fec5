"""All obligations, put to the solvers on all cores.

A solver does not always keep to the limit that it is given. So each runs in a process of its own, which the system
kills when it has used too much processor time.
"""

import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, as_completed
from typing import NamedTuple

from pebble import ProcessExpired, ProcessPool

from coxless_model.proof.obligation import Obligation
from coxless_model.proof.solving.examples import has_small_example
from coxless_model.proof.solving.known import KnownAnswers
from coxless_model.proof.solving.solvers import Answer, ProofStatus, ask, proves_at_once

GRACE = 20.0
"""Seconds of processor time beyond its limit at which a solver is killed."""
SHORT = 0.02
"""Seconds of processor time for the shorter form of an obligation."""
FIRST = 0.5
"""Seconds of processor time after which a small example is looked for. Most proofs are found in a tenth of it."""
SMALL = 0.5
"""Seconds of processor time for the search of a small example, for each size."""
SECOND_OPINION = 0.3
"""Seconds for a question that another solver has refuted. No solver can prove it, unless one of them is wrong."""
MOST_PROCESSES = 8
"""More would not pay: the start of a process takes longer than its share of the work."""
NOT_ASKED = Answer(ProofStatus.UNKNOWN, 0.0, "not asked")


class Solved(NamedTuple):
    """What the solvers say of an obligation."""

    obligation: Obligation
    answers: dict[str, Answer]
    """By the name of the solver. `solve` puts the answers here as they come."""

    @property
    def verdict(self) -> ProofStatus:
        """Proved if every solver has proved it."""
        verdicts = {answer.verdict for answer in self.answers.values()}
        if ProofStatus.REFUTED in verdicts:
            return ProofStatus.REFUTED
        return ProofStatus.PROVED if verdicts == {ProofStatus.PROVED} else ProofStatus.UNKNOWN

    @property
    def disputed(self) -> bool:
        """One solver has proved it, another one has refuted it: one of them is wrong."""
        return {ProofStatus.PROVED, ProofStatus.REFUTED} <= {answer.verdict for answer in self.answers.values()}


OnAnswer = Callable[[Solved, str], None]


def unsolved(obligations: Iterable[Obligation], solvers: Sequence[str]) -> list[Solved]:
    """Each obligation, with the solvers that are to be asked: names from `SOLVERS`."""
    return [Solved(obligation, dict.fromkeys(solvers, NOT_ASKED)) for obligation in obligations]


def solve(whole: Sequence[Solved], seconds: float, known: KnownAnswers, on_answer: OnAnswer) -> None:
    """Put every obligation to every solver, one solver after the other.

    After a Ctrl-C, `whole` has the answers so far.

    Args:
        whole: The obligations. They get their answers.
        seconds: The processor time that a solver may take for one obligation, more or less.
        known: The answers of earlier runs. New ones are added.
        on_answer: Called for each answer as it comes, with the name of the solver.

    Raises:
        ValueError: An obligation is no proper script.
    """
    pool = ProcessPool(
        min(os.cpu_count() or 1, MOST_PROCESSES),
        initializer=_leave_signals_to_the_parent,
        context=multiprocessing.get_context("spawn"),
    )
    try:
        for solver in dict.fromkeys(solver for each in whole for solver in each.answers):
            asked: dict[Future[Answer], Solved] = {}
            for each in whole:
                smt2 = each.obligation.smt2
                if (answer := known.get(solver, smt2)) is not None:
                    each.answers[solver] = answer
                    on_answer(each, solver)
                    continue
                limit = min(seconds, SECOND_OPINION) if each.verdict is ProofStatus.REFUTED else seconds
                asked[pool.schedule(_answer, (solver, each.obligation, limit, limit + GRACE))] = each
            for done in as_completed(asked):
                each = asked[done]
                each.answers[solver] = answer = _result(done, seconds)
                known.put(solver, each.obligation.smt2, answer)
                on_answer(each, solver)
    finally:
        pool.stop()
        pool.join()


def _answer(solver: str, obligation: Obligation, seconds: float, killed_after: float) -> Answer:
    """The solver's answer, with the time of all attempts."""
    signal.setitimer(signal.ITIMER_PROF, killed_after)
    began = time.process_time()
    try:
        return _attempts(solver, obligation, seconds)._replace(seconds=time.process_time() - began)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def _attempts(solver: str, obligation: Obligation, seconds: float) -> Answer:
    """The cheapest first. Where z3 is lost among examples of every size, a small one may still be there."""
    smt2 = obligation.smt2
    if obligation.shorter and proves_at_once(solver, obligation.shorter, SHORT):
        return Answer(ProofStatus.PROVED, 0.0)
    if solver == "z3":
        answer = ask(solver, smt2, min(seconds, FIRST))
        if answer.verdict is ProofStatus.UNKNOWN and has_small_example(smt2, SMALL):
            return Answer(ProofStatus.REFUTED, answer.seconds)
        if answer.verdict is not ProofStatus.UNKNOWN or seconds <= FIRST:
            return answer
    return ask(solver, smt2, seconds)


def _result(done: Future[Answer], seconds: float) -> Answer:
    try:
        return done.result()
    except ProcessExpired as error:
        if error.exitcode == -signal.SIGPROF:
            return Answer(ProofStatus.UNKNOWN, seconds + GRACE, "killed, since it did not keep to its limit")
        return Answer(ProofStatus.UNKNOWN, seconds, f"its process ended with exit code {error.exitcode}")


def _leave_signals_to_the_parent() -> None:
    """A solver computes in C, where no Python handler runs: let SIGTERM end the process itself."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
