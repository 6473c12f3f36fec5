"""Puts the files of a run on one time axis, if their processes had different clocks.

All participants learn a decision at about the same moment. So each process's clock is fitted to the decisions that it
shares with others, piece by piece, which follows a drift. The fit is an estimate: no verdict rests on it.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from statistics import median_low
from typing import NamedTuple

from coxless.protocol import keys
from coxless_traces.recordings.files import Line, RecordedLines
from coxless_traces.recordings.runs import began, first, register_shown, supervisor_of

PIECE = 9
"""How many decisions give one point of a fit. Their median leaves out a process that learned one of them late."""
_WRITES_FIRST = ("create_register", "propose_same_epoch", "propose_new_epoch")
_SIGHTINGS = ("started", "restarted", "exited")
_SPAWN = 10**9
"""How long (ns) a process may run before its supervisor notes the start."""
Decision = tuple[str, ...]


class Clock(NamedTuple):
    """What is added to the times of a process: `offsets` at its `times` (ns), linear between and constant beyond."""

    times: list[int]
    offsets: list[int]

    def __call__(self, time: int) -> int:
        at = bisect_left(self.times, time)
        if at in (0, len(self.times)):
            return time + self.offsets[min(at, len(self.times) - 1)]
        (t0, t1), (o0, o1) = self.times[at - 1 : at + 1], self.offsets[at - 1 : at + 1]
        return time + o0 + (o1 - o0) * (time - t0) // (t1 - t0)


_SAME = Clock([0], [0])


def one_clock(run: list[RecordedLines]) -> bool:
    """Whether the times of all files can be compared: they name the same clock, and no effect is before its cause."""
    timed = [line for file in run if file.kind == "rank" for _, line in file.lines if _has_times(line)]
    contradicted = _shown_before_written(timed) or _passed_before_all_came(timed) or _lived_unseen(run)
    return name_one_clock(run) and not contradicted


def name_one_clock(files: list[RecordedLines]) -> bool:
    """Whether no two start lines name different clocks. Those of the releases name none."""
    return len({str(line["clock"]) for file in files for _, line in file.lines[:1] if "clock" in line}) < 2


def _has_times(line: Line) -> bool:
    return type(line.get("b")) is int and type(line.get("e")) is int


def _shown_before_written(lines: list[Line]) -> bool:
    """Records and signatures have random names in them, which not even a faulty store can foresee."""
    written: dict[str, int] = {}
    shown: dict[str, int] = {}
    lists: dict[tuple[str, str], int] = {}
    for line in lines:
        match line:
            case {"t": "fast", "d": str(value)}:
                _earliest(written, value, line["b"])
            case {"s": step, "a": [keys.REGISTER, _, str(value)]} if step in _WRITES_FIRST:
                _earliest(written, value, line["b"])
            case {"o": "Append", "a": [str(key), str(signature)]}:
                _earliest(written, key + signature, line["b"])
            case {"s": "read_arrived", "a": [str(key)], "r": str(signatures)}:
                end: int = line["e"]
                lists[key, signatures] = min(end, lists.get((key, signatures), end))
        if record := register_shown(line):
            _earliest(shown, record, line["e"])
    for (key, signatures), end in lists.items():
        for signature in signatures.split(","):
            _earliest(shown, f"{key}{signature},", end)
    return any(end < written.get(value, end) for value, end in shown.items())


def _passed_before_all_came(lines: list[Line]) -> bool:
    """Only barriers count at which all met on the fast path: there a store that is too early would change nothing."""
    met: dict[str, list[Line]] = defaultdict(list)
    for line in lines:
        if line["t"] == "fast" and (record := register_shown(line)):
            met[record].append(line)
    return any(
        len(some) == some[0].get("size") and max(line["b"] for line in some) > min(line["e"] for line in some)
        for some in met.values()
    )


def _lived_unseen(run: list[RecordedLines]) -> bool:
    """Whether a process began after its supervisor last saw it end, or long before it was started."""
    events: dict[str, list[Line]] = defaultdict(list)
    for line in (line for file in run if file.kind == "supervisor" for _, line in file.lines):
        if line.get("what") in _SIGHTINGS and type(line.get("b")) is int:
            events[f"{line.get('rank')} {line.get('pid')}"].append(line)
    return any(
        began(file) < seen[0]["b"] - _SPAWN or (seen[-1]["what"] == "exited" and seen[-1]["b"] < began(file))
        for file in run
        if file.kind == "rank" and began(file) and (seen := events[f"{file.rank} {file.pid}"])
    )


def _earliest(times: dict[str, int], what: str, time: int) -> None:
    times[what] = min(time, times.get(what, time))


def aligned(run: list[RecordedLines]) -> list[RecordedLines]:
    """The files with their times on the clock of the process that took part longest."""
    ranks = [file for file in run if file.kind == "rank"]
    clocks = _fitted(ranks)
    for file in run:
        if file.name not in clocks and file.kind != "supervisor":
            clocks[file.name] = _of_a_neighbour(file, ranks, clocks)
    supervisors = [file for file in run if file.kind == "supervisor"]
    watched: dict[str, list[RecordedLines]] = defaultdict(list)
    for file in ranks:
        if (supervisor := supervisor_of(file, supervisors)) is not None:
            watched[supervisor.name].append(file)
    for file in supervisors:
        clocks[file.name] = _of_supervisor(file, watched[file.name], ranks, clocks)
    return [moved(file, clocks[file.name]) for file in run]


def moved(file: RecordedLines, clock: Clock) -> RecordedLines:
    """The file with other times."""

    def line_of(line: Line) -> Line:
        return line | {name: clock(line[name]) for name in "be" if type(line.get(name)) is int}

    return file._replace(lines=[(number, line_of(line)) for number, line in file.lines])


def _decision(record: str) -> Decision:
    """What a record says, without the attention."""
    words = record.split(" ")
    return (*words[1:3], *words[6:])


class _Moments(NamedTuple):
    """When each decision was first seen (ns)."""

    learned: dict[Decision, int]
    """By a participant, which was waiting for it."""
    seen: dict[Decision, int]
    """By anybody. A joiner finds a decision that may be an iteration old."""


def _moments(file: RecordedLines) -> _Moments:
    seen: dict[Decision, int] = {}
    decided = []
    for _, line in file.lines:
        if (record := register_shown(line)) and _has_times(line):
            seen.setdefault(_decision(record), line["e"])
        if line["t"] in ("fast", "decision"):
            decided.append(_decision(record or str(line.get("record"))))
    return _Moments({each: seen[each] for each in decided if each in seen}, seen)


def _fitted(ranks: list[RecordedLines]) -> dict[str, Clock]:
    """The clocks of the processes that have seen the register, each fitted to those before it."""
    moments = {file.name: own for file in ranks if (own := _moments(file)).seen}
    left = sorted(moments, key=lambda name: -len(moments[name].learned))
    axis, clocks = _Moments({}, {}), {}
    while left:
        shared = ((name, _pairs(moments[name][which], axis[which])) for which in (0, 1) for name in left)
        start = min(moments[left[0]].seen.values())
        alone = left[0], [(start, max(axis.seen.values(), default=start))]  # it met nobody: after all others
        name, pairs = next((each for each in shared if each[1]), alone)
        clocks[name] = clock = _through(pairs)
        left.remove(name)
        for times, common in zip(moments[name], axis, strict=True):
            common.update({each: clock(time) for each, time in times.items() if each not in common})
    return clocks


def _pairs(own: dict[Decision, int], common: dict[Decision, int]) -> list[tuple[int, int]]:
    return [(time, common[each]) for each, time in own.items() if each in common]


def _through(pairs: list[tuple[int, int]]) -> Clock:
    """A clock that takes the first time of each pair to about the second, and never goes back."""
    pairs = sorted(pairs)
    count = max(1, len(pairs) // PIECE)
    clock = Clock([], [])
    for number in range(count):
        piece = pairs[number * len(pairs) // count : (number + 1) * len(pairs) // count]
        time, offset = median_low(own for own, _ in piece), median_low(other - own for own, other in piece)
        if not clock.times or (time > clock.times[-1] and time + offset > clock.times[-1] + clock.offsets[-1]):
            clock.times.append(time)
            clock.offsets.append(offset)
    return clock


def _of_a_neighbour(file: RecordedLines, ranks: list[RecordedLines], clocks: dict[str, Clock]) -> Clock:
    """For a file that shows no record: the clock of its process, or of the nearest one on its machine."""
    nonce, clock = first(file, "nonce") if file.kind == "training" else None, first(file, "clock")

    def distance(other: RecordedLines) -> tuple[int, ...]:
        return (
            (other.rank, other.pid) != (file.rank, file.pid) and (nonce is None or first(other, "nonce") != nonce),
            other.lines[0][1].get("clock") != clock,
            other.rank != file.rank,
            abs(began(other) - began(file)),
        )

    known = [other for other in ranks if other.name in clocks and other.lines]
    return clocks[min(known, key=distance).name] if known else _SAME


def _of_supervisor(
    file: RecordedLines, watched: list[RecordedLines], ranks: list[RecordedLines], clocks: dict[str, Clock]
) -> Clock:
    """It sees a process end soon after that process's last line. Where the two share a clock, that is exact."""
    pairs = list(_sightings(file, watched, clocks))
    return _through_each(pairs) if pairs else _of_a_neighbour(file, ranks, clocks)


def _sightings(
    file: RecordedLines, watched: list[RecordedLines], clocks: dict[str, Clock]
) -> Iterator[tuple[int, int]]:
    events: dict[str, list[int]] = defaultdict(list)
    for _, line in file.lines:
        if type(line.get("b")) is int and line.get("what") in _SIGHTINGS:
            events[str(line.get("pid"))].append(line["b"])
    for process in watched:
        times = [line["b"] for _, line in process.lines if type(line.get("b")) is int]
        seen, clock = events[str(process.pid)], clocks[process.name]
        if times and seen and seen[0] <= times[0] and (len(seen) == 1 or times[-1] <= seen[-1]):
            yield from ((time, clock(time)) for time in (times[0], times[-1]))
        elif times and seen:
            yield seen[-1], clock(times[-1 if len(seen) > 1 else 0])


def _through_each(pairs: list[tuple[int, int]]) -> Clock:
    return _through([pair for pair in pairs for _ in range(PIECE)])
