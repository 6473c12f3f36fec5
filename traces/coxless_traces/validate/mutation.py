"""Changes recordings on purpose, to check that the validator rejects them.

A validator that admits everything would prove nothing. `mutate` changes one thing in a recording.
`try_mutations` does so in many ways, and validates each result. What it still admits has to be something that
the model may do: `reason_to_admit` knows the reasons. An admitted mutation without a reason is a gap in the
validator.
"""

import json
import random
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

from coxless_traces.recordings.files import Progress, no_progress, read_folder
from coxless_traces.validate.verdict import validate

Line = dict[str, Any]
TIMES = ("b", "e")


class Mutation(NamedTuple):
    """A kind of change to the lines of one recording."""

    name: str
    fits: Callable[[list[Line], int], bool]
    """Whether the line at this position can be changed so."""
    change: Callable[[list[Line], int, random.Random], None]
    """Changes it, in place. The random numbers choose where there is more than one way."""


class Changed(NamedTuple):
    """What was changed."""

    file: str
    at: int
    """The position of the line, from 0."""
    before: tuple[Line, ...]
    """That line and the next one, as they were, ..."""
    after: tuple[Line, ...]
    """... and as they are now."""
    last: bool
    """Whether the file has no later step of the training thread. That it has left is none."""
    another_beats: bool = False
    """Whether another heartbeat that was read in the same pass showed a live member."""


def _another(reply: Any) -> Any:
    """A reply of the same type that says something else."""
    if isinstance(reply, bool):
        return not reply
    if isinstance(reply, int):
        return reply + 1
    for one, other in (
        (" 0 0 ", " 1 0 "),
        (" 1 0 ", " 0 0 "),
        (" 0 1 ", " 0 0 "),
        (".o,", ".f,"),
        (".j,", ".h,"),
        (".h,", ".j,"),
    ):
        if one in reply:
            return reply.replace(one, other, 1)
    return None


def _is(*kinds: str) -> Callable[[list[Line], int], bool]:
    return lambda lines, at: lines[at]["t"] in kinds


def _has_a_reply(lines: list[Line], at: int) -> bool:
    return lines[at]["t"] == "op" and lines[at]["r"] not in (None, "")


def _reply(lines: list[Line], at: int, chance: random.Random) -> None:
    lines[at]["r"] = _another(lines[at]["r"])


def _has_a_neighbour(lines: list[Line], at: int) -> bool:
    """Whether the next line is of the training thread as well, and says something else."""
    if at == 0 or at + 1 >= len(lines) or any(line["t"] in ("delete", "forgot") for line in lines[at : at + 2]):
        return False
    return _untimed(lines[at]) != _untimed(lines[at + 1])


def _untimed(line: Line) -> Line:
    return {name: value for name, value in line.items() if name not in (*TIMES, "n")}


def _swap(lines: list[Line], at: int, chance: random.Random) -> None:
    """If both lines have times, these stay in place: the times alone must not show the change."""
    one, other = lines[at], lines[at + 1]
    if all(name in line for name in TIMES for line in (one, other)):
        one, other = ({**this, **{name: that[name] for name in TIMES}} for this, that in ((one, other), (other, one)))
    lines[at], lines[at + 1] = other, one


def _double(lines: list[Line], at: int, chance: random.Random) -> None:
    lines.insert(at, dict(lines[at]))


def _has_a_follower(lines: list[Line], at: int) -> bool:
    """Whether it is not the last line: that of a killed process may really be missing."""
    return at + 1 < len(lines) and lines[at]["t"] in ("op", "decision", "vote", "fast")


def _drop(lines: list[Line], at: int, chance: random.Random) -> None:
    del lines[at]


def _vote(lines: list[Line], at: int, chance: random.Random) -> None:
    lines[at]["flag"] = chance.choice([flag for flag in "ofj" if flag != lines[at]["flag"]])


def _record(lines: list[Line], at: int, chance: random.Random) -> None:
    lines[at]["record"] = _other_record(lines[at]["record"], chance)


def _fast_reply(lines: list[Line], at: int, chance: random.Random) -> None:
    lines[at]["r"] = _other_record(lines[at]["r"], chance)


def _other_record(text: str, chance: random.Random) -> str:
    """Another iteration, the other commit, or another winner."""
    words = text.split(" ")
    match chance.choice(("iteration", "commit", "winner")):
        case "iteration":
            words[2] = str(int(words[2]) + 1)
        case "commit":
            words[4] = "0" if words[4] == "1" else "1"
        case "winner":
            rank, _, rest = words[6].partition(".")
            words[6] = f"{int(rank) + 1}.{rest}"
    return " ".join(words)


def _participants(lines: list[Line], at: int, chance: random.Random) -> None:
    """One of them is left out, or holds the state and is said not to (or the other way round)."""
    listed = lines[at]["members"].split(",")[:-1]
    which = chance.randrange(len(listed))
    if chance.random() < 0.5:
        del listed[which]
    else:
        listed[which] = listed[which][:-1] + ("j" if listed[which].endswith("h") else "h")
    lines[at]["members"] = "".join(f"{one}," for one in listed)


MUTATIONS = (
    Mutation("a reply changed", _has_a_reply, _reply),
    Mutation("a fast line's reply changed", _is("fast"), _fast_reply),
    Mutation("two lines swapped", _has_a_neighbour, _swap),
    Mutation("a decision doubled", _is("decision", "fast"), _double),
    Mutation("a line dropped", _has_a_follower, _drop),
    Mutation("a vote changed", _is("vote"), _vote),
    Mutation("a decision's record changed", _is("decision"), _record),
    Mutation("participants changed", _is("decision"), _participants),
)


def mutate(source: Path, target: Path, mutation: Mutation, seed: int) -> Changed | None:
    """Copy the recordings in `source` to `target`, with one line or two changed.

    The lines are numbered anew, so that the validator has to notice the change itself. A torn last line is left out.

    Returns:
        What was changed, or None if no line can be changed in this way.
    """
    chance = random.Random(f"{mutation.name} {seed}")
    target.mkdir(parents=True, exist_ok=True)
    files: dict[str, list[Line]] = {}
    for file in read_folder(source)[0]:
        if file.kind == "rank":
            files[file.name] = [line for _, line in file.lines]
        else:
            shutil.copyfile(source / file.name, target / file.name)
    places = [(name, at) for name, lines in files.items() for at in range(len(lines)) if mutation.fits(lines, at)]
    if not places:
        return None
    chosen, at = chance.choice(places)
    lines = files[chosen]
    before = tuple(map(dict, lines[at : at + 2]))
    last = all(line["t"] in ("delete", "forgot", "left") for line in lines[at + 1 :])
    mutation.change(lines, at, chance)
    for name, each in files.items():
        (target / name).write_text("".join(json.dumps({**line, "n": n}) + "\n" for n, line in enumerate(each)))
    return Changed(chosen, at, before, tuple(map(dict, lines[at : at + 2])), last, _another_beats(lines, at))


def _another_beats(lines: list[Line], at: int) -> bool:
    sides = (
        [line for line in side if line["t"] not in ("delete", "forgot")] for side in (lines[:at][::-1], lines[at + 1 :])
    )
    return any(not line["r"] for side in sides for line in takewhile(_reads_heartbeat, side))


WORDS = ("rejected", "the store's fault", "admitted", "undetermined", "unreadable")
"""The verdicts, in the order of the columns. A changed reply, or a missing write, can look like the store's fault."""


class Trial(NamedTuple):
    """One changed recording, and the verdict on it."""

    mutation: Mutation
    seed: int
    changed: Changed
    verdict: str
    reason: str
    """If it is admitted: why the model may do that; empty if no reason is known."""


def try_mutations(folder: Path, each: int, progress: Progress = no_progress) -> Iterator[Trial]:
    """Change the recordings in a folder in each of the ways, `each` times, and validate every result."""
    for done, mutation in enumerate(MUTATIONS):
        for seed in range(each):
            progress("trying changes", done * each + seed, len(MUTATIONS) * each)
            with tempfile.TemporaryDirectory(prefix="coxless-mutation-") as place:
                changed = mutate(folder, Path(place), mutation, seed)
                if changed is None:
                    break
                verdict = validate(Path(place)).word
            reason = reason_to_admit(mutation.name, changed) if verdict == "admitted" else ""
            yield Trial(mutation, seed, changed, verdict, reason)


def reason_to_admit(kind: str, changed: Changed) -> str:
    """Why the model may do what the changed recording tells; empty if no reason is known."""
    first, second = changed.before[0], changed.before[1] if len(changed.before) > 1 else {}
    match kind:
        case "a reply changed" if _reads_heartbeat(first) and first["r"]:
            return "nobody has to suspect anyone, so 'not suspected' is always possible"
        case "a reply changed" if _reads_heartbeat(first) and changed.another_beats:
            return "a wrong suspicion: another missing member is alive, so the rank waits all the same"
        case "a reply changed" if first["t"] == "op" and first["o"] == "Wait" and first["r"]:
            return "a wait that was woken: its patience may also run out just before the wake takes effect"
        case "a line dropped" if _found_nothing(first):
            return "a wait that found nothing: its patience may run out later, or it never began"
        case "a line dropped" if _reads_heartbeat(first) and not first["r"]:
            return "a heartbeat that showed nothing new: nobody has to read it again"
        case "a line dropped" if first["t"] == "op" and first["o"] == "JoinTimedOut" and not first["r"]:
            return "the join timeout had not passed: that changes nothing, like not asking"
        case "two lines swapped" if _found_nothing(first) or _found_nothing(second):
            return "a wait that found nothing: its patience may run out earlier or later"
        case "two lines swapped" if _reads_heartbeat(first) and _reads_heartbeat(second):
            return "two heartbeats can be read in either order"
        case "a vote changed" if changed.last:
            return "the last line of a process: nothing shows how it would have gone on"
        case "a line dropped" if changed.last:
            return "the last line of a process: it may have ended just before"
        case _ if changed.last and first.get("t") == "op":
            return "the last operation of a process: nobody saw what followed from its reply"
    return ""


def _found_nothing(line: Line) -> bool:
    return line.get("t") == "op" and line["o"] == "Wait" and line["r"] is False


def _reads_heartbeat(line: Line) -> bool:
    return line.get("t") == "op" and line["o"] == "ReadHeartbeat"


def mutation_table(trials: list[Trial]) -> str:
    """How many of each kind got which verdict, as Markdown. Below it: why some were admitted."""
    counted = Counter((trial.mutation.name, trial.verdict) for trial in trials)
    rows = [f"| changed | tried | {' | '.join(WORDS)} |", "|---" * (2 + len(WORDS)) + "|"]
    names = [mutation.name for mutation in MUTATIONS]
    for name in names:
        numbers = [counted[name, word] for word in WORDS]
        rows.append(f"| {name} | {sum(numbers)} | " + " | ".join(map(str, numbers)) + " |")
    sums = [sum(counted[name, word] for name in names) for word in WORDS]
    rows.append(f"| all | {sum(sums)} | " + " | ".join(map(str, sums)) + " |")
    admitted = [trial for trial in trials if trial.verdict == "admitted"]
    if admitted:
        rows.append("")
    for (name, reason), number in Counter((trial.mutation.name, trial.reason) for trial in admitted).items():
        rows.append(f"- {name}, {number} admitted: {reason or 'NO REASON KNOWN'}")
    for trial in admitted:
        if not trial.reason:
            changed = trial.changed
            rows.append(f"  - seed {trial.seed}, {changed.file}:{changed.at + 1}: {changed.before[0]}")
    return "\n".join(rows)
