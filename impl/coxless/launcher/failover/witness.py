"""The checkpoint folder as an acceptor. Each request is a new file, so it needs no compare-and-swap.

A listing may be stale. But one that shows a new file has to show all that were written before it.
"""

import json
import re
import time
from contextlib import suppress
from pathlib import Path

from coxless._internal.codec import parsed
from coxless.launcher.failover import paxos
from coxless.launcher.failover.paxos import Acceptor, Request
from coxless.launcher.failover.terms import Peer, Term
from coxless.storage import files
from coxless.storage.files import Place
from coxless.storage.ownership import Lease, read_leases, read_owner

FOLDER = ".terms"
_NAME = re.compile(r"(\w+)-(\d{1,24})-(\d{1,9})-\d+-\w*-(?:prepare|accept)\.json")
_RESERVE, _RESERVED_BYTES = "reserve", 64 << 10
"""This file is deleted when the disk is full, so that the job can still choose a term."""
_WAITING = "waiting"
"""This file has the `Peer` of a member that the latest term has left out."""
_WITHOUT_A_LEASE = 10.0
"""Seconds in which a voter that trains would write one."""


class Witness:
    """Its methods block for as long as the storage does, and raise OSError."""

    def __init__(self, folder: Place) -> None:
        self._root, self._folder = folder, folder / FOLDER
        self._was_stale = False

    def answer(self, request: Request) -> Acceptor:
        """Store a request, and return the state after it.

        Raises:
            JobEndedError: The job has ended.
            FolderTakenError: Another job has the folder.
        """
        self._check_owner(request.term)
        self.write(request)
        reply = self.read(request.term, fresh=self._was_stale)
        # A reply without the request's own ballot rejects it. Surveys then fail too, so that the log names the folder.
        self._was_stale = reply.term == request.term and reply.promised < request.ballot
        self._check_owner(request.term)  # the files are deleted after the owner has changed
        return reply

    def write(self, request: Request) -> None:
        """Store a request, unless it says nothing new."""
        term, (round_, proposer) = request.term, request.ballot
        stored = self._list()
        if not round_ and any(job == term.job and position >= term.position for job, position in stored.values()):
            return
        kind = "prepare" if request.value is None else "accept"
        name, content = f"{term.job}-{term.forced}-{term.number}-{round_}-{proposer}-{kind}.json", json.dumps(request)
        try:
            files.put(self._folder, name, content.encode())
        except OSError as error:
            if error.errno not in files.FULL:
                raise
            files.remove(self._folder / _RESERVE)
            files.put(self._folder, name, content.encode())
        if not round_:
            with suppress(OSError):
                self._prune(term, stored)
                if isinstance(self._folder, Path):
                    files.put(self._folder, _RESERVE, bytes(_RESERVED_BYTES + 8 * len(content)))

    def read(self, term: Term, *, fresh: bool = False) -> Acceptor:
        """The state for the job of this term. fresh: rule out a stale listing, at the cost of a write."""
        names = [
            name
            for name, (job, position) in self._list(fresh=fresh).items()
            if job == term.job and position >= term.position
        ]
        return paxos.merged(term, self._requests(names))

    def latest(self) -> Term | None:
        """The latest term of the folder's owner, if that has not ended."""
        owner = read_owner(self._root)
        terms = [each.term for each in self._requests(list(self._list())) if each.term.roster.owner == owner.job]
        return None if owner.ended else max(terms, key=lambda each: each.position, default=None)

    def note_waiting(self, term: Term, member: Peer) -> None:
        """Let newcomers find a member that the term lacks, since its voters may be gone. Raises as `answer`."""
        if self.waiting() != (member,):
            self._check_owner(term)
            files.put(self._folder, _WAITING, json.dumps(member).encode())

    def waiting(self) -> tuple[Peer, ...]:
        """The last member that has called `note_waiting`, if any."""
        with suppress(FileNotFoundError, ValueError):
            if member := parsed(Peer, files.read_metadata(self._folder / _WAITING)):
                return (member,)
        return ()

    def leases(self, term: Term) -> list[Lease]:
        """Those of the term's voters."""
        files.fresh_names_in(self._root)  # a lease that a stale listing hides would pass for expired
        voters = {each.process for each in term.voters}
        return [each for each in read_leases(self._root).values() if each.process in voters]

    def _check_owner(self, term: Term) -> None:
        owner = read_owner(self._root)
        if not owner.job:
            raise OSError(f"the owner of {self._root} cannot be read")
        owner.check_running(term.roster.owner, self._root)

    def _list(self, *, fresh: bool = False) -> dict[str, tuple[str, tuple[int, int]]]:
        """The job and the position of each file."""
        try:
            found = map(_NAME.fullmatch, (files.fresh_names_in if fresh else files.names_in)(self._folder))
        except FileNotFoundError:
            return {}
        return {each[0]: (each[1], (int(each[2]), int(each[3]))) for each in found if each}

    def _requests(self, names: list[str]) -> list[Request]:
        requests = (parsed(Request, (self._folder / name).read_bytes()) for name in names)
        return [each for each in requests if each]  # of half a file, the writer has not begun to read

    def _prune(self, term: Term, stored: dict[str, tuple[str, tuple[int, int]]]) -> None:
        """Keep the term before this one too, since a listing that runs now may miss the new file."""
        kept = max((position for job, position in stored.values() if job == term.job), default=term.position)
        for name, (job, position) in stored.items():
            if job == term.job and position < kept:
                files.remove(self._folder / name)


class LeaseWatch:
    """Tells whether the voters of a term have stopped renewing their leases. No clocks are compared."""

    def __init__(self) -> None:
        self.expired: Term | None = None
        """The term of which that holds."""
        self._seen: tuple[Term, list[Lease]] | None = None
        self._changed_at = 0.0

    def look(self, witness: Witness, term: Term) -> None:
        """Read the leases. It blocks for as long as the storage does."""
        began = time.monotonic()
        try:
            leases = witness.leases(term)
        except OSError:
            self._seen = self.expired = None
            return
        timeout = max((each.timeout for each in leases), default=_WITHOUT_A_LEASE)
        # The voters may have met the same outage as this read.
        if self._seen != (term, leases) or time.monotonic() - began > timeout / 2:
            self._seen, self._changed_at = (term, leases), time.monotonic()
        self.expired = term if began - self._changed_at >= timeout else None
