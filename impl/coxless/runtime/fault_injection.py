"""Kills or freezes this process at an exact point, for demonstrations and tests.

A SIGKILL from outside cannot hit a point that lasts microseconds.
"""

import logging
import os
import re
import signal
from collections.abc import Callable, Mapping
from typing import Any

from coxless.protocol import Operation, RankState
from coxless.protocol.operations import CompareSet
from coxless.protocol.variables import variable
from coxless.runtime.driver import Observer

Strike = Callable[[], object]
EventObserver = Callable[[str, Any, object], None]
"""An observer of `DataParallel`: it gets the name of an event, the iteration, and details."""

logger = logging.getLogger(__name__)

STEPS = (
    *("take_incarnation", "create_register", "read_members", "check_incarnation", "renew_incarnation"),
    *("sign", "raise_attention", "arrive", "await_full", "propose_same_epoch", "read_register", "read_arrived"),
    *("read_heartbeat", "write_members", "propose_new_epoch", "wake", "restore_members", "restore_register", "won"),
)
"""Where a fault can strike: the steps of docs/protocol.md that have a reply for this process, and `won`."""
EVENTS = ("opened", "received", "shared", "bucket", "averaged", "failed", "decided", "applied")
"""The events of `DataParallel`. A fault can strike there, too."""

planned: list[tuple[str, Strike]] = []
"""Faults that a test plans, as (point, action). They add to COXLESS_FAULT, which holds only one."""
watching: list[EventObserver] = []
"""Observers that get every event, for a test that does not know its fault points in advance."""


def observers_of_crew(environment: Mapping[str, str] = os.environ) -> list[Observer]:
    """Return the callbacks that kill or freeze this process at the protocol steps named by COXLESS_FAULT or a test.

    Logs a warning if COXLESS_FAULT is set.

    Raises:
        ValueError: COXLESS_FAULT does not name a valid point, such as `arrive@40`.
    """
    text = variable("COXLESS_FAULT", environment)
    if text:
        what = "stop" if text.startswith("stop@") else "kill"
        logger.warning("COXLESS_FAULT=%s: this process is going to %s itself there", text, what)
    return [at(point, strike) for point, strike in _all(environment) if _named(point) in STEPS]


def observers_of_training(environment: Mapping[str, str] = os.environ) -> list[EventObserver]:
    """Return the callbacks that inject faults at the training events named by COXLESS_FAULT or a test.

    Raises ValueError if COXLESS_FAULT is invalid.
    """
    return [*watching, *(_at_event(point, strike) for point, strike in _all(environment) if _named(point) in EVENTS)]


def _all(environment: Mapping[str, str]) -> list[tuple[str, Strike]]:
    text = variable("COXLESS_FAULT", environment)
    return [*planned, *([_plan_from(text)] if text else [])]


def _plan_from(text: str) -> tuple[str, Strike]:
    """Parse COXLESS_FAULT into a fault point and its action: SIGKILL for `POINT`, SIGSTOP for `stop@POINT`.

    Raises ValueError for any other text.
    """
    number = signal.SIGSTOP if text.startswith("stop@") else signal.SIGKILL
    point = text.removeprefix("stop@")
    try:
        check(point)
    except ValueError as error:
        raise ValueError(f"COXLESS_FAULT={text!r}: {error}") from None
    return point, lambda: os.kill(os.getpid(), number)


def check(point: str) -> None:
    """Raise ValueError unless `point` names a place to inject a fault, such as `arrive@40`."""
    _, _, number = point.partition("@")
    if _named(point) not in STEPS + EVENTS or not re.fullmatch("[0-9]{1,18}", number):
        raise ValueError(
            f"{point!r} is no point of an iteration: expected STEP@ITERATION, such as arrive@40 or won@80, with a step "
            f"of {', '.join(STEPS)}, or an event of DataParallel: {', '.join(EVENTS)}"
        )


def _named(point: str) -> str:
    return point.partition("@")[0]


def at(point: str, strike: Strike) -> Observer:
    """Return a callback, to be run after each store operation, that injects a fault by calling `strike` at `point`.

    Args:
        point: `STEP@k` means right after that protocol step (docs/protocol.md) at the barrier of iteration k. A
            process's start-up counts as iteration 0. `won@k` means right after this rank's compare-and-swap has decided
            iteration k, before the others know.
        strike: The fault, such as killing this process. It is called once, and the process goes on if it returns.

    Raises:
        ValueError: There is no such point.
    """
    check(point)
    step, iteration = _named(point), int(point.partition("@")[2])
    struck = False

    def observe(state: RankState, operation: Operation, reply: object) -> None:
        nonlocal struck
        k = max(0, state.record.iteration)  # -1 until the register was read
        won = isinstance(operation, CompareSet) and operation.step.startswith("propose") and reply == operation.desired
        if not struck and (
            (step == "won" and won and k + 1 == iteration) or (step == operation.step and k == iteration)
        ):
            struck = True
            strike()

    return observe


def _at_event(point: str, strike: Strike) -> EventObserver:
    event, iteration = _named(point), int(point.partition("@")[2])
    struck = False

    def observe(name: str, at: Any, details: object) -> None:
        nonlocal struck
        if not struck and (name, at.number) == (event, iteration):
            struck = True
            strike()

    return observe
