"""The steps of the proof that one step of the model may consist of."""

from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from coxless_model.proof.concrete import AS
from coxless_model.proof.effects import Setting, catch_up
from coxless_model.proof.logic import And, Formula, Not, Or
from coxless_model.proof.scripts import ACTOR, CHOICE
from coxless_model.proof.state import State, any_state
from coxless_model.proof.steps import enough, newest_there, ways

CLOSING = ("read_arrived", "read_heartbeat")
"""The steps that end in `close`. The proof lets a closer wait or end at any time, as that is safe. The model may do so
only when it has to, so that no size can make a difference to it."""
MOST_STEPS = 3
"""How many steps of the proof may follow each other in one step of the model, besides a fault."""


class Chain(NamedTuple):
    """Steps of the proof, one after the other."""

    guard: Formula
    after: State

    def then(self, step: str, only: str | None = None) -> Iterator[Chain]:
        """only: the name of a way."""
        for way in ways(Setting(), self.after, ACTOR, CHOICE, step):
            if way.after is not None and way.guard is not False and only in (None, way.name):
                yield Chain(And(self.guard, way.guard), way.after)

    def provided(self, condition: Formula) -> Chain:
        return Chain(And(self.guard, condition), self.after)


@cache
def before() -> State:
    return any_state()


@cache
def chains(step: str, lost: bool, way: str | None = None) -> tuple[Chain, ...]:
    """Any steps of the proof would do: these are the ones that the model needs.

    Args:
        step: Of the model.
        lost: The connection broke in it.
        way: How the first step goes, where the reply says so.
    """
    nothing = Chain(True, before())
    if lost:
        whole = (nothing,) if step in CLOSING else chains(step, False)
        return (*whole, *(later for chain in whole for later in chain.then("lose_connection")))
    if step in CLOSING:
        return tuple(later for chain in nothing.then(step, way) for later in _closing(chain))
    found, last = [nothing, *nothing.then("end")], [] if step in AS else list(nothing.then(step))
    for _ in range(MOST_STEPS):
        found += last
        last = [later for chain in last for later in _at_once(step, chain)]
    return tuple(found)


def _at_once(step: str, chain: Chain) -> Iterator[Chain]:
    """The steps for which the model needs no operation of its own."""
    at = chain.after.at(ACTOR)
    if not isinstance(at, str):
        return
    if at == "await_barrier":  # the reply to the arrival is never old
        yield from chain._replace(after=catch_up(chain.after, ACTOR)).then(at)
    elif at == "read_members" or (step == "arrive" and at in ("count_in", "sign")):
        yield from chain.then(at)


def _closing(chain: Chain) -> Iterator[Chain]:
    """A closer goes on asking while somebody is unheard. Then it closes, unless one is beating or they are too few."""
    s = chain.after
    if isinstance(at := s.at(ACTOR), str) and at != "read_heartbeat":
        yield chain
        return
    unheard = s.some(lambda m: s.unheard(ACTOR, m))
    yield chain.provided(unheard)
    yield from chain.then("read_heartbeat", "close")
    few = And(newest_there(Setting(), s, ACTOR, CHOICE.epoch), Not(enough(Setting(), s, ACTOR, CHOICE.epoch)))
    yield from chain.provided(And(Not(unheard), Or(s.beating(ACTOR), few))).then("read_heartbeat", "wait")
