"""The digests of a job's files on all its machines, and their comparison with a machine that joins."""

import os
import threading
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from coxless.launcher.source_snapshot.inputs import digest_of, is_written, sample_of
from coxless.launcher.source_snapshot.ledger import Fact, Ledger
from coxless.launcher.source_snapshot.sources import text_of

_MARKS = (Fact.VOLATILE, Fact.WRITTEN)
_NOT_THE_SAME = "{} is not the same on all machines of the job"
_NAMED = 5


class Note(NamedTuple):
    """A fact about a file. It never has the contents: no machine runs code that another has sent."""

    fact: str
    name: str
    digest: str = ""


class LedgerManifest:
    """What a launcher knows of the job's files, for any thread. Names in the project's folder are relative to it."""

    def __init__(self, ledger: Ledger, project: str) -> None:
        self._ledger, self._project, self._lock = ledger, os.path.join(project, ""), threading.Lock()
        self._notes: list[Note] = []
        self._digests = defaultdict[tuple[str, str], set[str]](set)
        """By fact and name."""
        self._taken = dict.fromkeys((*_MARKS, Fact.SOURCE, Fact.INPUT), 0)
        """How many of the ledger's facts have a note."""

    def notes(self) -> Sequence[Note]:
        """This machine's, and those that it has learned. The list only grows."""
        self._ledger.refresh()
        with self._lock:
            for fact, taken in self._taken.items():
                if len(values := self._ledger[fact]) == taken:
                    continue
                for path, value in list(values.copy().items())[taken:]:
                    digest = digest_of(value.encode("latin-1")) if fact is Fact.SOURCE else value
                    self._add(Note(fact, path.removeprefix(self._project), digest))
                    self._taken[fact] += 1
        return self._notes

    def learn(self, notes: Iterable[Note]) -> None:
        """Add those of another machine. The ranks here then know what it has written."""
        with self._lock:
            for note in notes:
                self._add(note)

    def _add(self, note: Note) -> None:
        path, digests = os.path.join(self._project, note.name), self._digests[note.fact, note.name]
        if note.digest in digests:
            return
        digests.add(note.digest)
        self._notes.append(note)
        if note.fact in _MARKS:
            self._ledger.add(Fact(note.fact), path)
        elif note.fact == Fact.SOURCE and len(digests) > 1 and path not in self._ledger[Fact.VOLATILE]:
            self._ledger.add(Fact.WARNING, path, _NOT_THE_SAME.format(path))

    def join(self, notes: Sequence[Note]) -> str:
        """Compare each file on which the job's machines agree, and snapshot the sources. Returns a refusal, or ""."""
        self.learn(notes)
        digests = defaultdict[tuple[str, str], set[str]](set)
        for note in notes:
            digests[note.fact, note.name].add(note.digest)
        refused = []
        for fact, name, digest in notes:
            path = os.path.join(self._project, name)
            if len(digests[fact, name]) > 1 or self._own_digest(fact, path) in ("", digest):
                continue
            if fact == Fact.INPUT and os.path.isabs(name):  # it may describe the machine
                self._ledger.add(Fact.WARNING, path, _NOT_THE_SAME.format(path))
            else:
                refused.append(path)
        if not refused:
            return ""
        more = f" and {len(refused) - _NAMED} more" if len(refused) > _NAMED else ""
        return (
            f"it has another version of {', '.join(refused[:_NAMED])}{more} than the job began with. Restore that and "
            "start this machine again, or launch the whole job again to apply the edit"
        )

    def _own_digest(self, fact: str, path: str) -> str:
        """That of what the ranks here would get; "" if the file is missing, or is not to be compared."""
        ledger = self._ledger
        if path in ledger[Fact.VOLATILE]:
            return ""
        if fact == Fact.SOURCE and (text := text_of(path)) is not None:
            return digest_of(ledger.add(Fact.SOURCE, path, text.decode("latin-1")).encode("latin-1"))
        if fact == Fact.INPUT and not is_written(ledger, path):
            with suppress(OSError):
                return digest_of(sample_of(path))
        return ""
