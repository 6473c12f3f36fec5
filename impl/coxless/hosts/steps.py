"""One advance of a host, as a generator that does no I/O. `coxless_model.hosts` is its model.

All ranks of the host take the same steps. They branch only on the result of a `Round`, which their local crew decides,
so it is the same for all (guarantee S1).
"""

from collections.abc import Generator
from typing import Any, NamedTuple


class Round(NamedTuple):
    """Request: vote in the host's local crew. The reply is whether all voted yes; None if a rank came or went."""

    yes: bool


class Resign(NamedTuple):
    """Request: leave the crew of hosts, and wait until this host has all its ranks."""


class Decide(NamedTuple):
    """Request: the leader votes in the crew of hosts, or joins it. It gets the decision, and other ranks get None."""

    ok: bool
    holds: bool


class Share(NamedTuple):
    """Request: the leader writes the decision, and the others try to read it. The reply is the decision, or None."""

    decision: str | None


Request = Round | Resign | Decide | Share
Steps = Generator[Request, Any, str]


def enter() -> Steps:
    """Yield the requests that join the crew of hosts as a new member without state. Returns the encoded decision."""
    while True:
        yield Resign()
        if (decision := (yield from _decide(ok=False, holds=False))) is not None:
            return decision


def advance(ok: bool, holds: bool) -> Steps:
    """Yield the requests of one vote of the whole host, and return the encoded decision.

    The host votes `ok`, or `holds` the training state, only if each of its ranks does.
    """
    all_ok = yield Round(ok)
    all_hold = (yield Round(holds)) if all_ok is False else all_ok
    if all_hold is not None and (decision := (yield from _decide(ok=all_ok, holds=all_hold))) is not None:
        return decision
    # A member stands for the processes that it joined with. Otherwise a new process would be listed as a holder.
    return (yield from enter())


def _decide(*, ok: bool, holds: bool) -> Generator[Request, Any, str | None]:
    """Have the leader agree on the next iteration with the other hosts, and share that among this host's ranks.

    `ok` says whether the step worked on all of them, and `holds` whether all have the model state. Returns the encoded
    iteration once each rank has it, or None if a rank of this host has come or gone meanwhile.
    """
    decision: str | None = yield Decide(ok, holds)
    while True:
        decision = yield Share(decision)
        # A rank that missed the decision would not know whether its update counts. So nobody goes on without it.
        all_heard = yield Round(decision is not None)
        if all_heard is not False:
            return decision if all_heard else None
