"""One advance of a host, as a generator that does no I/O. `coxless_model.hosts` is its model.

All ranks of the host take the same steps. They branch only on the result of a `Round`, which is a decision of their own
crew and so the same for all (S1).
"""

from collections.abc import Generator
from typing import Any, NamedTuple


class Round(NamedTuple):
    """Advance the crew of this host. The reply: whether all ranks said yes; None if one has come or gone."""

    yes: bool


class Resign(NamedTuple):
    """End the member that has spoken for this host, and wait until the host has all its ranks."""


class Decide(NamedTuple):
    """The leader advances the crew of hosts, or joins it. Its reply is the decision; that of the others is None."""

    ok: bool
    holds: bool


class Share(NamedTuple):
    """The leader writes the decision, and who lacks it tries to read it. The reply is the decision, or None."""

    decision: str | None


Request = Round | Resign | Decide | Share
Steps = Generator[Request, Any, str]


def enter() -> Steps:
    """Join as a new member, without the model state. Returns the decision."""
    while True:
        yield Resign()
        if (decision := (yield from _decide(ok=False, holds=False))) is not None:
            return decision


def advance(ok: bool, holds: bool) -> Steps:
    """Vote for the whole host: it has worked, or holds the state, only if each rank has. Returns the decision."""
    all_ok = yield Round(ok)
    all_hold = (yield Round(holds)) if all_ok is False else all_ok
    if all_hold is not None and (decision := (yield from _decide(ok=all_ok, holds=all_hold))) is not None:
        return decision
    # A member stands for the processes that it has joined with. A new one would be listed as a holder of the state.
    return (yield from enter())


def _decide(*, ok: bool, holds: bool) -> Generator[Request, Any, str | None]:
    """The decision, once every rank of the host has it; None if a rank has come or gone."""
    decision: str | None = yield Decide(ok, holds)
    while True:
        decision = yield Share(decision)
        # A rank that missed the decision would not know whether its update counts. So nobody goes on without it.
        all_heard = yield Round(decision is not None)
        if all_heard is not False:
            return decision if all_heard else None
