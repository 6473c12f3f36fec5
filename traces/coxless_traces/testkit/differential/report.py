"""What a differential test that fails says."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from coxless_traces.testkit.differential.probe import Trial

DIFFERENCES = 3
"""How many are shown of each run."""
_TAIL = 30
"""Lines of output."""


class Finding(NamedTuple):
    """A run that fails the test."""

    trial: Trial
    wrong: Sequence[str]
    """Its differences, or how it ended."""
    output: Sequence[str]


def report(findings: Sequence[Finding], runs: int, file: Path, call: str, options: str) -> str:
    """The message of the failure.

    Args:
        findings: At least one.
        runs: How many runs with a fault there were.
        file: The one whose lines are points.
        call: The ranks and the job, as the arguments of a call.
        options: The further arguments that a run depends on, each after a comma.
    """
    source = file.read_bytes().decode(errors="replace").split("\n")
    lines = [f"{len(findings)} of {runs} runs with a fault went wrong"]
    for trial, wrong, _ in findings:
        line = trial.point.line
        lines.append(f"{trial}: {source[line - 1].strip()}" if line and line <= len(source) else str(trial))
        lines += [f"    {each}" for each in wrong]
    first = findings[0].trial
    lines.append("To run the first of them again:")
    lines.append(f"    differential({call}, points=[{str(first.point)!r}], kinds=[{first.kind!r}]{options})")
    return "\n".join(lines) + tail(findings[0].output)


def tail(output: Sequence[str]) -> str:
    """The last lines that the ranks have printed, to append to a message."""
    return "\n    ".join(["\nThe end of its output:", *output[-_TAIL:]]) if output else ""
