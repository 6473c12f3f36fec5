"""The report on a job with savepoints: its sentence, its page, and its trace events.

Only the launcher has recorded, so there are no lanes of ranks. The page has no script, and all its text is escaped.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from html import escape
from itertools import accumulate
from pathlib import Path
from statistics import median_low
from typing import Any, NamedTuple

from coxless.protocol.text import printable
from coxless_traces.recordings.files import Progress, no_progress, ranks_in, read_folder
from coxless_traces.report import accounting
from coxless_traces.report.page import TEMPLATE, judged
from coxless_traces.report.words import clock, counted, duration
from coxless_traces.savepoints.recordings.jobs import Check, Fault, Job, Step, crew_folder, jobs_in
from coxless_traces.savepoints.recordings.launchers import joined

ROWS = 1000
"""A table has at most so many rows, the latest. The sums, the chart and the trace events have all."""
_WIDTH, _HEIGHT = 1200, 240
"""Of the chart's coordinates. It is stretched to the page."""
_RESULTS = {
    "exact": "exact",
    "close": "equal up to rounding",
    "unchecked": "not checked",
    "amended": "amended",
    "differs": "not exact",
}
_STYLE = """
.chart { display: grid; grid-template-columns: auto 1fr; gap: .2rem .5rem; font-size: .87rem; color: var(--soft) }
.chart div { display: flex; justify-content: space-between }
.chart .steps { flex-direction: column; text-align: right }
.chart svg { width: 100%; height: 15rem; overflow: visible; background: var(--panel) }
.chart path { fill: none; stroke-linecap: round; vector-effect: non-scaling-stroke }
th, td { padding-right: 1.5rem }
"""


class History(NamedTuple):
    """The jobs that were recorded to one folder."""

    jobs: list[tuple[int, Job]]
    """Each with its begin (ns). Nothing relates their clocks, so each is put after the one before."""
    length: int
    gaps: list[str]
    """What is missing from the recording."""


def read_history(folder: Path, progress: Progress = no_progress) -> History | None:
    """None if the folder has no job with savepoints, or has files of ranks. Raises ValueError as `read_folder`."""
    if ranks_in(folder):
        return None
    files, flaws = read_folder(folder, progress)
    has_lines = any(line["t"] == "savepoints" for file in files for _, line in file.lines)
    if not has_lines and crew_folder(folder) == folder:
        return None
    jobs = joined(jobs_in(files, flaws))
    gaps = [f"damage in {name}" for name in sorted({flaw.file for flaw in flaws if flaw.damaged})[:1]]
    gaps += [f"{job.file} ends while its ranks run" for job in jobs if job.running][:1]
    gaps += ["the file of a launcher is missing" for job in jobs if len(job.ranks) < job.world_size][:1]
    begins = list(accumulate((job.length for job in jobs), initial=0))
    return History(list(zip(begins, jobs, strict=False)), max(begins[-1], 1), gaps)


def reason(history: History) -> str:
    """A few sentences: what the faults have cost, what the savepoints, and where all the time has gone."""
    jobs = [job for _, job in history.jobs]
    faults = [fault for job in jobs for fault in job.faults]
    resumes = [each for job in jobs for each in job.resumes]
    pauses = [each.pause for job in jobs for each in job.committed]
    told = [f"The recording is incomplete: {'; '.join(history.gaps)}."] if history.gaps else []
    if not faults:
        told.append("No fault is recorded.")
    else:
        ages = [fault.age for fault in faults if fault.age is not None]
        age = f"the savepoint was {'up to ' * (len(faults) > 1)}{duration(max(ages))} old" if ages else ""
        costs = [age or "there was no savepoint yet"]
        if resumes:
            repeated = sum(each.repeated for each in resumes)
            costs.append(f"the ranks paused for {_part(sum(each.pause for each in resumes), history)}")
            costs.append(f"and {counted(repeated, 'step')} {'was' if repeated == 1 else 'were'} repeated")
        one = faults[0]
        what = f"{len(faults)} faults" if faults[1:] else f"After step {one.position}, rank {one.rank} {one.reason}"
        told.append(f"{what}: {', '.join(costs)}.")
    told += _exactness(jobs)
    firsts = dict(reversed([each for job in jobs for each in job.findings]))  # the table of the machines has all
    told += [f"{text[:1].upper()}{text[1:]}." for text in reversed(firsts.values())]
    if any(job.faults and job.faults[-1].resume is None for job in jobs):
        told.append("No resume is recorded after the last fault.")
    if pauses:
        told.append(f"{counted(len(pauses), 'savepoint')} paused the ranks for {_part(sum(pauses), history)}.")
    else:
        told.append("No savepoint was committed.")
    if times := _time_rows(history):
        uses = ", ".join(f"{length} {use} ({share})" for length, share, use in times)
        told.append(f"Of {duration(history.length)}, the run spent {uses}.")
    return printable(" ".join(told))


def _time_rows(history: History) -> list[tuple[str, str, str]]:
    totals = accounting.totals([job for _, job in history.jobs])
    return [(duration(length), f"{100 * length / history.length:.1f} %", use) for use, length in totals.items()]


def _checks(jobs: list[Job]) -> list[Check | None]:
    return [job.check for job in jobs if job.check] + [each.check for job in jobs for each in job.resumes]


def _exactness(jobs: list[Job]) -> list[str]:
    """Nothing for the recording of a release that made no checks."""
    if not any(checks := _checks(jobs)):
        return []
    counts = Counter(each.result if each else "unchecked" for each in checks)
    parts = [f"{n} {'was' if n == 1 else 'were'} {text}" for name, text in _RESULTS.items() if (n := counts[name])]
    told = f"Of {len(checks)} resumes, {' and '.join(parts)}"
    if not parts[1:]:
        told = f"{'Each' if checks[1:] else 'The'} resume was {_RESULTS[min(counts)]}"
    why = next((each.reason.rstrip(". ") for each in checks if each and each.result == "differs"), None)
    return [f"{told}: {why}." if why else f"{told}."]


def _part(length: int, history: History) -> str:
    return f"{duration(length)} ({100 * length / history.length:.1f} % of the run)"


def _facts(history: History) -> str:
    jobs = [job for _, job in history.jobs]
    committed = [each for job in jobs for each in job.committed]
    parts = [f"{len(jobs)} runs"] if jobs[1:] else []
    parts += [f"{sum(job.launchers for job in jobs)} launchers"] * any(job.launchers > 1 for job in jobs)
    parts += [counted(max((len(job.ranks) for job in jobs), default=0), "rank"), duration(history.length)]
    if committed:
        parts.append(f"a median pause of {duration(median_low(each.pause for each in committed))} at a savepoint")
    parts.append(f"{counted(sum(len(job.savepoints) for job in jobs) - len(committed), 'savepoint')} failed")
    parts.append(counted(sum(each.reason is None for job in jobs for each in job.checkpoints), "checkpoint"))
    return ", ".join(parts)


def _steps(job: Job) -> list[Step]:
    """The moments at which the step is known, in order."""
    steps = [Step(each.at, each.position) for each in job.savepoints]
    steps += job.loaded
    reached, since = 0, 0
    for fault in job.faults:
        reached, since = max(reached, fault.position), since or fault.at
        if (resume := fault.resume) is not None:  # a hang is noticed long after its last step
            began = max(0, min(since, resume.at - resume.pause))
            steps = [each for each in steps if not began < each.at <= resume.at]
            steps += [Step(began, reached), Step(resume.at, reached), Step(resume.at, resume.position)]
            reached = since = 0
    steps += [Step(since, reached)] if since else []
    return sorted(steps, key=lambda step: step.at)


# --- The page


def page(folder: Path, history: History, *, quick: bool = False, progress: Progress = no_progress) -> str:
    """One HTML file that needs no network. quick: leave out the verdict of the validator."""
    style = TEMPLATE.read_text(encoding="utf-8").partition("<style>")[2].partition("</style>")[0]
    facts, verdict = _facts(history), ["This was not checked. coxless validate does it."]
    if not quick:
        found = judged(folder, progress)
        facts, verdict = f"{facts}, {found['word']} by the validator", found["told"]
    faults = [_fault_row(begin, job, fault) for begin, job in history.jobs for fault in job.faults]
    news = [(clock(begin + at), text) for begin, job in history.jobs for at, text in job.news]
    loads = [(clock(at), _RESULTS[job.check.result], job.check.reason) for at, job in history.jobs if job.check]
    head = "at", "after step", "savepoint of step", "its age", "pause", "steps repeated", "resume", "cause"
    differs = any(each and each.result == "differs" for each in _checks([job for _, job in history.jobs]))
    name, lines = _text(folder.resolve().name), "\n".join(map(_text, verdict))
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'; img-src data:">
<title>{name}: a recorded run</title>
<link rel="icon" href="data:,">
<style>{style}{_STYLE}</style>
</head>
<body>
<header>
<h1 id="title">A recorded run: {name}</h1>
<p id="reason" class="{"bad" * bool(history.gaps or differs)}">{_text(reason(history))}</p>
<p id="facts" class="soft">{_text(facts)}</p>
</header>
<main>
{_chart(history)}
{_table("Time", ("length", "of the run", "spent"), _time_rows(history))}
{_table("Faults", head, faults)}
{_table("Launches", ("at", "resume", "what was compared"), loads) if loads else ""}
{_table("Machines", ("at", "event"), news)}
{_table("Savepoints", ("at", "step", "pause", "size", "result"), _savepoint_rows(history))}
<h2>Did the launcher keep to the protocol?</h2>
<pre id="verdict">{lines}</pre>
</main>
</body>
</html>
"""


def _text(text: object) -> str:
    return escape(printable(str(text)))


def _fault_row(begin: int, job: Job, fault: Fault) -> Sequence[object]:
    kept = ("none", "") if fault.age is None else (fault.savepoint, duration(fault.age))
    costs: tuple[object, ...] = ("not resumed" if fault is job.faults[-1] else "with the next", "", "")
    cause = f"Rank {fault.rank} {fault.reason}"
    if (resume := fault.resume) is not None:
        check = resume.check or Check("unchecked")
        costs = duration(resume.pause), resume.repeated, _RESULTS[check.result]
        if check.reason:
            verdict = "differs" if check.result == "differs" else f"is {_RESULTS[check.result]}"
            cause += f". The resume {verdict}: {check.reason}"
    return clock(begin + fault.at), fault.position, *kept, *costs, cause


def _savepoint_rows(history: History) -> list[Sequence[object]]:
    rows: list[tuple[int, Sequence[object]]] = []
    for begin, job in history.jobs:
        written, last = {}, {}  # after a lost savepoint, a step is committed again
        events = [(each, False) for each in job.committed] + [(each, True) for each in job.checkpoints]
        for each, is_checkpoint in sorted(events, key=lambda event: event[0].at):
            if not is_checkpoint:
                last[each.position] = each
            elif each.position in last:
                written[last[each.position]] = each.reason
        rows += [(begin + at, (step, "", "", "loaded from a checkpoint")) for at, step in job.loaded]
        for each in job.savepoints:
            figures, result = (duration(each.pause), f"{each.size / 2**20:,.1f} MiB"), "committed"
            if each.reason is not None:
                figures, result = ("", ""), f"failed: {each.reason}"
            elif each in written:
                why = written[each]
                result += ", and written to disk" if why is None else f", but not written to disk: {why}"
            rows.append((begin + each.at, (each.position, *figures, result)))
    return [(clock(at), *cells) for at, cells in sorted(rows, key=lambda row: row[0])]


def _table(title: str, head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """All columns but the last have numbers."""

    def row(tag: str, cells: Sequence[object]) -> str:
        numbers = "".join(f'<{tag} class="number">{_text(cell)}</{tag}>' for cell in cells[:-1])
        return f"<tr>{numbers}<{tag}>{_text(cells[-1])}</{tag}></tr>"

    if not rows:
        return f"<h2>{title}</h2><p>None is recorded.</p>"
    body = "\n".join(row("td", cells) for cells in rows[-ROWS:])
    return (
        f"<h2>{title}{f': the last {ROWS} of {len(rows)}' * (len(rows) > ROWS)}</h2>"
        f'<div id="{title.lower()}" class="scroll" tabindex="0" role="region" aria-label="{title}">'
        f'<table style="width: auto"><thead>{row("th", head)}</thead><tbody>{body}</tbody></table></div>'
    )


def _chart(history: History) -> str:
    """The step over time."""
    lines = [[Step(begin + at, step) for at, step in _steps(job)] for begin, job in history.jobs]
    if not (positions := [step.position for line in lines for step in line]):
        return ""
    low, high = min(positions), max(max(positions), min(positions) + 1)

    def x(at: int) -> int:
        return max(0, at) * _WIDTH // history.length

    def point(at: int, position: int) -> str:
        return f"{x(at)} {(high - position) * _HEIGHT // (high - low)}"

    def path(parts: Iterable[str], color: str, width: int) -> str:
        return f'<path d="{"".join(dict.fromkeys(parts))}" stroke="var(--{color})" stroke-width="{width}"/>'

    shapes = [
        f'<rect x="{x(begin + each.at - each.pause)}" width="{max(1, x(min(each.pause, each.at)))}" '
        f'height="{_HEIGHT}" fill="var(--gone)" opacity=".18"/>'
        for begin, job in history.jobs
        for each in job.resumes
    ]
    shapes += [path((f"{'L' if n else 'M'}{point(*step)}" for n, step in enumerate(line)), "work", 2) for line in lines]
    saved = (point(begin + each.at, each.position) for begin, job in history.jobs for each in job.committed)
    shapes.append(path((f"M{each}h0" for each in saved), "back", 7))
    faults = (
        begin + (each.resume.at - each.resume.pause if each.resume else each.at)
        for begin, job in history.jobs
        for each in job.faults
    )
    shapes.append(path((f"M{x(at)} 0v{_HEIGHT}" for at in faults), "gone", 2))
    meanings = {"work": "step, between the known points", "back": "savepoint", "gone": "fault, and its pause"}
    legend = "".join(f'<span><i style="background: var(--{name})"></i>{text}</span>' for name, text in meanings.items())
    times = "".join(f"<span>{clock(history.length * part // 4)}</span>" for part in range(5))
    return (
        f'<h2>Steps over time</h2><p class="legend">{legend}</p><div class="chart">'
        f'<div class="steps"><span>{high}</span><span>{low}</span></div>'
        f'<svg viewBox="0 0 {_WIDTH} {_HEIGHT}" preserveAspectRatio="none" role="img" aria-label="Steps over time">'
        f"{''.join(shapes)}</svg><span></span><div>{times}</div></div>"
    )


# --- The trace-event format


def trace_events(history: History) -> dict[str, Any]:
    """The whole run, for https://ui.perfetto.dev. Times are in µs from its beginning."""
    events: list[dict[str, Any]] = [{"ph": "M", "name": "process_name", "args": {"name": "launcher"}}]
    for row, name in enumerate(("savepoints", "faults", "checkpoints", "time"), start=1):
        events.append({"ph": "M", "name": "thread_name", "tid": row, "args": {"name": name}})
    events += (event for begin, job in history.jobs for event in _events(begin, job))
    return {"traceEvents": [{"pid": 0, **event} for event in events], "displayTimeUnit": "ms"}


def _events(begin: int, job: Job) -> Iterator[dict[str, Any]]:
    def event(row: int, name: str, at: int, length: int = 0, **arguments: object) -> dict[str, Any]:
        began, ended = (begin + max(0, at - length)) // 1000, (begin + at) // 1000
        shape = {"ph": "X", "dur": ended - began} if length else {"ph": "i", "s": "t"}
        return {**shape, "tid": row, "name": printable(name), "ts": began, "args": arguments}

    for row, kind, records in (1, "savepoint", job.savepoints), (3, "checkpoint", job.checkpoints):
        for each in records:  # no slices: the pause of a savepoint is over some time before its commit
            name = f"{kind} of step {each.position}" + ("" if each.reason is None else f" has failed: {each.reason}")
            figures = {"pause": each.pause / 1e9, "size": each.size} if each.size else {}
            yield event(row, name, each.at, 0, **figures)
    for fault in job.faults:
        kept = {"savepoint": fault.savepoint, "age": fault.age and fault.age / 1e9}
        yield event(2, f"after step {fault.position}, rank {fault.rank} {fault.reason}", fault.at, 0, **kept)
        if (resume := fault.resume) is not None:
            name = f"pause: {counted(resume.repeated, 'step')} repeated"
            check = resume.check._asdict() if resume.check else {}
            yield event(2, name, resume.at, resume.pause, repeated=resume.repeated, **kept, **check)
    yield from (event(2, text, at) for at, text in job.news)
    yield from (event(4, use, ended, ended - began) for began, ended, use in accounting.spans(job))
    for step in _steps(job):
        yield {"ph": "C", "name": "step", "ts": (begin + step.at) // 1000, "args": {"step": step.position}}
