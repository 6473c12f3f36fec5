"""Checks what real ranks have recorded of their training: each committed update is applied once.

entries.py    reads the events of a training file
decisions.py  reads the votes and decisions of a rank file
replay.py     each event is a step of `transition`, and each ballot is the vote that the crew got
ledger.py     what one process does with each decision, judged without `transition`
history.py    the updates of all processes, one after the other

The positions need not join after an iteration without a holder, nor after `load_state_dict` on a holder: the updates
that are made again count as repeated. Steps that the script makes outside of the driver are not judged. Nothing is
claimed of what the files lack, such as the end of a killed process or all beyond COXLESS_TRACE_LIMIT.
"""

from collections.abc import Sequence
from typing import NamedTuple

from coxless_traces.recordings.files import Flaw, RecordedLines
from coxless_traces.training.recorded.decisions import Decisions, nonce_of
from coxless_traces.training.recorded.entries import DisagreementError, Start, read_entries
from coxless_traces.training.recorded.history import History
from coxless_traces.training.recorded.ledger import Ledger
from coxless_traces.training.recorded.replay import Replay


class Updates(NamedTuple):
    """What the recordings of one run show."""

    applied: int
    """The committed updates that are shown to be applied once."""
    repeated: int
    """Those of them that began where another one did: the job went back to a checkpoint, or to its start."""
    wrong: tuple[Flaw, ...]
    """Real disagreements. A file is not followed beyond its first one."""
    unreadable: tuple[Flaw, ...]


def check_updates(trainings: Sequence[RecordedLines], ranks: Sequence[RecordedLines]) -> Updates:
    """Check the training files of one run against its rank files. Nothing is claimed about what a file lacks."""
    history = History()
    wrong: list[Flaw] = []
    unreadable: list[Flaw] = []
    by_nonce = {(file.rank, nonce_of(file)): file for file in ranks}
    for file in trainings:
        entries = read_entries(file, unreadable)
        start = next(entries, None)
        if not isinstance(start, Start):
            continue
        decisions = Decisions(by_nonce.get((start.rank, start.nonce)))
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
    return Updates(*history.counts(), (*wrong, *history.disagreements()), tuple(unreadable))
