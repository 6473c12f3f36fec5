"""Checks what real ranks have recorded of their training: each committed update is applied once.

entries.py    reads the events of a training file
decisions.py  reads the votes and decisions of a rank file
replay.py     checks that the state machine accepts each event, and that the crew got the machine's votes
deferral.py   two events that only earlier releases recorded
ledger.py     checks that one process applies or rolls back each step as decided, without the state machine
history.py    merges the updates of all processes into one sequence

Each process records a *rank file* (its protocol steps) and a *training file* (the events of its state machine).

An update must begin at the position where the last one ended, except after an iteration in which no rank holds the
state, or after `load_state_dict` on a holder: the updates that are made again count as repeated. Steps that the script
makes outside of the driver are not judged. Nothing is claimed of what the files lack, such as the end of a killed
process or all beyond COXLESS_TRACE_LIMIT.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from coxless_traces.conformance.data_parallel.recorded.decisions import Decisions, nonce_of
from coxless_traces.conformance.data_parallel.recorded.entries import DisagreementError, Start, read_entries
from coxless_traces.conformance.data_parallel.recorded.history import History
from coxless_traces.conformance.data_parallel.recorded.ledger import Ledger
from coxless_traces.conformance.data_parallel.recorded.replay import Replay
from coxless_traces.recordings.files import Flaw, RecordedLines

IN_FLIGHT = 1
"""The number of committed iterations whose events may be missing from the file of a killed process."""


class Updates(NamedTuple):
    """The result of checking the recorded optimizer updates of one run."""

    applied: int
    """The number of committed updates that are shown to be applied exactly once."""
    repeated: int
    """How many of these redid an earlier update, because the job went back to a checkpoint or to its start."""
    wrong: tuple[Flaw, ...]
    """Where a recording contradicts the library's rules. A file is checked only up to its first such place."""
    unreadable: tuple[Flaw, ...]


class Scope(NamedTuple):
    """What the check of a run's recorded updates has covered: the kind of updates, and what it could not check."""

    savepoints: bool
    """Whether the counted updates are savepoints, as earlier releases recorded them for `coxless.elastic`."""
    unchecked: tuple[str, ...]
    """Why the training of the run, or of some processes, could not be checked."""


def check_updates(trainings: Sequence[RecordedLines], ranks: Sequence[RecordedLines]) -> tuple[Updates, Scope]:
    """Check that a recorded run applied each committed optimizer update exactly once.

    Each process records two files: its training events (in `trainings`), and its protocol steps (in `ranks`). Returns
    the counts and the flaws found, and what could not be checked. Events missing from a file are not judged.
    """
    history = History()
    wrong: list[Flaw] = []
    unreadable: list[Flaw] = []
    by_nonce = {(file.rank, nonce_of(file)): file for file in ranks}
    followed: dict[tuple[int, str], Decisions] = {}
    savepoints = False
    for file in trainings:
        entries = read_entries(file, unreadable)
        start = next(entries, None)
        if not isinstance(start, Start):
            continue
        decisions = followed[start.rank, start.nonce] = Decisions(by_nonce.get((start.rank, start.nonce)))
        savepoints |= not start.optimizers
        replay, ledger = Replay(start), Ledger(start, history)
        for entry in entries:
            assert not isinstance(entry, Start)
            try:
                decision = decisions.check(entry)
                ledger.take(entry, decision)
                replay.take(entry, decision)
            except DisagreementError as error:
                wrong.append(Flaw(entry.file, entry.line, str(error)))
                break
    if followed:
        unchecked = tuple(_unchecked(by_nonce, followed)) if not wrong else ()
    elif trainings:
        unchecked = ("the training files have no events: they are cut off, or an earlier version wrote them",)
    else:
        unchecked = ("there is no training file; only DataParallel writes one",)
    updates = Updates(*history.counts(), (*wrong, *history.disagreements()), tuple(unreadable))
    return updates, Scope(savepoints, unchecked)


def _unchecked(
    ranks: Mapping[tuple[int, str], RecordedLines], followed: Mapping[tuple[int, str], Decisions]
) -> Iterator[str]:
    """Yield a message for each process whose training events lack more than `IN_FLIGHT` committed iterations.

    Both arguments are keyed by rank and nonce. `ranks` has each process's recorded protocol steps. `followed` has
    the crew decisions of the processes whose training events were checked.
    """
    for process, file in ranks.items():
        numbers = (followed.get(process) or Decisions(file)).unseen()
        if len(numbers) > IN_FLIGHT:
            why = "its training file ends before them" if process in followed else "it has no training file with events"
            yield f"iterations {numbers[0]} to {numbers[-1]} of {file.name}: {why}"
