"""Judges a folder of recordings: could the model have done what the run did?

`validate` reads the files, checks what the store replied (store_check), and then searches for an order of all
lines that the model can follow (search.py).
"""

from pathlib import Path
from typing import NamedTuple

from coxless_model.runs import itf
from coxless_traces.recordings.ranks import FOREVER, Flaw, Item, read_recordings, text_of
from coxless_traces.recordings.supervisors import contradictions, read_supervisors
from coxless_traces.store_check.fault import Fault
from coxless_traces.store_check.history import check
from coxless_traces.store_check.operations import read_history
from coxless_traces.validate.likely_order import with_likely_times
from coxless_traces.validate.prefix import prefix_of
from coxless_traces.validate.search import Result, first_unexplained, lines_explained, lines_of, possible_lines, search
from coxless_traces.validate.search_node import PLENTY, run_of

STORE_AT_FAULT = 4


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
    """The store-loss clause (docs/explanation/protocol.md) no longer held at some point. After that point no property
    is claimed."""
    faults: tuple[Fault, ...] = ()
    """Replies of the store that no order of the operations on their key explains. Nothing is claimed of the
    crew then."""
    search: Result | None = None
    """If a line is unexplained, or a property is broken: how far the search came."""

    @property
    def holds(self) -> bool:
        return self.admitted and not self.faults and not self.broken and all(flaw.harmless for flaw in self.flaws)

    @property
    def code(self) -> int:
        """The exit code: 0 it holds, 3 nothing is claimed, 4 the store is at fault, 1 otherwise."""
        if self.holds:
            return 0
        if self.faults:
            return STORE_AT_FAULT
        flawed = bool(self.broken) or any(not flaw.harmless and not flaw.open_end for flaw in self.flaws)
        return 3 if self.undetermined and not flawed else 1

    @property
    def word(self) -> str:
        return {0: "admitted", 1: "rejected", 3: "undetermined", STORE_AT_FAULT: "the store's fault"}[self.code]


def validate(folder: Path) -> Verdict:
    """Judge the recordings in a folder: first the files, then what the store replied, then what the crew did."""
    recordings, flaws = read_recordings(folder)
    supervisors = read_supervisors(folder)
    flaws += [*supervisors.flaws, *contradictions(supervisors, recordings)]
    if not recordings:
        return Verdict(
            False, 0, 0, flaws=tuple(flaws), why="the folder has no recordings: run the job with COXLESS_TRACE=FOLDER"
        )
    processes = map(supervisors.process_of, recordings)
    seen_dead = [FOREVER if process is None else process.seen_dead for process in processes]
    run = run_of(with_likely_times(recordings), seen_dead, supervisors.losses)
    lines = lines_of(run)
    if all(flaw.harmless or flaw.open_end or flaw.may_be_the_stores for flaw in flaws):
        history = read_history(folder, supervisors)
        faults = [] if history is None else check(history)
        if faults:
            why = f"the store's fault: {faults[0].file}:{faults[0].line}: {faults[0].what}"
            return Verdict(False, lines, 0, flaws=tuple(flaws), why=why, faults=tuple(faults))
    result = search(run)
    shared = result.node.state.shared
    broken = shared.ghost.wrong if result.node.broken is None else result.node.broken
    verdict = Verdict(
        result.complete,
        lines,
        lines_explained(run, result.node),
        wrong_suspicions=PLENTY - shared.budgets.suspicions,
        steps_back=result.steps_back,
        flaws=tuple(flaws),
        broken=tuple(f"{one.property}: {one.what.format(one.member)}" for one in broken),
        void=shared.ghost.void,
        search=result if broken else None,
    )
    if not result.complete:
        return _unexplained(verdict, result, folder)
    if any(flaw.open_end for flaw in flaws):
        return verdict._replace(undetermined=True, why="a part of the run was not recorded")
    return verdict


def _unexplained(verdict: Verdict, result: Result, folder: Path) -> Verdict:
    """The verdict on a recording that has a line which the search could not explain."""
    item = first_unexplained(result.run, result.node)
    verdict = verdict._replace(undetermined=result.gave_up)
    if item is None:
        return verdict._replace(why="the store loss that the supervisor saw is not explained")
    why = "no order of the operations explains this line"
    if result.gave_up:
        why = f"the search gave up after {result.steps_back} steps back, so nothing is claimed; it came to this line"
    return verdict._replace(
        unexplained=item,
        text=text_of(folder / item.file, item.line),
        why=why,
        enabled=possible_lines(result.run, result.node, item),
        search=result,
    )


def prefix(verdict: Verdict, title: str) -> itf.TraceFile | None:
    """The longest explained prefix of a rejected recording, as a run of the model."""
    return None if verdict.search is None else prefix_of(verdict.search, title)
