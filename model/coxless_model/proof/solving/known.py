"""The answers of earlier runs. An obligation is the same obligation if its text is the same, to the letter.

All answers are lines of one file, and a run only ever appends lines. So two runs at once do not disturb each other.
Each line ends with a digest of itself: a damaged one is passed over, and its question is asked again.
"""

import hashlib
from collections.abc import Iterator
from pathlib import Path

from platformdirs import user_cache_path

from coxless_model.proof.solving.solvers import SOLVERS, Answer, ProofStatus

LARGEST = 32 << 20
"""In bytes. A larger file holds mostly answers to questions that nobody asks any more, and is begun anew."""


def digest(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:40]


def question(solver: str, smt2: str) -> str:
    """The name of a question: the solver with its version, and the text."""
    return digest(solver, SOLVERS[solver].version, smt2)


def usual_file() -> Path:
    """`proofs` in the user's cache folder for coxless."""
    return user_cache_path("coxless") / "proofs"


class KnownAnswers:
    """The answers in a file. One that is `unknown` is not kept, since more time might change it."""

    def __init__(self, file: Path | None) -> None:
        """None: know nothing, and keep nothing."""
        self._file = file
        self._answers = dict(self._read())

    def _read(self) -> Iterator[tuple[str, Answer]]:
        if self._file is None:
            return
        try:
            if self._file.stat().st_size > LARGEST:
                self._file.unlink(missing_ok=True)
            lines = self._file.read_text(encoding="ascii", errors="replace").splitlines()
        except OSError:
            return
        for line in lines:
            match line.split(" "):
                case [name, verdict, seconds, check] if check == digest(name, verdict, seconds):
                    yield name, Answer(ProofStatus(verdict), float(seconds))

    def get(self, solver: str, smt2: str) -> Answer | None:
        return self._answers.get(question(solver, smt2))

    def put(self, solver: str, smt2: str, answer: Answer) -> None:
        """Keep the answer. Where the file cannot be written, the next run asks again."""
        if self._file is None or answer.verdict is ProofStatus.UNKNOWN:
            return
        name, seconds = question(solver, smt2), f"{answer.seconds:.4f}"
        # A run that was killed in the middle of a line leaves no newline: so each line brings one of its own before it.
        line = f"\n{name} {answer.verdict} {seconds} {digest(name, answer.verdict, seconds)}\n"
        try:
            self._file.parent.mkdir(parents=True, exist_ok=True)
            with open(self._file, "ab", buffering=0) as file:
                file.write(line.encode("ascii"))
        except OSError:
            pass
