"""Joins the files of the launchers of one job. Each has told the events of all, on a clock of its own.

The starts relate the files: all machines record one when the crew has committed its plan.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable
from typing import NamedTuple

from coxless_traces.recordings.files import Line
from coxless_traces.savepoints.recordings.jobs import RESULTS, Job, add

_ONCE_IN_A_START = ("job_starting", "savepoint_resumed", "rank_failed")
_LARGEST = (1 << 63) - 1


class _Told(NamedTuple):
    plan: int
    """Of the start that it follows; 0 before the first."""
    at: int
    line: Line


def joined(launchers: list[Job]) -> list[Job]:
    """One entry for each job. Spares that never ran a rank are left out."""
    jobs: dict[str, list[Job]] = defaultdict(list)
    has_machines = any(each.starts for each in launchers)
    for each in launchers:
        if each.starts or each.ranks or not has_machines:
            jobs[each.starts[0].job if each.starts else each.file].append(each)
    return [_merged(files) if all(each.starts for each in files) else files[0] for files in jobs.values()]


def _merged(launchers: list[Job]) -> Job:
    events, begins, end = _on_one_clock(launchers)
    job, plans = Job(launchers[0].file, launchers=len(launchers)), sorted(begins)
    ends = dict(zip([0, *plans], [*(begins[each] for each in plans), end], strict=True))
    for plan, at, line in sorted(events, key=lambda each: each[:2]):
        # A launcher that was left behind tells of its start's end when it is back, and resumes once more.
        job.length = max(job.length, min(at, ends[plan]))
        if line["event"] != "savepoint_resumed" or (job.faults and job.faults[-1].resume is None):
            add(job, 0, line)
    job.length = max(job.length, end)
    losses = Counter(each.plan for each in events if each.line["event"] == "machine_lost")
    for each in launchers:
        job.ranks |= each.ranks
        losses[each.starts[-1].plan] -= bool(each.running)
        if each.running and losses[each.starts[-1].plan] < 0:  # no loss explains why the file ends
            job.file, job.running = each.file, each.running
    return job


def _on_one_clock(launchers: list[Job]) -> tuple[list[_Told], dict[int, int], int]:
    """Each event once, the time of each start, and that of the end."""
    events: dict[Hashable, _Told] = {}
    begins: dict[int, int] = {}
    end = 0
    for each in sorted(launchers, key=lambda one: one.starts[0].plan):
        first, since = next((line["plan"], at) for at, line in each.lines if line["event"] == "job_starting")
        offset = begins[first] - since if first in begins else end  # else all machines were exchanged at once
        plan, seen = max((earlier for earlier in begins if earlier < first), default=0), Counter[Hashable]()
        for at, line in each.lines:
            if (event := line["event"]) == "job_starting":
                plan = line["plan"]
                offset = begins.setdefault(plan, at + offset) - at
            about = line.get("position", (line.get("host"), line.get("reason")))
            key = plan, event, "" if event in _ONCE_IN_A_START else str(about)
            seen[key] += 1
            known = events.get((key, seen[key]))
            told = _Told(plan, at + offset, line)
            events[key, seen[key]] = told if known is None else _both(known, told)
        end = max(end, each.length + offset)
    return list(events.values()), begins, end


def _both(one: _Told, other: _Told) -> _Told:
    """As on one machine, the slowest rank's pause counts, and the foremost rank's step."""
    first, second = sorted((one, other), key=lambda each: each.at)
    largest = {"savepoint_committed": "seconds", "savepoint_resumed": "repeated", "rank_failed": "position"}
    line = dict(first.line)
    if name := largest.get(line["event"]):
        line[name] = max(line[name], second.line[name])
    if line["event"] == "savepoint_resumed":  # after a hang, only its own machine knows since when
        line["seconds"] = max(line["seconds"], second.line["seconds"] - (second.at - first.at) / 1e9)
    if line["event"] == "rank_failed" and line["savepoint"] == second.line["savepoint"] is not None:
        line["age"] = min(line["age"], second.line["age"])
    if line["event"] == "savepoint_committed":
        line["size"] = min(line["size"] + second.line["size"], _LARGEST)
    if line["event"] == "resume_checked":
        worst = max(first.line, second.line, key=lambda each: RESULTS.index(each["result"]))
        line.update(result=worst["result"], reason=worst.get("reason", ""))
    return first._replace(line=line)
