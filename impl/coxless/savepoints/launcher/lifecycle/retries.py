"""Deadlines and backoff for the retries of a job's final checkpoint. `ending` performs the retries."""

import math

from coxless.savepoints.launcher.lifecycle.state import Launcher
from coxless.storage import backoff


def failed(state: Launcher) -> Launcher:
    """Return the state with one more failed try, at the current time."""
    own = state.end.retries
    return state.with_retries(failures=own.failures + 1, since=min(own.since, state.now), failed_at=state.now)


def timeout_at(state: Launcher) -> float:
    """The time at which the job stops retrying its last checkpoint: the first failure plus the timeout.

    It is -inf once the retries are over.
    """
    own = state.end.retries
    return -math.inf if own.are_over else own.since + state.config.limits.timeout


def stop_at(state: Launcher) -> float:
    """The time at which this launcher stops retrying because it was told to stop; infinite if it was not."""
    return backoff.stop_deadline(*_stop(state))


def exit_at(state: Launcher) -> float:
    """The time at which a stopping launcher gives up on its peers: halfway from `stop_at` to the grace's end."""
    return (stop_at(state) + sum(_stop(state))) / 2


def _stop(state: Launcher) -> tuple[float, float]:
    stop = state.stop
    return (stop.since, stop.grace) if stop.since < math.inf else (stop.leaving_at, state.config.grace)


def pause(state: Launcher, deadline: float = math.inf) -> float | None:
    """Seconds from the last failure to the next try; None if no try fits before `timeout_at` and `deadline`."""
    own = state.end.retries
    return backoff.pause_after(own.failures, min(timeout_at(state), deadline) - own.failed_at)
