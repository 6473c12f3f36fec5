"""What a recording lacks. Without it a report would take a rank that is not recorded for one that caused no wait."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from coxless_traces.report.deaths import supervised
from coxless_traces.report.lines import Line, RecordedFile, RecordedFolder
from coxless_traces.report.turns import Decided, Iteration, Turn
from coxless_traces.report.words import named

Process = tuple[int, int, int]
IN_FLIGHT = 1
"""A killed process may lack the training steps of so many iterations."""


def unrecorded_of(turns: Mapping[int, Iterable[Turn]], decided: Decided) -> dict[Iteration, set[int]]:
    """For each iteration, the ranks that came to its end and have no line of it."""
    recorded: dict[Iteration, set[int]] = defaultdict(set)
    for rank, own in turns.items():
        for turn in own:
            recorded[turn.iteration].add(rank)
    # An epoch goes on only if all its members have arrived.
    passed = (each for each, epoch in decided.epochs.items() if decided.epochs.get(each.next) == epoch)
    found = {each: set(decided.members.get(decided.epochs[each], ())) - recorded[each] for each in passed}
    return {each: ranks for each, ranks in found.items() if ranks}


def gaps_of(
    folder: RecordedFolder, turns: Mapping[Process, Sequence[Turn]], unrecorded: Mapping[Iteration, set[int]]
) -> Iterator[str]:
    """A phrase for each kind of gap. `turns`: those of each process."""
    recorded = {file.rank for file in folder.files if file.kind == "rank" and file.lines}
    if whole := folder.missing - recorded:
        yield f"no recording of {named(whole)}"
    if partly := folder.missing & recorded:
        yield f"no recording of one or more processes of {named(partly)}"
    if short := {rank for ranks in unrecorded.values() for rank in ranks} - folder.missing:
        numbers = [each.number for each, ranks in unrecorded.items() if ranks & short]
        yield f"no lines of {named(short)} from iteration {min(numbers)} on"
    if untrained := _without_steps(folder.files, turns):
        yield f"a missing or short training file of {named(untrained)}"
    if folder.damaged:
        more = f" and {len(folder.damaged) - 1} more" if len(folder.damaged) > 1 else ""
        yield f"damage in {folder.damaged[0]}{more}"


def _without_steps(files: Sequence[RecordedFile], turns: Mapping[Process, Sequence[Turn]]) -> set[int]:
    """The ranks of which a process went on after its last recorded step, in iterations that the others trained in."""
    averaged: dict[int, set[int]] = defaultdict(set)
    last: dict[Process, int] = defaultdict(int)

    def read(_: int, line: Line) -> None:
        last[file.process] = max(last[file.process], int(line["k"]))
        if line["t"] == "averaged":
            averaged[file.run].add(int(line["k"]))

    for file in files:
        if file.kind == "training":
            file.each(read)
    found = set()
    for (run, rank, pid), own in turns.items():
        numbers = {turn.iteration.number for turn in own if turn.iteration.number > last[run, rank, pid]}
        if len(numbers & averaged[run]) > IN_FLIGHT:
            found.add(rank)
    return found


def limits_of(files: Sequence[RecordedFile]) -> Iterator[str]:
    """A sentence for each thing that these files cannot show. Nothing need be missing: not every job writes them."""
    trainings = [file for file in files if file.kind == "training"]
    if not trainings:
        yield "There is no training file, so a wait in a collective counts as the rank's own part."
    elif any(line.get("optimizers") == 0 for file in trainings for _, line in file.lines[:1]):
        yield "In an elastic function, a wait in the script's collectives counts as the rank's own part."
    _, watched_until = supervised(files)
    ranks = [file for file in files if file.kind == "rank"]
    left = [(file.rank, line.get("b", 0)) for file in ranks for _, line in file.lines if line["t"] == "left"]
    if unwatched := {file.rank for file in ranks} - watched_until.keys():
        yield f"There is no supervisor file for {named(unwatched)}, so deaths are inferred and restarts are not marked."
    if outlived := {rank for rank, at in left if watched_until.get(rank, at) < at}:
        yield f"The supervisor file for {named(outlived)} ends early, so later restarts are not marked."
