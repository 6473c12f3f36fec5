"""One question to one solver. Both get the same text, as if somebody ran `z3 FILE` or `cvc5 FILE`.

A solver is given an amount of work, and no time on the clock: so the answer is the same on a busy machine.
"""

import time
from collections.abc import Callable
from enum import StrEnum
from functools import lru_cache
from typing import NamedTuple

import cvc5
import z3


class ProofStatus(StrEnum):
    PROVED = "proved"
    """unsat: no state and no step contradict it."""
    REFUTED = "refuted"
    """sat: there is a state, and a step from it, that contradict it."""
    UNKNOWN = "undetermined"
    """The solver gave up, or ran out of time. This says nothing about the obligation."""


class Answer(NamedTuple):
    verdict: ProofStatus
    seconds: float
    """Processor time."""
    reason: str = ""
    """Why the solver does not know."""


MOST_WORK = 2**32 - 1
"""A solver would take more for less, or for no limit at all."""
VERDICTS = {"unsat": ProofStatus.PROVED, "sat": ProofStatus.REFUTED, "unknown": ProofStatus.UNKNOWN}


Session = Callable[[str], str]
"""Runs commands, and returns what the solver's own program would print. It remembers those before."""


def _z3() -> Session:
    context = z3.Context()
    return lambda script: str(z3.Z3_eval_smtlib2_string(context.ref(), script))


def _cvc5() -> Session:
    terms = cvc5.TermManager()
    solver, symbols = cvc5.Solver(terms), cvc5.SymbolManager(terms)

    def run(script: str) -> str:
        parser = cvc5.InputParser(solver, symbols)
        parser.setStringInput(cvc5.InputLanguage.SMT_LIB_2_6, script, "obligation")
        replies = []
        while not (command := parser.nextCommand()).isNull():
            replies.append(str(command.invoke(solver, symbols)))
        return "".join(replies)

    return run


class Solver(NamedTuple):
    version: str
    start: Callable[[], Session]
    limit: str
    """The option for the most work on one question, in a unit of the solver."""
    pace: int
    """So many of these units take about a second of processor time."""


SOLVERS = {
    "z3": Solver(z3.get_version_string(), _z3, ":rlimit", 1_500_000),
    "cvc5": Solver(cvc5.__version__, _cvc5, ":rlimit-per", 400_000),
}


def script_for(name: str, smt2: str, seconds: float) -> str:
    """The text that the solver gets: the obligation, and how much it may do for it."""
    return f"(set-option {SOLVERS[name].limit} {work(name, seconds)})\n{smt2}"


def work(name: str, seconds: float) -> int:
    """What the solver does in about so many seconds of processor time, in its own unit."""
    return min(max(1, round(seconds * SOLVERS[name].pace)), MOST_WORK)


def ask(name: str, smt2: str, seconds: float) -> Answer:
    """The solver's answer to a script with one `(check-sat)`.

    Raises:
        ValueError: The script is wrong, so there is no answer.
    """
    began = time.process_time()
    try:
        printed = SOLVERS[name].start()(script_for(name, smt2, seconds))
    except (z3.Z3Exception, RuntimeError) as error:
        raise ValueError(f"{name} cannot read the script: {_text(error)}") from None
    word, _, reason = printed.strip().partition(" ")
    if word not in VERDICTS or "\n" in printed.strip():
        raise ValueError(f"{name} was to answer one question, and printed {printed!r}")
    return Answer(VERDICTS[word], time.process_time() - began, reason.strip("()").lower())


def proves_at_once(name: str, smt2: str, seconds: float) -> bool:
    """Whether a solver that is running already proves it. To start one takes longer than most proofs do."""
    declarations, word, rest = smt2.partition("(assert ")
    session = _running(name, script_for(name, declarations, seconds))
    return session(f"(push 1)\n{word}{rest}(pop 1)\n").strip() == "unsat"


@lru_cache(maxsize=1)
def _running(name: str, beginning: str) -> Session:
    session = SOLVERS[name].start()
    session(beginning)
    return session


def _text(error: Exception) -> str:
    said = error.args[0] if error.args else error
    return (said.decode(errors="replace") if isinstance(said, bytes) else str(said)).strip()
