"""The calls between launchers about the health of their ranks. They go down a tree, and never affect a start."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from coxless._internal.codec import Decoder, Json, encode, message
from coxless.launcher import peers
from coxless.launcher.records import Machine
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.lifecycle.state import Launcher
from coxless.savepoints.vitals import Finding, HostOf, Kind, Replica, Vitals

KEY = "health"
"""The field that marks such a call. It holds the name of the start."""
_ANSWER = 5.0
"""Seconds."""


@message
class GetVitals:
    """Asks for the vitals of all ranks."""


@message
class GetStack:
    """Asks for the stack of a stalled rank."""

    rank: int


@message
class GetReplicas:
    """Asks for the replicas of the savepoint at a tick and a place in the script."""

    tick: int
    place: str


@message
class Post:
    """Tells what the machine at the place `author` has found. None: that trouble is over."""

    author: int
    topic: Kind
    finding: Finding | None


@message
class Reply:
    """The answer of one machine, or of several together."""

    vitals: tuple[Vitals, ...] = ()
    stack: tuple[str, ...] = ()
    replicas: tuple[Replica, ...] = ()
    coming: tuple[int, ...] = ()
    """The ranks that have not written that savepoint, and still may. Those in `absent` have gone on without."""
    absent: tuple[int, ...] = ()


Question = GetVitals | GetStack | GetReplicas | Post
_decode = Decoder(GetVitals, GetStack, GetReplicas, Post, Reply)


def hosts_of(state: Launcher) -> HostOf:
    """The host of each rank of the last start."""
    return [each.host for each in state.machines for _ in range(each.ranks)].__getitem__


class Network:
    """Any thread may call its methods, without the driver's lock. They raise OSError."""

    def __init__(self, driver: Driver, call: Callable[[Machine, Json, Callable[[], None]], Json]) -> None:
        """call: as `Wire.call`."""
        self._driver, self._call = driver, call
        self.handlers: dict[type, Callable[[Any], Reply]] = {Post: self._posted}

    def ask(self, state: Launcher, question: Question, ranks: Iterable[int] | None = None) -> Reply:
        """Ask the machines that run these ranks in the start of this state, or all."""
        place_of = [place for place, each in enumerate(state.machines) for _ in range(each.ranks)]
        places = set(place_of if ranks is None else map(place_of.__getitem__, ranks))
        return self._spread(state.ring.name, question, sorted(places))

    def answer(self, call: Json) -> Json:
        """Answer another launcher."""
        return encode(self._spread(call[KEY], _decode(call), call["places"]))

    def _spread(self, start: str, question: Question, places: Sequence[int]) -> Reply:
        state, check = self._driver.state, peers.within(_ANSWER)
        if start != state.ring.name:
            raise ConnectionError("it is in another start")
        others = [each for each in places if each != state.ring.place]
        branches = {
            state.machines[place]: others[nth :: peers.FAN_OUT] for nth, place in enumerate(others[: peers.FAN_OUT])
        }

        def call(peer: Machine) -> Any:
            return _decode(self._call(peer, encode(question) | {KEY: start, "places": branches[peer]}, check))

        replies = [self.handlers[type(question)](question)] if state.ring.place in places else []
        replies += peers.call_all(list(branches), call)
        return Reply(**{name: tuple(one for each in replies for one in vars(each)[name]) for name in vars(Reply())})

    def _posted(self, post: Post) -> Reply:
        with self._driver.lock:
            state = self._driver.state
            self._driver.board.post(post.author, post.topic, post.finding, hosts_of(state), range(*state.ring.part))
        return Reply()
