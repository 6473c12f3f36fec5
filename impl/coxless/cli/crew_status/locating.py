"""Finds the store of a job from its checkpoint folder or any of its machines, and follows it when it moves."""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from coxless.cli.crew_status.source import Reading, Source
from coxless.errors import StoreUnreachableError
from coxless.launcher.failover import board
from coxless.launcher.failover.discovery import ask_member
from coxless.launcher.failover.terms import Term
from coxless.launcher.failover.witness import Witness
from coxless.storage.files import Place
from coxless.storage.objects import locate
from coxless.storage.ownership import read_leases, read_owner
from coxless.stores.address import TcpAddress, is_local, parse
from coxless.stores.blocking_calls import Attempt

_FOLDER_LIMIT = 10.0
"""Seconds."""
_ASKED = 4
"""So many of the job's machines are asked when its store is gone."""


class _NoQuorumError(StoreUnreachableError):
    def __str__(self) -> str:
        return f"the job has no quorum, and waits until --advance-timeout has passed: {self.args[0]}"


class JobSource(Source):
    """The store of the job at an address, or of the job that uses a checkpoint folder."""

    def __init__(self, place: str) -> None:
        """Raises ValueError if the text is neither, and StoreUnreachableError if no job uses the folder."""
        self._folder = _as_folder(place)
        super().__init__(place if self._folder is None else _store_in(self._folder)[0])
        given = parse(self._address)
        self._can_move = isinstance(given, TcpAddress)
        self._members = [given] if isinstance(given, TcpAddress) else []

    def ask[T](self, question: Callable[[Reading], T]) -> T:
        """As `Source.ask`."""
        try:
            if self._can_move:
                self._follow_term()
            return super().ask(question)
        except StoreUnreachableError as error:
            if isinstance(error, _NoQuorumError) or not self._can_move:
                raise
            if (found := self._ask_around()) is None and is_local(self.where):
                raise
            if found is None:
                raise StoreUnreachableError(
                    f"{str(error).partition('. ')[0]}. The job may have ended. If it has only lost that machine, give "
                    "another of its machines with the same port, or its checkpoint folder"
                ) from None
        if found != self.where:
            self._move_to(found)
            with suppress(StoreUnreachableError):
                return super().ask(question)
        raise StoreUnreachableError(
            f"the job's store at {found} cannot be reached. If its machine is lost, a job "
            "without --store moves it after the heartbeat timeout"
        )

    def _follow_term(self) -> None:
        found = super().ask(lambda reading: reading.raw_values([board.TERM, board.BEAT]))
        term, beat = board.parsed(Term, found.get(board.TERM)), board.parsed(board.Beat, found.get(board.BEAT))
        if term and beat and beat.member == term.host and beat.obstacle:
            raise _NoQuorumError(beat.obstacle)
        self._note_members(term)
        if term and term.generation and term.store != self.where:
            self._move_to(term.store)

    def _note_members(self, term: Term | None) -> None:
        with suppress(ValueError):
            if term is not None and isinstance(endpoint := parse(term.endpoint), TcpAddress):
                others = [each for each in term.voters if each.member != term.host]
                self._members = [TcpAddress(each.address, endpoint.port) for each in others[:_ASKED]]

    def _ask_around(self) -> str | None:
        if self._folder is not None:
            store, term = _store_in(self._folder)
            self._note_members(term)
            if store != self.where or term is None:
                return store
        directions = next(filter(None, map(ask_member, self._members)), None)
        if directions and directions.obstacle:
            raise _NoQuorumError(directions.obstacle)
        return directions.store if directions else None

    def _move_to(self, address: str) -> None:
        self.close()
        super().__init__(address)


def _as_folder(place: str) -> Place | None:
    try:
        parse(place)
    except ValueError:
        if os.path.isdir(place) or place.lower().startswith(("s3://", "gs://")):
            return locate(place)
        with suppress(ValueError):
            if "://" in place and not place.lower().startswith("file:"):
                return locate(place)
        raise
    return None


def _store_in(folder: Place) -> tuple[str, Term | None]:
    look = Attempt(partial(_read_store, folder))
    if not look.ended(_FOLDER_LIMIT):
        raise StoreUnreachableError(f"the folder {folder} has not answered in {_FOLDER_LIMIT:g} s")
    try:
        if look.result()[0]:
            return look.result()
    except FileNotFoundError:
        pass
    except StoreUnreachableError:
        raise
    except OSError as error:
        raise StoreUnreachableError(f"the folder {folder} cannot be read: {error}") from None
    raise StoreUnreachableError(
        f"no running job with savepoints uses {folder}: give the --checkpoint folder of one, or the address of a store"
    )


def _read_store(folder: Place) -> tuple[str, Term | None]:
    if (term := Witness(folder).latest()) is not None:
        return term.store, term
    owner = read_owner(folder)
    lease = next((each for each in read_leases(folder).values() if each.job == owner.job), None)
    if lease is None or lease.process.is_alive() is False:
        return "", None
    if is_local(lease.store) and lease.host != socket.gethostname():
        raise StoreUnreachableError(f"only {lease.host} reaches the store of that job: run coxless status there")
    return lease.store, None
