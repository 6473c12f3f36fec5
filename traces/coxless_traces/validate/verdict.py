"""Judges a folder of recordings: could the model have done what each run in it did?

`validate` reads the files, checks what the store replied (store_check), finds an order of all lines that the model can
follow (search.py), and checks the steps of the training machine (training/recorded/).

In two places more is admitted than the model does. The vote of a failed step may say that the rank holds the state,
which it has received in that same step. And the last rank at a barrier, or one that waits for a key which is there, may
get its reply when its patience has run out.
"""

from pathlib import Path
from typing import Any, NamedTuple

from coxless._internal.words import ranks_named
from coxless_model.runs import itf
from coxless_traces.conformance.data_parallel.recorded import check_updates
from coxless_traces.recordings.clocks import aligned, one_clock
from coxless_traces.recordings.files import (
    Flaw,
    Progress,
    RecordedLines,
    UnreadableError,
    no_progress,
    no_recordings,
    read_folder,
    text_of,
)
from coxless_traces.recordings.missing import unrecorded_ranks
from coxless_traces.recordings.ranks import FOREVER, Item, Recording, recordings_of
from coxless_traces.recordings.replicas import HOSTS, has_replicas, ranks_of_a_replica, replica_of
from coxless_traces.recordings.runs import runs_of
from coxless_traces.recordings.supervisors import SupervisorLog, contradictions, missing_recordings, supervisors_of
from coxless_traces.savepoints.recordings.jobs import crew_folder, jobs_in, wrong_resumes
from coxless_traces.savepoints.validate.together import check_journals
from coxless_traces.store_check.fault import Fault
from coxless_traces.store_check.history import check
from coxless_traces.store_check.operations import history_of
from coxless_traces.translation import UNLISTED
from coxless_traces.validate.alone import impossible_line
from coxless_traces.validate.cut_short import cut_short, with_open_end
from coxless_traces.validate.prefix import prefix_of
from coxless_traces.validate.search import Result, first_unexplained, lines_explained, lines_of, possible_lines, search
from coxless_traces.validate.search_node import PLENTY, Run, run_of

ADMITTED, REJECTED, UNREADABLE, UNDETERMINED, STORE_AT_FAULT = range(5)
WORDS = ("admitted", "rejected", "unreadable", "undetermined", "the store's fault")
"""By exit code."""
_WORST_FIRST = (REJECTED, STORE_AT_FAULT, UNREADABLE, UNDETERMINED, ADMITTED)
_NO_JOURNAL = "the launchers have written no journal: only their crew is checked, and which savepoint was resumed"
_NO_EVENTS = "a crew of hosts, as of a sharded model, records only the times of its steps"
_DAMAGED = "a file is damaged or missing, so nothing is claimed: copy the folder again, or record the run again"


class Verdict(NamedTuple):
    admitted: bool
    lines: int
    explained: int
    wrong_suspicions: int = 0
    steps_back: int = 0
    flaws: tuple[Flaw, ...] = ()
    undetermined: bool = False
    """The search gave up, or a part of the run was not recorded: nothing is claimed."""
    unexplained: Item | None = None
    text: str = ""
    """The line that nothing explains, as it is in the file."""
    why: str = ""
    enabled: tuple[str, ...] = ()
    broken: tuple[str, ...] = ()
    """Properties that the run broke, although the model admits the run."""
    void: bool = False
    """The store-loss clause (docs/protocol.md) no longer held at some point. After that point no property
    is claimed."""
    faults: tuple[Fault, ...] = ()
    """Replies of the store that no order of the operations on their key explains. Nothing is claimed of the
    crew then."""
    search: Result | None = None
    """If a line is unexplained, or a property is broken: how far the search came."""
    unreadable: bool = False
    """There is no recording, or a damaged one: nothing is claimed."""
    one_clock: bool = True
    """Whether the times of all processes could be compared. If not, the order rests on the replies alone."""
    updates: int = 0
    """How many updates the training machine has recorded, each applied once."""
    repeated: int = 0
    """How many of them were made again after a restart of the whole job."""
    files: tuple[str, ...] = ()
    """The ranks' files that were judged."""
    runs: tuple[Verdict, ...] = ()
    """If the folder has several runs: the verdict on each. This one is the worst of them, with the sums."""
    savepoints: bool = False
    """The updates are the savepoints of an elastic function, not steps of an optimizer."""
    unchecked: tuple[str, ...] = ()
    """Why the training was not checked, or a part of it. The exit code does not depend on that."""
    launchers: str = ""
    """Of a job with savepoints: what was checked against the models of savepoints and mirrors."""
    title: str = ""
    """Of one of the `runs` of a job with replicas: whose protocol it is."""

    @property
    def holds(self) -> bool:
        return self.code == ADMITTED

    @property
    def code(self) -> int:
        """The exit code: 0 it holds, 1 rejected, 2 unreadable, 3 nothing is claimed, 4 the store is at fault."""
        if self.unreadable:
            return UNREADABLE
        if self.faults:
            return STORE_AT_FAULT
        if self.broken or any(not flaw.harmless and not flaw.open_end for flaw in self.flaws):
            return REJECTED
        return UNDETERMINED if self.undetermined else ADMITTED if self.admitted else REJECTED

    @property
    def word(self) -> str:
        return WORDS[self.code]


def validate(folder: Path, progress: Progress = no_progress) -> Verdict:
    """Judge each run in a folder: first the files, then what the store replied, then what the crew did."""
    try:
        files, flaws = read_folder(Path(folder), progress)
    except UnreadableError as error:
        return Verdict(False, 0, 0, why=str(error), unreadable=True)
    if (below := crew_folder(Path(folder))) != Path(folder):
        return _of_a_launcher(validate(below, progress), files, flaws)
    runs = runs_of(files)
    verdicts = []
    for run in runs:
        others = {file.name for file in files} - {file.name for file in run}
        own = [flaw for flaw in flaws if flaw.file not in others]
        own += missing_recordings(supervisors_of(run), files)
        verdicts.append(_judged(Path(folder), run, own, progress))
    if has_replicas(Path(folder)):
        verdicts = _of_replicas(Path(folder, HOSTS), list(zip(runs, verdicts, strict=True)), progress)
    if len(verdicts) == 1:
        return verdicts[0]
    summed = ("lines", "explained", "wrong_suspicions", "steps_back", "updates", "repeated")
    sums: dict[str, Any] = {name: sum(getattr(verdict, name) for verdict in verdicts) for name in summed}
    unchecked = tuple(dict.fromkeys(why for verdict in verdicts for why in verdict.unchecked))
    worst = min(verdicts, key=lambda one: _WORST_FIRST.index(one.code))
    return worst._replace(runs=tuple(verdicts), unchecked=unchecked, title="", **sums)


def _of_replicas(below: Path, within: list[tuple[list[RecordedLines], Verdict]], progress: Progress) -> list[Verdict]:
    """The verdicts on the crew of replicas in the folder `below`, and then those on the runs `within` them."""
    crew = validate(below, progress)
    hosts = [] if crew.unreadable else read_folder(below)[0]
    size = ranks_of_a_replica([file for run, _ in within for file in run])
    replicas = sorted({file.rank for file in hosts})
    title = f"between {ranks_named(replicas, 'replica')}, of {size} rank{'s' * (size > 1)} each" * bool(hosts)
    found = [each._replace(title=title, unchecked=(_NO_EVENTS,)) for each in crew.runs or [crew]]
    numbered = [(replica_of(run, hosts), verdict) for run, verdict in within]
    for number, verdict in sorted(numbered, key=lambda each: each[0] or 0):
        title = "within a replica" if number is None else f"within replica {number}"
        found.append(verdict._replace(title=title, unchecked=()))
    return found


def _of_a_launcher(crew: Verdict, files: list[RecordedLines], flaws: list[Flaw]) -> Verdict:
    """The verdict on a job with savepoints, from that on its launcher's crew and from the supervisors' files."""
    jobs = jobs_in(files, flaws)
    flaws += [*supervisors_of(files).flaws, *wrong_resumes(jobs, complete=crew.holds)]
    journals = check_journals(files)
    flaws += journals.flaws
    unchecked = () if journals.summary else (_NO_JOURNAL,)
    runs = tuple(run._replace(unchecked=unchecked) for run in crew.runs)
    verdict = crew._replace(flaws=(*crew.flaws, *flaws), unchecked=unchecked, runs=runs, launchers=journals.summary)
    if any(flaw.damaged for flaw in flaws):
        return verdict._replace(unreadable=True, why=_DAMAGED, runs=())
    if any(flaw.open_end for flaw in flaws):
        verdict = verdict._replace(undetermined=verdict.undetermined or verdict.admitted)
    return verdict._replace(runs=()) if flaws else verdict  # the text on several runs has only the flaws of each


def _judged(folder: Path, run: list[RecordedLines], flaws: list[Flaw], progress: Progress) -> Verdict:
    """The verdict on one run. `flaws`: those that reading its files has shown."""
    timed = one_clock(run)
    run = run if timed else aligned(run)
    trainings, ranks = ([file for file in run if file.kind == kind] for kind in ("training", "rank"))
    recordings, misread = recordings_of(run, progress)
    supervisors = supervisors_of(run)
    flaws += [*misread, *supervisors.flaws, *contradictions(supervisors, recordings, timed=timed)]
    updates, scope = check_updates(trainings, ranks)
    told = {flaw[:2] for flaw in flaws}
    flaws += [flaw for flaw in updates.unreadable if flaw[:2] not in told]
    names = tuple(one.name for one in recordings)
    verdict = Verdict(
        False, sum(len(file.lines) for file in ranks), 0, flaws=tuple(flaws), one_clock=timed, files=names
    )
    if any(flaw.damaged for flaw in flaws):
        return verdict._replace(unreadable=True, why=_DAMAGED)
    if not recordings:
        return verdict._replace(unreadable=True, why=no_recordings(folder))
    verdict = _up_to_lost_ends(verdict, folder, run, recordings, supervisors, progress)
    if verdict.faults:
        return verdict
    return verdict._replace(
        flaws=(*verdict.flaws, *updates.wrong),
        updates=updates.applied,
        repeated=updates.repeated,
        savepoints=scope.savepoints,
        unchecked=scope.unchecked,
    )


def _run_of(recordings: list[Recording], supervisors: SupervisorLog, timed: bool) -> Run:
    processes = map(supervisors.process_of, recordings)
    seen_dead = [FOREVER if process is None else process.seen_dead for process in processes]
    return run_of(recordings, seen_dead, supervisors.losses, timed=timed)


def _up_to_lost_ends(
    verdict: Verdict,
    folder: Path,
    files: list[RecordedLines],
    recordings: list[Recording],
    log: SupervisorLog,
    progress: Progress,
) -> Verdict:
    """The verdict as far as no file is cut short. A line that is impossible by itself counts anywhere."""
    run = _run_of(recordings, log, verdict.one_clock)
    judged, cut = None, cut_short(run, [])
    if not cut:
        judged = _of_the_protocol(verdict, folder, files, run, log, progress)
        troubles = [(fault.file, fault.line) for fault in judged.faults]
        troubles += [judged.unexplained[:2]] if judged.unexplained is not None else []
        cut = cut_short(run, troubles) if troubles else cut
    if not cut or impossible_line(run, progress) is not None:
        return judged or _of_the_protocol(verdict, folder, files, run, log, progress)
    files = [with_open_end(file) if file.name in cut else file for file in files]
    recordings, flaws = recordings_of(files, progress)
    verdict = verdict._replace(flaws=tuple(dict.fromkeys((*verdict.flaws, *flaws))))
    return _up_to_lost_ends(verdict, folder, files, recordings, log, progress)


def _of_the_protocol(
    verdict: Verdict, folder: Path, files: list[RecordedLines], run: Run, supervisors: SupervisorLog, progress: Progress
) -> Verdict:
    verdict = verdict._replace(lines=lines_of(run))
    # A store that replies falsely can make a line name a list that nobody wrote.
    whole = all(flaw.harmless or flaw.open_end or UNLISTED in flaw.what for flaw in verdict.flaws)
    unrecorded = unrecorded_ranks(files)
    if run.timed and whole and not unrecorded and not run.has_moved:  # that check knows only one store
        progress("checking the store's replies", 0, 1)
        history = history_of(files, supervisors)
        if faults := [] if history is None else check(history):
            why = f"the store's fault: {faults[0].file}:{faults[0].line}: {faults[0].what}"
            return verdict._replace(why=why, faults=tuple(faults))
    result = search(run, progress)
    shared = result.node.state.shared
    broken = shared.ghost.wrong if result.node.broken is None else result.node.broken
    verdict = verdict._replace(
        admitted=result.complete,
        explained=lines_explained(run, result.node),
        wrong_suspicions=PLENTY - shared.budgets.suspicions,
        steps_back=result.steps_back,
        broken=(*run.split, *(f"{one.property}: {one.what.format(one.member)}" for one in broken)),
        void=shared.ghost.void,
        search=result if broken else None,
    )
    if not result.complete:
        return _unexplained(verdict, result, folder, unrecorded)
    if any(flaw.open_end for flaw in verdict.flaws):
        return verdict._replace(undetermined=True, why="a part of the run was not recorded")
    return verdict


def _unexplained(verdict: Verdict, result: Result, folder: Path, ranks: list[int]) -> Verdict:
    """The verdict on a recording that has a line which the search could not explain. `ranks` lack a file."""
    run = result.run
    if result.impossible is None and ranks:
        why = (
            f"a process of rank {', '.join(map(str, ranks))} took part and has no recording, so nothing is claimed: "
            "copy the files of all machines into one folder"
        )
        return verdict._replace(undetermined=True, why=why)
    item, node = first_unexplained(result)
    verdict = verdict._replace(undetermined=result.gave_up)
    if item is None:
        return verdict._replace(why="the store loss that the supervisor saw is not explained")
    why = "no order of the operations explains this line"
    if result.gave_up:
        why = f"the search gave up after {result.steps_back} backtracks, so nothing is claimed; it came to this line"
    return verdict._replace(
        unexplained=item,
        text=text_of(folder / item.file, item.line),
        why=why,
        enabled=possible_lines(run, node, item),
        search=result,
    )


def prefix(verdict: Verdict, title: str) -> itf.TraceFile | None:
    """The longest explained prefix of a rejected recording, as a run of the model. None if it is too long."""
    return None if verdict.search is None else prefix_of(verdict.search, title)
