"""`CrewOfHosts.advance` as a generator that yields requests and does no I/O. `coxless_model.hosts` is its model.

All ranks of the host take the same steps. They branch only on the result of a `Round`, which their local crew decides,
so it is the same for all (guarantee S1: at most one decision per iteration).
"""

from collections.abc import Generator
from typing import Any, NamedTuple


class Round(NamedTuple):
    """Request: vote in the host's local crew. The reply is whether all voted yes; None if a rank came or went."""

    yes: bool


class Resign(NamedTuple):
    """Request: leave the crew of hosts, and wait until this host has all its ranks."""


class Decide(NamedTuple):
    """Request: the host's leader (local rank 0) votes in the crew of hosts, or joins it.

    The reply is the encoded next iteration on the leader, and None on the other ranks. `ok`: the step worked on all
    ranks of the host. `holds`: all of them have the up-to-date training state.
    """

    ok: bool
    holds: bool


class Share(NamedTuple):
    """Request: the host's leader writes `decision`, the encoded next iteration, and its other ranks try to read it.

    The reply is the decision, or None on a rank that has not received it.
    """

    decision: str | None


Request = Round | Resign | Decide | Share
Steps = Generator[Request, Any, str]


def enter() -> Steps:
    """Join this host to the job as a new member without training state, by yielding `Request`s for the caller to run.

    The generator returns the host's first iteration, or a fatal error, as the JSON text that `decision.decode` reads.
    """
    while True:
        yield Resign()
        if (decision := (yield from _decide(ok=False, holds=False))) is not None:
            return decision


def advance(ok: bool, holds: bool) -> Steps:
    """Cast one joint vote of this host's ranks on an iteration, by yielding `Request`s for the caller to run.

    `ok` says whether this rank's step worked, and `holds` whether it has the up-to-date training state. The host's vote
    is the logical AND of each over its ranks. If a rank of the host has come or gone, the host rejoins the job instead,
    without training state. The generator returns the next iteration, or a fatal error, as the JSON text that
    `decision.decode` reads.
    """
    all_ok = yield Round(ok)
    all_hold = (yield Round(holds)) if all_ok is False else all_ok
    if all_hold is not None and (decision := (yield from _decide(ok=all_ok, holds=all_hold))) is not None:
        return decision
    # A rank has come or gone, so the host joins as a new member. If it stayed the same member, a new process would be
    # listed as having the training state.
    return (yield from enter())


def _decide(*, ok: bool, holds: bool) -> Generator[Request, Any, str | None]:
    """Have local rank 0 agree on the next iteration with the other hosts, and share that among this host's ranks.

    `ok` says whether the step worked on all ranks of this host, and `holds` whether all have the training state. The
    generator yields `Request`s for the caller to run. It returns the encoded iteration once each rank has it, or None
    if a rank of this host has come or gone meanwhile.
    """
    decision: str | None = yield Decide(ok, holds)
    while True:
        decision = yield Share(decision)
        # A rank that missed the decision would not know whether its update counts. So nobody goes on without it.
        all_heard = yield Round(decision is not None)
        if all_heard is not False:
            return decision if all_heard else None
