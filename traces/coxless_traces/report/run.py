"""All that a recording tells about a run, put together for the page."""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from statistics import median_low

from coxless.protocol.text import printable
from coxless_traces.recordings.files import Progress, no_progress, no_recordings
from coxless_traces.report.deaths import unended_of
from coxless_traces.report.faults import Faults, faults_of
from coxless_traces.report.gaps import gaps_of, limits_of, unrecorded_of
from coxless_traces.report.lines import RecordedFile, read_files
from coxless_traces.report.marks import Mark, marks_of
from coxless_traces.report.recoveries import Recovery, recoveries_of, steps_of
from coxless_traces.report.turns import Decided, Turn, averaged_of, turns_of
from coxless_traces.report.waits import Blame, Wait, blame, idle_of, waits_of
from coxless_traces.report.words import clock, counted, duration, named, of_replicas
from coxless_traces.savepoints.recordings.jobs import CREW

MUCH = 0.05
"""A rank is named as the reason when the others waited for it during this part of the training."""

SHORT = 0.7
"""A rank that was slow during a smaller part of the run was not always slow, so the report says when."""

_OF_LAUNCHERS = (
    "These files are of the machines. If the script calls coxless.track, an iteration here is a round of its launchers "
    "and no update, and the pauses of the training are not shown."
)


@dataclass(frozen=True)
class Run:
    """A recorded run. All times are in ns, on one axis."""

    files: list[RecordedFile]
    began: int
    ended: int
    turns: dict[int, list[Turn]]
    """For each rank, the iterations of all its processes."""
    decided: Decided
    waits: list[Wait]
    blame: list[Blame]
    """For whom the others waited, the longest first."""
    marks: list[Mark]
    recoveries: list[Recovery]
    unfinished: int = 0
    """How many processes have not said that they end, and are not known to be dead."""
    estimated: bool = False
    """The processes had different clocks, which were fitted to each other."""
    gaps: tuple[str, ...] = ()
    """What is missing from the recording."""
    limits: tuple[str, ...] = ()
    """What files of these kinds cannot show."""
    faults: Faults = Faults()  # noqa: RUF009  (immutable)
    replica: int = 0
    """If each rank here stands for a replica: how many ranks that has. Else 0."""

    def worded(self, text: str) -> str:
        """A text about ranks, in the terms of this run."""
        return of_replicas(text) if self.replica else text

    @property
    def trained(self) -> int:
        """How long all iterations took together."""
        times = self.decided.times
        return sum(times[each.next] - at for each, at in times.items() if each.next in times)


def read_run(folder: Path, progress: Progress = no_progress) -> Run:
    """Read every file of the recording in a folder.

    Raises:
        ValueError: No rank has recorded anything there, or the folder is too large.
    """
    recorded = read_files(folder, progress)
    files = recorded.files
    decided = Decided()
    turns: dict[int, list[Turn]] = {}
    of_process: dict[tuple[int, int, int], list[Turn]] = {}
    for file in files:
        if file.kind == "rank":
            own = turns_of(file, averaged_of(files, file.process), decided)
            turns.setdefault(file.rank, []).extend(own)
            of_process.setdefault(file.process, []).extend(own)
    times = [time for file in files for _, line in file.lines for time in (line.get("b"), line.get("e")) if time]
    if not turns or not times:
        if any(file.kind == "rank" for file in files):
            raise ValueError(f"no recording in {folder} can be read: 'coxless validate' names the damaged lines")
        raise ValueError(no_recordings(folder))
    turns = {rank: sorted(turns[rank], key=lambda turn: turn.began) for rank in sorted(turns)}
    idle = idle_of(files, of_process)
    decided.idle = decided.failed & idle.iterations
    decided.failed -= decided.idle
    unrecorded = unrecorded_of(turns, decided)
    waits = waits_of(turns, decided, idle.restarts, unrecorded)
    unended = unended_of(files, decided)
    marks = marks_of(files, turns, decided, unended)
    recoveries = recoveries_of(turns, decided, steps_of(files), marks)
    began, ended = min(times), max(times)
    ended, unfinished = max(ended, began + 1000), sum(not each.proof for each in unended)
    faults = faults_of(turns, decided, marks, waits)
    # Who is last in a recovery is not slow: it may have sent the state, or have noticed the fault later.
    blamed = blame([wait for wait in waits if wait.absent or wait.iteration not in faults.disturbed], turns)
    gaps, limits = tuple(gaps_of(recorded, of_process, unrecorded)), tuple(limits_of(files))
    limits += (_OF_LAUNCHERS,) * (folder.resolve().name == CREW)
    if recorded.replica:
        marks = [mark._replace(text=of_replicas(mark.text)) for mark in marks]
        recoveries = [each._replace(why=of_replicas(each.why)) for each in recoveries]
        limits = tuple(map(of_replicas, limits))
    return Run(
        files,
        began,
        ended,
        turns,
        decided,
        waits,
        blamed,
        marks,
        recoveries,
        unfinished,
        recorded.estimated,
        gaps,
        limits,
        faults,
        recorded.replica,
    )


def reason(run: Run) -> str:
    """A few sentences: whether the recording is incomplete, what the faults have cost, and who made the run slow."""
    return run.worded(_reason(run))


def _reason(run: Run) -> str:
    slow = max(run.blame, key=lambda each: each.slow)
    gone = max(run.blame, key=lambda each: each.absent)
    outage = _outage(run)
    told = [f"The ranks could not reach the store for {_part(run, outage)}."] if outage > MUCH * run.trained else []
    told += _faults(run)
    if slow.slow > MUCH * run.trained:
        told.append(
            f"Rank {slow.rank} was slow: the others waited for it {_part(run, slow.slow)}{_when(run, slow.rank)}."
        )
    if gone.absent > MUCH * run.trained and all(mark.rank != gone.rank for mark in run.faults.marks):
        told.append(f"Rank {gone.rank} was gone: the others waited for it {_part(run, gone.absent)}.")
    if run.gaps:
        found = f"As far as it goes: {' '.join(told)}" if told else "It cannot show who held up the run."
        return printable(f"The recording is incomplete: {'; '.join(run.gaps)}. {found}")
    total = sum(each.slow + each.absent for each in run.blame)
    if told:
        return " ".join(told)
    calm = "No long wait of the ranks is recorded" if run.limits else "No rank held up the others for long"
    return f"{calm}: in all, they waited {_part(run, total)}."


def _faults(run: Run) -> Iterator[str]:
    marks, _, cost, short = run.faults
    whose = {
        what: [mark.rank for mark in marks if mark.kind == kind and mark.rank is not None]
        for kind, what in (("death", "died"), ("silence", "did not answer"))
    }
    if what := ", and ".join(f"{named(ranks)} {what}" for what, ranks in whose.items() if ranks):
        yield f"{counted(len(marks), 'fault')} cost {_part(run, cost)}: {what}."
    if short:
        yield f"The others went on short-handed for {_part(run, short)}."


def _outage(run: Run) -> int:
    """How long (ns) most ranks were in operations that broke off, or connected again after them."""
    lost = dict.fromkeys(run.turns, 0)
    for file in run.files:
        if file.kind == "rank":
            broken = (line for _, line in file.lines if line["t"] == "broken" and {"b", "e"} <= line.keys())
            lost[file.rank] += sum(line["e"] - line["b"] for line in broken)
    return median_low(lost.values())


def facts(run: Run) -> str:
    """What the run was, in one line."""
    # All ranks of a replica end with the first.
    deaths = sum(mark.kind == "death" for mark in (run.faults.marks if run.replica else run.marks))
    silences = sum(mark.kind == "silence" for mark in run.marks)
    losses = sum(mark.kind == "store" for mark in run.marks)
    runs = len({iteration.run for iteration in run.decided.times})
    ranks = len(set(run.turns).union(*run.decided.members.values()))
    updates = _updates(run)
    parts = [f"{runs} runs"] if runs > 1 else []
    parts += [
        counted(ranks, "rank") + (f" ({len(run.turns)} recorded)" if ranks > len(run.turns) else ""),
        counted(len(run.decided.times), "iteration") + (f" with {counted(updates, 'update')}" if updates else ""),
        duration(run.ended - run.began),
        f"{counted(len(run.decided.failed), 'update')} failed",
    ]
    parts += [counted(deaths, "death")] if deaths or not run.unfinished else []
    parts += [f"{counted(run.unfinished, 'rank')} killed or still running"] if run.unfinished else []
    parts += [f"{counted(silences, 'rank')} did not answer"] if silences else []
    parts += ["the store lost its data"] if losses else []
    parts += ["times estimated from several clocks"] if run.estimated else []
    return f"{counted(ranks * run.replica, 'rank')} in " * bool(run.replica) + run.worded(", ".join(parts))


def _updates(run: Run) -> int:
    """In how many committed iterations a process is known to have averaged gradients."""
    averaged = {(file.rank, at) for file in run.files for at in averaged_of([file], file.process).values()}
    made = {turn.iteration for rank, own in run.turns.items() for turn in own if (rank, turn.ready) in averaged}
    return sum(each.next in run.decided.times for each in made - run.decided.failed - run.decided.idle)


def _when(run: Run, rank: int) -> str:
    """When the others waited for a slow rank, if that was only for a part of the run."""
    waits = [wait for wait in run.waits if wait.rank == rank and not wait.absent]
    waits = [wait for wait in waits if wait.iteration not in run.faults.disturbed]
    sums = list(accumulate(wait.waited for wait in waits))
    first, last = (waits[bisect_left(sums, sums[-1] * part)].until for part in (0.05, 0.95))
    begin, end = clock(first - run.began), clock(last - run.began)
    if begin == end or last - first > SHORT * (run.ended - run.began):
        return ""
    return f", mostly between {begin} and {end}"


def _part(run: Run, waited: int) -> str:
    return f"{duration(waited)}, {100 * waited / max(1, run.trained):.0f} % of the training"
