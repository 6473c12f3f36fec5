"""Spreads among the launchers what their ranks have read and written, so that it outlives any one machine."""

from collections.abc import Callable, Sequence
from contextlib import suppress

from coxless._internal.codec import Json, typed
from coxless.launcher import peers
from coxless.launcher.records import Machine
from coxless.launcher.wire import Check
from coxless.savepoints.launcher.sources import LedgerManifest, Note

KEY = "file notes"
"""Marks the calls of this module."""
EVERY, _ANSWER = 0.2, 3.0
"""Seconds between two rounds, and for an answer."""


def listeners(machines: Sequence[Machine], place: int) -> list[Machine]:
    """Those 1, 2, 4 and so on places further in the ring. News reaches all in a logarithmic number of rounds."""
    return [machines[(place + 2**power) % len(machines)] for power in range(max(len(machines) - 1, 0).bit_length())]


class Gossip:
    """One launcher's share."""

    def __init__(self, manifest: LedgerManifest, call: Callable[[Machine, Json, Check], Json]) -> None:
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
