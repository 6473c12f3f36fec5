"""A run as one HTML file that needs no network.

The data is compressed, and its text is base64. So nothing that a recording contains can become a part of the page. The
script of the page is the only one that the browser may run in it.
"""

import base64
import gzip
import hashlib
import json
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from coxless_traces.recordings.files import Progress, no_progress, texts_of
from coxless_traces.recordings.replicas import HOSTS
from coxless_traces.report.lines import Line, RecordedFile
from coxless_traces.report.run import Run, facts, reason
from coxless_traces.report.turns import Iteration, Turn
from coxless_traces.report.words import named
from coxless_traces.validate.report import MOST
from coxless_traces.validate.report import report as told
from coxless_traces.validate.verdict import validate

TEMPLATE = Path(__file__).with_name("page.html")
BLOCK = 4000
"""The page unpacks so many lines of a file at once when it shows one of them."""
MOST_RANKS = 1024
"""With more, a lane would have less than a pixel."""


def refuse_many(ranks: int) -> None:
    """Raise ValueError if a page has no room for so many ranks."""
    if ranks > MOST_RANKS:
        raise ValueError(
            f"a page has room for {MOST_RANKS} ranks, and this recording has {ranks}: "
            "use --perfetto FILE, or copy the files of fewer ranks to a folder of their own"
        )


def page(folder: Path, run: Run, *, quick: bool = False, progress: Progress = no_progress) -> str:
    """The page.

    Args:
        folder: Where the recording is. Its lines go into the page as they are.
        run: What is known about the run.
        quick: Leave out the verdict of the validator, which takes most of the time.
        progress: Is told how far the validator has come.

    Raises:
        ValueError: The run has too many ranks.
    """
    refuse_many(len(run.turns))
    ranks = [file for file in run.files if file.kind == "rank" and file.lines]
    blocks: list[str] = []
    files = []
    for file in ranks:
        files.append(_operations(file, run.began) | {"name": file.name, "rank": file.rank, "block": len(blocks)})
        blocks += map(_packed, _blocks(folder / (HOSTS if run.replica else "") / file.name))
    data = _facts(run) | {
        "name": folder.resolve().name,
        "block": BLOCK,
        "files": files,
        "verdict": None if quick else judged(folder, progress),
    }
    template = TEMPLATE.read_text(encoding="utf-8")
    script = template.partition("<script>")[2].partition("</script>")[0]
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    packed = _packed(json.dumps(data, separators=(",", ":")).encode())
    return template.replace("%DIGEST%", digest).replace("%BLOCKS%", "\n".join(blocks)).replace("%DATA%", packed)


def _packed(data: bytes) -> str:
    return base64.b64encode(gzip.compress(data, 6, mtime=0)).decode()


def _blocks(path: Path) -> Iterator[bytes]:
    lines = []
    with suppress(OSError):  # the headline names a file that is cut off
        for _, text in texts_of(path):
            lines.append(text.rstrip("\n").encode())
    for at in range(0, len(lines), BLOCK):
        yield b"\n".join(lines[at : at + BLOCK])


def judged(folder: Path, progress: Progress) -> dict[str, Any]:
    """The verdict of the validator, and the lines that it is about."""
    began = time.perf_counter()
    verdict = validate(folder, progress)
    seconds = time.perf_counter() - began
    item = verdict.unexplained
    places = [] if item is None else [(item.file, item.line)]
    places += [(fault.file, fault.line) for fault in verdict.faults]
    places += [(flaw.file, flaw.line) for flaw in verdict.flaws]
    return {
        "word": verdict.word,
        "holds": verdict.holds,
        "unchecked": verdict.admitted and bool(verdict.unchecked),
        "told": list(told(verdict, seconds)),
        "places": places[:MOST],
    }


def _facts(run: Run) -> dict[str, Any]:
    """What the page draws. Times are in µs from the beginning."""

    def moment(at: int) -> int:
        return (at - run.began) // 1000

    waits = {wait.iteration: wait for wait in run.waits}
    places = {iteration: place for place, iteration in enumerate(run.decided.in_order)}
    iterations = []
    for iteration in places:
        wait = waits.get(iteration)
        iterations.append(
            [iteration.number, moment(run.decided.times[iteration]), int(iteration in run.decided.failed)]
            + ([] if wait is None else [wait.rank, wait.waited // 1000, int(wait.absent), moment(wait.until)])
        )
    epochs: dict[str, int] = {}
    for iteration, place in places.items():
        epochs.setdefault(run.decided.epochs[iteration], place)
    return {
        "noun": run.worded("rank"),
        "reason": reason(run),
        "incomplete": bool(run.gaps),
        "facts": facts(run),
        "limits": " ".join(run.limits),
        "length": moment(run.ended),
        "turns": [{"rank": rank, "turns": list(_turns(turns, places, run.began))} for rank, turns in run.turns.items()],
        "iterations": iterations,
        "epochs": [
            [place, run.worded(named(run.decided.members[epoch]))]
            for epoch, place in epochs.items()
            if epoch in run.decided.members
        ],
        "blame": [[one.rank, one.slow // 1000, one.absent // 1000, one.last] for one in run.blame],
        "marks": [[moment(mark.at), mark.rank, mark.kind, mark.text] for mark in run.marks],
        "recoveries": [
            {
                "number": one.iteration.number,
                "why": one.why,
                "ranks": one.ranks,
                "parts": [[part.name, moment(part.began), moment(part.ended)] for part in one.parts],
            }
            for one in run.recoveries
        ],
    }


def _turns(turns: Iterable[Turn], places: Mapping[Iteration, int], zero: int) -> Iterator[list[int]]:
    """Place of the iteration, begin, length of its own part (-1: it never ended), and length of all.

    The place is counted from that of the turn before, and the begin from its end. Small numbers make a small page.
    """
    place = end = 0
    for turn in turns:
        began, length = (turn.began - zero) // 1000, (turn.done - turn.began) // 1000
        own = -1 if turn.ready is None else max(0, turn.ready - turn.began) // 1000
        yield [places[turn.iteration] - place, began - end, own, length]
        place, end = places[turn.iteration], began + length


def _steps(values: Sequence[int]) -> list[int]:
    """The first value, and then what each one is more than the one before."""
    return [value - before for value, before in zip(values, (0, *values), strict=False)]


def _operations(file: RecordedFile, zero: int) -> dict[str, Any]:
    """The operations of a process, by time: when each began (µs), how long it took, its line, and its name.

    A name is its place in `names`. Begins and lines are counted from the operation before.
    """
    found: list[tuple[int, int, int, str]] = []

    def read(number: int, line: Line) -> None:
        if "e" in line:
            step = str(line.get("s", line["t"]))
            found.append(((line["b"] - zero) // 1000, (line["e"] - line["b"]) // 1000, number, step))

    file.each(read)
    begins, lengths, lines, steps = zip(*sorted(found), strict=True) if found else ((), (), (), ())
    names = {step: place for place, step in enumerate(dict.fromkeys(steps))}
    return {
        "begins": _steps(begins),
        "lengths": lengths,
        "lines": _steps(lines),
        "steps": [names[step] for step in steps],
        "names": [step.replace("_", " ") for step in names],
    }
