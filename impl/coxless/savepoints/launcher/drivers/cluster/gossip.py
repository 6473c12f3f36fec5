"""Spreads among the launchers what their ranks have read and written, so that it outlives any one machine."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

from coxless._internal.codec import Json, typed
from coxless.launcher import peers
from coxless.launcher.records import Machine
from coxless.launcher.wire import Check

KEY = "file notes"
"""Marks the calls of this module."""
EVERY, _ANSWER = 0.2, 3.0
"""Seconds between two rounds, and for an answer."""


class Note(NamedTuple):
    """A fact about a file. It never has the contents: no machine runs code that another has sent."""

    fact: str
    name: str
    digest: str = ""


class Manifest(Protocol):
    """What a launcher knows of the job's files. Any thread may call its methods."""

    def notes(self) -> Sequence[Note]:
        """Its own and those that it has learned. The list only grows."""

    def learn(self, notes: Iterable[Note]) -> None:
        """Add those of another machine."""

    def join(self, notes: Sequence[Note]) -> str:
        """Compare the disk with the notes of a running job. Returns why this machine cannot take part, or ""."""


def listeners(machines: Sequence[Machine], place: int) -> list[Machine]:
    """Those 1, 2, 4 and so on places further in the ring. News reaches all in a logarithmic number of rounds."""
    return [machines[(place + 2**power) % len(machines)] for power in range(max(len(machines) - 1, 0).bit_length())]


class Gossip:
    """One launcher's share."""

    def __init__(self, manifest: Manifest, call: Callable[[Machine, Json, Check], Json]) -> None:
        self.manifest, self._call = manifest, call
        self._sent: dict[str, int] = {}
        """How many notes each launcher has got, by its secret."""

    def spread(self, machines: Sequence[Machine]) -> None:
        """Send these machines the notes that they have not got. One that does not answer gets them next time."""
        notes = self.manifest.notes()
        count = len(notes)

        def send(peer: Machine) -> None:
            self._call(peer, {KEY: notes[self._sent.get(peer.secret, 0) : count]}, peers.within(_ANSWER))
            self._sent[peer.secret] = count

        with suppress(OSError):
            peers.call_all([each for each in machines if self._sent.get(each.secret, 0) < count], send)

    def fetch(self, peer: Machine, check: Check) -> Sequence[Note]:
        """All notes of a machine. Raises OSError."""
        return _notes_in(self._call(peer, {KEY: None}, check))

    def answer(self, call: Json) -> Json:
        """Answer `spread` or `fetch`."""
        if call[KEY] is None:
            return {KEY: list(self.manifest.notes())}
        self.manifest.learn(_notes_in(call))
        return {}


def _notes_in(message: Json) -> list[Note]:
    return [typed(Note, each) for each in message[KEY]]
