"""The part of a store's launcher in the fence, without its election: the library's `PermitIssuer` on a store.

A wrong rule of the fence may show only if the store moves at one moment, and one rank then asks first. Random runs
seldom do both. So `difference_in_permits` asks the issuer what it would answer next, wherever a fence has come about.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import closing
from itertools import combinations, product
from typing import NamedTuple

from torch.distributed import HashStore

from coxless.launcher.failover.access import Board
from coxless.launcher.failover.fence_rules import Fence
from coxless.launcher.failover.permit_issuer import PermitIssuer
from coxless.launcher.failover.terms import Peer, Roster, Term
from coxless.protocol.operations import Set
from coxless.protocol.values import DEAD, LEFT
from coxless.runtime import permit_gate
from coxless.runtime.permit_gate import APPLICATION, PERMIT, Application, Permit
from coxless.stores.connection import Connection
from coxless_model.moves import fence as model
from coxless_model.moves.fence import At, Group
from coxless_model.narration.words import member, ranks
from coxless_model.spec.store import REGISTER
from coxless_model.spec.values import Epoch, Listed, Member, Record, genesis
from coxless_traces import translation
from coxless_traces.conformance.protocol.lockstep import Difference
from coxless_traces.conformance.targets import Torch, Wire

_HOST = "host"
_HEARTBEATS = {DEAD: "is marked dead", LEFT: "has left", "1": "beats"}


class Host(Board):
    """The launcher of the store of move `number`, which it reaches over `line`."""

    def __init__(self, number: int, line: Wire) -> None:
        super().__init__("", lambda *_: line.connection.store)
        self._number, self._line = number, line

    def _connect(self) -> Connection:
        return self._line.connection  # it outlasts a busy machine

    def due(self, fence: Fence) -> Fence:
        """Publish the permit of a term with this fence, take the store's application, and return the next fence."""
        voters, roster = (Peer(_HOST, ranks=1),), Roster(fence=fence)
        term = Term("", "", "", _HOST, voters, generation=self._number, roster=roster)
        successor = PermitIssuer(0.0, 1).due(self, term)
        return (successor and successor.roster.fence) or fence


def translated(fence: model.Fence) -> Fence:
    """The model's fence as the library holds it."""
    server = (_HOST, fence.server) if fence.lists else None
    return Fence(server, at=_barrier(fence.at), lists=tuple(map(_names, fence.lists)))


def difference_in_fence(what: str, wanted: model.Fence, found: Fence) -> list[Difference]:
    """Compare two fences. The order of their lists has no meaning."""
    one, other = (_in_words(each) for each in (translated(wanted), found))
    return [] if one == other else [Difference(what, one, other)]


def _in_words(fence: Fence) -> str:
    lists = " or ".join(f"{{{', '.join(each)}}}" for each in sorted(fence.lists)) or "no list"
    return f"{lists} in store {fence.server and fence.server[1]}" + (fence.at and f", at the barrier {fence.at}")


def _barrier(at: At | None) -> str:
    return "" if at is None else f"{translation.number_text(at[0])}:{at[1]}"


def _names(group: Group) -> tuple[str, ...]:
    return tuple(str(translation.member(each)) for each in group)


class _Question(NamedTuple):
    """What the host of a store may find there."""

    server: int
    at: At
    listed: Group
    proposed: Group
    """Empty if no rank has applied."""
    heartbeats: Mapping[Member, str] = {}

    def __str__(self) -> str:
        asks = f"a permit for {ranks(self.proposed)} is" if self.proposed else "no permit is"
        beats = "".join(f", and {member(who)} {_HEARTBEATS[text]}" for who, text in self.heartbeats.items())
        present = ranks(self.listed) if self.listed else "nobody"
        return f"if store {self.server} is in iteration {self.at[1]} with {present}, {asks} asked for{beats}"

    def contents(self) -> Iterator[tuple[str, str]]:
        generation, k = self.at
        present, wanted = (
            Epoch(since, tuple(Listed(each, True) for each in group))
            for since, group in ((k, self.listed), (k + 1, self.proposed))
        )
        record = Record(generation, k, present, True, True, self.listed[0]) if k else genesis(generation)
        yield translation.key(REGISTER), translation.text("register", record)
        for epoch in (each for each in (present, wanted) if each.members):
            yield translation.key(("members", epoch)), translation.text("members", epoch.members)
        yield from ((translation.key(("heartbeat", who)), text) for who, text in self.heartbeats.items())
        if self.proposed:
            yield APPLICATION, json.dumps(Application("", _barrier(self.at), translation.epoch(wanted)))


def shape_of(fence: model.Fence) -> object:
    """A key that is equal for fences that differ only in their names and numbers."""
    return len(fence.lists), fence.at and fence.at[1] > 0, frozenset(_by_lists(fence))


def _by_lists(fence: model.Fence) -> dict[tuple[bool, ...], Member]:
    """For each combination of the fence's lists, a member that is in just these."""
    return {tuple(who in each for each in fence.lists): who for who in sorted({*sum(fence.lists, ())})}


def difference_in_permits(fence: model.Fence) -> list[Difference]:
    """Compare what model and library would do next with this fence, and with one more list in it."""
    last = max(sum(fence.lists, ()))
    first, second = (last._replace(rank=last.rank + each) for each in (1, 2))
    fences = [fence, fence._replace(lists=(*fence.lists, (first,)))] if fence.at else [fence]
    store = Torch("hash", HashStore())
    with closing(store.open()) as line:
        for each in fences:
            for question in _questions(each, second):
                store.clear()
                for key, text in question.contents():
                    line.perform(Set("", key, text))
                if differences := _difference(each, question, Host(question.server, line)):
                    return differences
    return []


def _questions(fence: model.Fence, newcomer: Member) -> Iterator[_Question]:
    """Applications in the fence's own store and in the next, at its barrier and at another."""
    generation, k = fence.at or (0, 1)
    some = [*_by_lists(fence).values(), newcomer]
    pairs = [(one, other) for one, other in combinations(sorted(some), 2) if one.rank != other.rank]
    groups = dict.fromkeys([*combinations(some, 1), *pairs, *fence.lists, ()])
    places: list[tuple[At, Group]] = [
        ((generation, k), fence.lists[0] if k else ()),
        ((generation, k + 1), fence.lists[-1]),
    ]
    for place, proposed in product(places, groups):
        yield _Question(fence.server, *place, proposed)
    places.append(((generation + 1, 0), ()))  # the ranks may found the job anew there
    for place, proposed in product(places, groups):
        yield _Question(fence.server + 1, *place, proposed)
    at, listed = places[0]
    for one, other, text in product(some, some[:-1], _HEARTBEATS):
        if one != other:
            yield _Question(fence.server + 1, at, listed, (one,), {other: text})


def _difference(fence: model.Fence, question: _Question, host: Host) -> list[Difference]:
    server, at, listed, proposed, heartbeats = question
    dead = [who for who, text in heartbeats.items() if text in (DEAD, LEFT)]
    if proposed:
        wanted = model.granted(fence, server, model.Permit(at, proposed), listed, dead)
    else:
        wanted = model.settled(fence, server, at, listed)
    found, given = host.due(translated(fence)), f"the fence has {' or '.join(map(ranks, fence.lists))}"
    if differences := difference_in_fence(f"the next fence {question}; {given}", wanted or fence, found):
        return differences
    allowed = server == fence.server and fence.allows(at, listed, proposed)
    opens = permit_gate.allows(host.get(Permit, PERMIT) or Permit(), _barrier(at), _names(listed), _names(proposed))
    return [] if opens == allowed else [Difference(f"whether the gate is open already {question}", allowed, opens)]
