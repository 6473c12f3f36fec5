"""Reads the Trainer's part of the savepoint to resume. The set-up needs it before there is anything to track."""

from importlib import import_module
from typing import Any

from coxless._internal.trees.mapping import mapped
from coxless.savepoints.rank.marked import POSITION
from coxless.savepoints.rank.resizing.old_ranks import OldRanks, Unread
from coxless.savepoints.rank.resumes.copies import refuse_copied_trainer
from coxless.savepoints.rank.session import Session

Tree = dict[str, Any]
KEY = "lightning"


class Saved:
    """The state of each old rank, read on demand."""

    def __init__(self, session: Session) -> None:
        """Raises StateMismatchError for the copy of a run, whose set-up would already change the original's files."""
        client, released = session.client, session.released
        self._old = OldRanks(client.resume, client.rank, client.size) if client.resume else None
        if self._old is not None:
            refuse_copied_trainer(client, self._old[0]["own"])
        self.released = released if self._old is None and released is not None and released.size else None
        """The checkpoint of an earlier release, if there is nothing newer."""
        self.size: int = self._old.size if self._old else self.released.size if self.released else 0
        """The number of ranks that have saved it; 0 at the start of the job."""
        self.donor = client.rank % (self.size or 1)
        """The old rank whose state this one goes on with."""

    def part(self, rank: int, name: str) -> Any:
        """A copy, on the CPU, of one entry in an old rank's state; None if there is none."""
        if self.released is not None:
            return decoder().position(self.released, rank).get(name)
        if (old := self._old) is None or not isinstance(position := old[rank]["own"].get(POSITION), dict):
            return None
        return mapped(position.get(KEY, {}).get(name), lambda each: old.read(each).clone(), Unread)


def decoder() -> Any:
    """The module that reads the checkpoints of earlier releases."""
    return import_module("coxless.savepoints.released.lightning")
