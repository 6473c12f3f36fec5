"""Writes a verdict for people: what the model cannot explain, what it could have done there, and what to do next."""

from collections.abc import Iterator, Sequence

from coxless_model.narration.faults import counted
from coxless_traces.validate.verdict import Verdict

MOST = 10
"""How many store faults, flaws and possible steps are printed."""
LONGEST = 600
"""How many characters of a line are printed. A list of members grows with the ranks."""


def report(verdict: Verdict, seconds: float, replay: str = "") -> Iterator[str]:
    """The lines to print.

    Args:
        verdict: What to report.
        seconds: How long the validation took.
        replay: The command that replays the explained prefix, if that was written.
    """
    for number, run in enumerate(verdict.runs, start=1):
        title = run.title or f"run {number} of {len(verdict.runs)}"
        yield f"{title}, from {run.files[0] if run.files else 'a damaged file'} on:"
        yield from (f"  {line}" for line in _of_run(run, "", replay if run.search is verdict.search else ""))
        yield f"  this {'part' if run.title else 'run'}: {run.word}"
    if not verdict.runs:
        yield from _of_run(verdict, f"{seconds:.1f} s, ", replay)
    if verdict.launchers and verdict.holds:
        yield f"The models of savepoints and mirrors allow each step of {verdict.launchers}."
    yield f"verdict: {verdict.word}"


def _of_run(verdict: Verdict, took: str, replay: str) -> Iterator[str]:
    yield from _at_most([f"{one.file}:{one.line}: the store's fault: {one.what}" for one in verdict.faults], "keys")
    yield from _at_most([f"{flaw.file}:{flaw.line}: {flaw.what}" for flaw in verdict.flaws], "flaws")
    if verdict.unreadable:
        yield verdict.why
        return
    if not verdict.one_clock:
        yield "the processes had different clocks: the order is found from the replies, and no time is checked"
    if verdict.faults:
        yield f"{verdict.lines} lines: whether the crew did as it should is not claimed"
    elif verdict.admitted:
        lines = counted(verdict.explained, "lines") + " of the protocol" * bool(verdict.launchers)
        yield f"The model allows every step in the {lines} that the run recorded."
        if verdict.wrong_suspicions:
            yield f"The model explains the run with {counted(verdict.wrong_suspicions, 'suspicions')}."
    else:
        effort = f"{took}{verdict.steps_back} backtracks in the search"
        yield f"{verdict.explained} of {verdict.lines} lines explained ({effort}): {verdict.why}"
        yield from _unexplained(verdict, replay)
    yield from (f"the run broke {each}" for each in verdict.broken)
    if verdict.void:
        yield ("the store lost data that no rank could restore: after that no property is claimed (docs/protocol.md)")
    if verdict.admitted and any(not flaw.harmless and not flaw.open_end for flaw in verdict.flaws):
        yield "the lines named above contradict the run: if nobody has changed them, report it, with this folder"
    elif verdict.admitted and verdict.updates:
        if verdict.savepoints:
            yield f"The run recorded {counted(verdict.updates, 'savepoints')}, and committed each once."
            yield "What the script does between two savepoints, such as a step of its optimizer, is not checked."
        else:
            yield f"The run recorded {counted(verdict.updates, 'updates')}, and applied each once."
        if verdict.repeated:
            yield f"It repeated {verdict.repeated} of them, which a restart of the job had lost."
    if verdict.admitted:
        yield from _at_most([f"training not checked: {why}" for why in verdict.unchecked], "processes")


def _unexplained(verdict: Verdict, replay: str) -> Iterator[str]:
    if verdict.unexplained is None:
        return
    yield f"  {verdict.unexplained.file}:{verdict.unexplained.line}: {_short(verdict.text)}"
    if verdict.enabled:
        yield "there, the model could have gone on with:"
        yield from (f"  {each}" for each in _at_most(verdict.enabled, "steps"))
    else:
        yield "there, the model has no process that could write a line: it has not begun, or it has ended"
    yield "what to do next:"
    if not all(flaw.harmless or flaw.open_end for flaw in verdict.flaws):
        yield "  - start with the flawed lines that are named above: they may be the cause"
    if verdict.undetermined:
        yield "  - record a shorter run: the search tries fewer orders there"
    else:
        yield "  - compare the line with the steps above; docs/protocol.md describes each step by its name"
    if replay:
        yield f"  - see how the run came to this line: {replay}"
    impossible = None if verdict.search is None else verdict.search.impossible
    if not verdict.one_clock and (impossible is None or impossible.node is None):
        yield "  - each process by itself follows the model: suspect the store, or a file that was copied too early"
    elif not verdict.undetermined:
        yield "  - if nobody has changed the recording, the library or the model is wrong: report it, with this folder"


def _at_most(lines: Sequence[str], what: str) -> Iterator[str]:
    yield from map(_short, lines[:MOST])
    if len(lines) > MOST:
        yield f"... and {len(lines) - MOST} more {what}"


def _short(text: str) -> str:
    return text if len(text) <= LONGEST else f"{text[: LONGEST // 2]} ... {text[-LONGEST // 2 :]}"
